"""The nodes of a cluster: membership, calls between nodes, and moves of replicas and leaderships.

    endpoint.serve(rpc.transfer_leader, transfer_leader)  # on every node
    await endpoint.call_leader(shard, rpc.transfer_leader, shard, node)  # on any node

- Between nodes: `connections` carries `raft_messages`, `reports`, and the calls that `rpc` declares
  and `endpoint` makes.
- Members: `members` lists them, `join` and `membership` change the list.
- Replicas: `conf_change`, `leader_transfer`, `snapshot_transfer` and `consistency_check`.
- For clients: `shard_map` names the leaders.
- For administrators: `admin` takes their steps, and `status` describes nodes and shards.
"""
