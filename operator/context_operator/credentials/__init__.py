"""The credentials of a cluster: secrets, API keys and certificates.

kept = await keeper.keep(cluster, ...)  # a CredentialKeeper creates or renews them
kept.errors  # sentences about invalid Secrets of the user
"""
