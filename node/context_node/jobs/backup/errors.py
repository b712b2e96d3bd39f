"""The exceptions for backups. Their messages are shown to users and never contain credentials."""


class BackupError(Exception):
    """The base class of all backup errors."""


class BackupFailed(BackupError):
    """A backup operation failed, but a retry may succeed."""


class BackupRefused(BackupError):
    """A backup operation failed for a reason that a retry cannot fix."""


class AccessDenied(BackupRefused):
    """The credentials are missing or wrong, or lack a permission."""


class BackupDamaged(BackupRefused):
    """A file of a backup is missing, or its content is wrong."""
