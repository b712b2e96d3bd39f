"""Reads the parts of stored messages, in the shapes of all SDKs. Pure.

    parts.part_kind({"type": "tool_use", "id": "a", "name": "search"})    # CALL
    texts.message_text(body)    # what a search finds of the message

`parts` classifies a part and reads its content, with `media` for files and `outputs` for results.
`texts` gives the text of a message to all its readers. `cuts` and `compression` make a part smaller
for a window, and `binary` finds what is no text for the counter. `dictionary` helps to compress
stored messages. The other modules find files in a message, and replace them by stubs.

A new type of part belongs here, and in the dialect of `formats` that writes it.
"""
