"""Errors of backups. Each message is a sentence for the user, without credentials."""


class BackupError(Exception):
    """The base of all."""


class BackupFailed(BackupError):
    """The work failed, and a repeat may succeed."""


class BackupRefused(BackupError):
    """A repeat will not help."""


class AccessDenied(BackupRefused):
    """The credentials are missing or wrong, or lack a permission."""


class BackupDamaged(BackupRefused):
    """A file of a backup is missing, or its content is wrong."""
