"""Creates and renews a cluster's API keys, its TLS certificates, and the secret with which its
nodes authenticate each other. The entry point is `CredentialKeeper.reconcile` in `keeper.py`."""
