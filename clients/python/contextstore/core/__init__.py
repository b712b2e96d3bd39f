"""The client's logic without I/O: it builds requests and interprets responses.

Each call is a generator of steps, see `exchange`. `Store` and `AsyncStore` take the steps, and send
the requests with `transports`.
"""
