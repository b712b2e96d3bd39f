"""Reads files of conversations, for `contextstore import` and `context-windows replay`."""
