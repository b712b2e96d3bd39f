"""The replicated state of a shard, and the commands in its log."""
