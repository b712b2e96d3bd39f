"""Reads contexts and their messages, lists contexts, and reports storage and token usage."""
