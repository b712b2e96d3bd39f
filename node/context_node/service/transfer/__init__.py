"""Backups, and restores from a backup or from the archive."""
