"""The Raft groups of this node: proposing writes, applying committed entries, sending results.

    replica = shards.replica_for("chat-1")      # `shards` is a `ShardDirectory`
    result = await replica.propose(command)     # on the leader; durable, committed and applied
    await replica.read_barrier()                # on any replica; it has all acknowledged writes now
    context = replica.context("chat-1")

`engine` is the main loop. It drives each `replica`: a Raft group with its state machine, its
database and its pending requests. The engine makes the records of all replicas durable together.
Later, a `flusher` writes what its replica has applied to the database. `replica_store` opens,
creates and removes replicas, and `maintenance` bounds their memory and files.
"""
