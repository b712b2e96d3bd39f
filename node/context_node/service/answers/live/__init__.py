"""Passes streamed text to followers, and notices when a turn's writer falls silent."""
