"""Backs up clusters, and restores backups into new clusters.

The work is done by Kubernetes Jobs that run `contextstore backup`. All progress is stored in
Kubernetes, so a restarted operator continues where it stopped.
"""
