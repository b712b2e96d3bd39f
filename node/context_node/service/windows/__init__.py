"""Reads current and past windows, renders them in providers' formats, and loads old messages back
into them. Also removes a window's quotes from another chat when the original is deleted."""
