"""Manages the nodes of a cluster: which nodes are members, how they call each other, and how
replicas move between them.

    endpoint.serve(rpc.transfer_leader, transfer_leader)  # on every node
    await endpoint.call_leader(shard, rpc.transfer_leader, shard, node)  # on any node

- `connections` keeps this node connected to the others.
- `rpc` declares the remote calls, and `endpoint` sends and serves them.
- `heartbeat` drives Raft's timers and messages.
- `reports` tells every node who leads each shard.
- `members` holds the member list, and `membership` changes it.
- `moves` and `snapshot_transfer` move replicas to other nodes.
- `consistency_check` verifies that a shard's replicas hold the same data.
- `admin` and `status` implement the admin API.
"""
