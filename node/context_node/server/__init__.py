"""One node as a process: assembled from its parts, started, reloaded and stopped.

    node = Node(node_options(settings), now_ms=now_ms, random_bytes=os.urandom, on_fatal=fail)
    await node.start()
    ...  # call node.service
    await node.stop()

`node` builds, starts and stops a node, with `cluster_parts` if it is in a cluster. `recovery` reads
its disk. `process` adds signals, the archiver, the compactors and the HTTP API.
"""
