"""Shared parts of the commands that call a node: connection, options, progress bar."""
