"""Builds a node from its components, and runs it as a server process.

    node = Node(node_options(settings), now_ms=now_ms, random_bytes=os.urandom, on_fatal=fail)
    await node.start()
    ...  # call node.service
    await node.stop()

`node.py` builds, starts and stops a node, and `cluster_parts.py` adds what it needs in a cluster.
`recovery.py` loads its data from disk. `process.py` adds signal handling, the HTTP API, and the
background jobs that archive and summarize messages.
"""
