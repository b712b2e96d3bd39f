"""Stops turns, and serves the writer of a turn that has ended."""
