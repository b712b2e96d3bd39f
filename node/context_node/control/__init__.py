"""Watches and steers a cluster. The operator shares this code with the nodes.

- `placement`: the shard of a context's id, and the nodes of a shard's replicas.
- `health`: the conditions of nodes and shards, and the sentence that sums them up.
- `admin`: the client of the admin API, and the balancer that carries out plans with it.
"""
