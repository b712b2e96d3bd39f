"""Authenticated connections between nodes.

    transport = Transport(identity, secrets, on_request=respond, ...)
    await transport.listen("0.0.0.0", 4001)
    transport.connect(2, "node-2", 4001, store="")
    transport.send(2, b"one way")               # False if it was dropped
    response = await transport.request(2, b"request", timeout_s=5)

`mesh` has the connections of one node. A `connection` is one end, which sends and receives `frames`
after the `handshake`.
"""
