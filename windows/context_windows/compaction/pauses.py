"""Pauses in a conversation, after which the provider's prompt cache has expired."""

CACHE_LIFETIME_MS = 5 * 60 * 1000
"""How long a provider keeps a cached prompt after its last use."""
