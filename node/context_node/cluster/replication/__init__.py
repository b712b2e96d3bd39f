"""Runs this node's replicas: proposes writes to Raft, applies committed entries and returns
results.

    replica = shards.replica_for("chat-1")      # `shards` is a `ShardDirectory`
    result = await replica.propose(command)     # on the leader; waits until it is applied
    await replica.read_barrier()                # on any replica; waits until it has caught up
    context = replica.context("chat-1")

- `replica` combines a shard's Raft group, state machine and SQLite database.
- `engine` is the main loop. It syncs the new log entries of all replicas to disk together.
- `flusher` later writes the effects of applied entries to the replica's database.
- `replica_store` opens, creates and removes replicas.
- `maintenance` keeps their memory and disk usage within limits.
"""
