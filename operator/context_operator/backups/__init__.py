"""Backups of a cluster, and its restore at creation. Jobs do the work, with `contextstore backup`.

    outcome = await restorer.keep(cluster, identity, observed, admin, outcome)
    summary = await backup_keeper.keep(cluster, observed, image)

Both use only what they read, so a restarted operator continues.
"""
