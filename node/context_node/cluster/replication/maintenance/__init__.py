"""Keeps memory, log and databases bounded while the node serves."""
