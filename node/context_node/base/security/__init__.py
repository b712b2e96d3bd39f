"""Loads API keys, cluster secrets and TLS certificates, and reloads them when their files change.

For example:

    keyring = KeyRing(Path("keys.json"))
    identity = keyring.verify("Bearer cs_…")  # None for an unknown or revoked key
"""
