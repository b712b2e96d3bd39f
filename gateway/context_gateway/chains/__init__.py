"""Stores responses and conversations as the messages of contexts.

    place = await find_place(tenant, request)
    opened = await open_window(place.chain, place.parent_seq, place.items, settings)
    await commit(place.chain, opened, output, record)

A response is its input, its output, and then its record: a message that no model gets, with the
response's id. The output and the record are one append. So a response exists whole or not at all,
and an input without a record behind it is from a request that has failed or is still running.
"""
