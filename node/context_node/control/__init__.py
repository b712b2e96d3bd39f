"""Code that monitors and manages a cluster, shared by the nodes and the operator.

- `placement` decides which shard stores a context, and which nodes store a shard.
- `health` describes what is wrong with nodes and shards.
- `admin` calls the nodes' admin API, for example to move replicas.
"""
