"""The health of a cluster as values: conditions of nodes, the view of all nodes and shards, and
the headline of the status. Without I/O, and shared with the operator.

    view = msgspec.json.decode(body, type=ClusterView)  # the body of GET /v1/cluster
    NodeCondition.UNREACHABLE in view.nodes[1].conditions
    headline(view)  # "Serving. n2 is unreachable; all shards have 2 of 3 replicas."
"""
