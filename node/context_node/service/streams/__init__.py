"""Streams a context's events, such as new messages, to subscribed clients."""
