"""Reads and renders windows, present and past, and loads old messages back into a window."""
