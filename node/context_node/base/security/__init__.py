"""API keys, cluster secrets and TLS certificates. Each holder can read its files again.

keyring = KeyRing(Path("keys.json"))
identity = keyring.verify("Bearer cs_…")  # None for an unknown or revoked key
"""
