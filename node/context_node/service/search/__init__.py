"""Searches in histories, and the recall of old messages for a question."""
