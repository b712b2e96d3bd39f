"""Appends, deltas of streaming messages, steps, and switches of the branch."""
