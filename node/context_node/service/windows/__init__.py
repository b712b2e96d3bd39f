"""Reads and renders windows, present and past, loads old messages back into them, and withdraws
their quotes of other contexts."""
