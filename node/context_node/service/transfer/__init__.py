"""Copies whole contexts: makes backups, restores from a backup or the archive, and forks a chat
into a new one."""
