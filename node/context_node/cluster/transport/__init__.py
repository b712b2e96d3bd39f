"""Authenticated connections between nodes.

    transport = Transport(identity, secrets, on_request=respond, ...)
    await transport.listen("0.0.0.0", 4001)
    transport.connect(2, "node-2", 4001, store="")
    transport.send(2, b"one way")               # False if it was dropped
    response = await transport.request(2, b"request", timeout_s=5)

- `mesh` manages all of a node's connections.
- `connection` implements a single connection.
- `handshake` authenticates the two nodes when they connect.
- `frames` defines the wire format.
"""
