"""Reads and renders current and past windows, loads old messages back into them, and removes their
quotes of content that other contexts have deleted."""
