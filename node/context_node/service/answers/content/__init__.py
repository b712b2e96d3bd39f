"""Reads and changes the messages of turns: calls, results, marks and senders. It is pure."""
