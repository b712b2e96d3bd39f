"""Errors of backups. Each message is a sentence for the user, without credentials."""


class BackupError(Exception):
    """The base of all."""


class BackupFailed(BackupError):
    """The work failed, and a repeat may succeed."""


class BackupRefused(BackupError):
    """A repeat will not help."""


class BackupDamaged(BackupRefused):
    """A file of a backup is missing, or its content is wrong."""
