"""The CLI's exit codes, and the exceptions that end a command with a message but no traceback.

- 0: success.
- 1: the command ran, but failed.
- 2: the command could not start, or its arguments are wrong.
- 128 + N: signal N ended the command.
"""

import click

WORK_FAILED = 1
CANNOT_START = 2


class WorkFailed(click.ClickException):
    """The command ran, and something failed. The message says what to do."""

    exit_code = WORK_FAILED


class CannotStart(click.ClickException):
    """The command could not start: a port is in use, a setting is wrong, or no node responds at the
    URL. The message says what to do."""

    exit_code = CANNOT_START


def stopped_by(signal_number: int) -> int:
    """Return the exit code of a command that a signal ended, as shells show it."""
    return 128 + signal_number
