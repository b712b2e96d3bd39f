"""The nodes of a cluster: membership, calls between nodes, and moves of replicas and leaderships.

    endpoint.serve(rpc.transfer_leader, transfer_leader)  # on every node
    await endpoint.call_leader(shard, rpc.transfer_leader, shard, node)  # on any node

- Between nodes: `connections` carries the Raft messages of `heartbeat`, the `reports`, and the
  calls that `rpc` declares and `endpoint` makes.
- Members: `members` lists them, also for clients, and `membership` changes the list.
- Replicas: `moves`, `snapshot_transfer` and `consistency_check`.
- For administrators: `admin` takes their steps, and `status` describes nodes and shards.
"""
