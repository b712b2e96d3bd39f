"""Reads of contexts, their messages, lists and totals."""
