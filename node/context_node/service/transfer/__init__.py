"""Backups, restores from a backup or from the archive, and forks."""
