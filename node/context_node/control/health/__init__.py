"""Data types that describe the health of a cluster's nodes and shards, and functions that summarize
it for people. They do no I/O, and the operator uses them too.

    view = msgspec.json.decode(body, type=ClusterView)  # the body of GET /v1/cluster
    NodeCondition.UNREACHABLE in view.nodes[1].conditions
    headline(view)  # "Serving. n2 is unreachable; all shards have 2 of 3 replicas."
"""
