"""Calls the model server, queues calls that share its memory, and reads its models' limits."""
