"""Applies commands to the state of a shard."""
