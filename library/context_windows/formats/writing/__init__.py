"""Writes a window as a request. `writer` runs the steps that the other modules implement."""
