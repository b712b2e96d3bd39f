"""Backs up a cluster, and restores a backup into a new cluster, with Kubernetes Jobs that run
`contextstore backup`.

    outcome = await restorer.keep(cluster, identity, observed, admin, outcome)
    summary = await backup_keeper.keep(cluster, observed, image)

All progress is stored in Kubernetes, so a restarted operator continues where it stopped.
"""
