"""Finds out what a cluster lacks and for how long, and reports it in the status and in events."""
