"""Reads conversation files for `contextstore import` and `context-windows replay`."""
