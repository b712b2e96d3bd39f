"""Appends messages to contexts, and optionally returns the new window in the same call."""
