"""Applies committed Raft commands, such as appending a message, to the state of a shard."""
