"""Reads the messages of every SDK, and the token usage in a provider's response."""
