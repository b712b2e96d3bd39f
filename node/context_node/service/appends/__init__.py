"""Appends, steps, and deltas of streaming messages."""
