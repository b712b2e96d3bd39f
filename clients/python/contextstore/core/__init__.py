"""The client without I/O: what it sends, and what it makes of the responses.

Each call is a generator of steps, see `exchange`. `Store` and `AsyncStore` take the steps, and
send the requests with `transports`.
"""
