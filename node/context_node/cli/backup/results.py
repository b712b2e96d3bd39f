"""How the commands of `contextstore backup` end: their results and exit codes."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import click
import msgspec

from context_node.backup.errors import BackupFailed, BackupRefused
from context_node.backup.format import Manifest
from context_node.contexts.window.items import timestamp
from context_node.health.cluster_view import bytes_text
from context_node.server.exits import CannotStart, WorkFailed


@contextmanager
def exit_codes() -> Iterator[None]:
    """Ends the command with 1 for `BackupFailed`, and with 2 for `BackupRefused`."""
    try:
        yield
    except BackupFailed as error:
        raise WorkFailed(str(error)) from None
    except BackupRefused as error:
        raise CannotStart(str(error)) from None


def summary(manifest: Manifest) -> dict[str, Any]:
    """A backup, for `--json`."""
    finished = manifest.finished_at_ms
    return {
        "name": manifest.name,
        "started_at": timestamp(manifest.started_at_ms),
        "finished_at": None if finished is None else timestamp(finished),
        "contexts": manifest.contexts,
        "messages": manifest.messages,
        "bytes": manifest.bytes,
        "sent_bytes": manifest.sent_bytes,
    }


def contents(manifest: Manifest) -> str:
    """What a backup has, as part of a sentence."""
    size = bytes_text(manifest.bytes)
    return f"{manifest.contexts:,} contexts, {manifest.messages:,} messages, {size}"


def print_result(value: object, sentence: str, *, as_json: bool) -> None:
    """Print the value as one line of JSON, or else the sentence."""
    click.echo(msgspec.json.encode(value).decode() if as_json else sentence)
