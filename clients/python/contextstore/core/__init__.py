"""The logic that the sync and async clients share: it builds requests and interprets responses.

Each API call is a generator that yields instructions, such as "send this request" (see `exchange`).
`Store` and `AsyncStore` carry out the instructions with an HTTP library (see `transports`).
"""
