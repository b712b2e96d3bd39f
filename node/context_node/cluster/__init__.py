"""Joins several nodes into one replicated cluster.

- `nodes`: the members of a cluster, calls between them, and moves of replicas.
- `replication`: a node's replicas, which run Raft, apply commands and store their effects.
- `transport`: authenticated connections between nodes.
"""
