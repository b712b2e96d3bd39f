"""Stores and serves the files of messages."""
