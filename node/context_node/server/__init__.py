"""One node as a process: assembled from its parts, started, reloaded and stopped.

    node = Node(node_options(settings), now_ms=now_ms, random_bytes=os.urandom, on_fatal=fail)
    await node.start()
    ...  # call node.service
    await node.stop()

`parts` and `cluster_parts` build a node, `recovery` reads its disk, and `node` starts and stops it.
`process` adds signals, the archiver, and the HTTP API and compactors, which `assembly` builds.
"""
