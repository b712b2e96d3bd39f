"""Runs `contextstore backup create`: the nodes as the source of a backup."""

import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import click
import msgspec

from context_node.backup.creation import Creation, NameTaken, Progress
from context_node.backup.destination import Destination, open_destination
from context_node.backup.erasures import save_erasures
from context_node.backup.errors import BackupError, BackupFailed, BackupRefused
from context_node.backup.format import Manifest
from context_node.backup.pages import BackupInput, Origin, Query
from context_node.cli.remote.client import open_client, reason
from context_node.cli.remote.progress import ProgressBar
from context_node.health.cluster_view import bytes_text
from context_node.server.exits import CannotStart
from contextstore import AsyncStore, ContextStoreError, ServerError, Unavailable

PATH = "/v1/cluster/backup"
MSGPACK = "application/msgpack"
NICENESS = 10
"""The command often runs on the machine of a node, whose requests come first."""


class NodeSource:
    """A running cluster, through any of its nodes. Methods raise `BackupError`."""

    def __init__(self, client: AsyncStore) -> None:
        self._client = client

    async def origin(self) -> Origin:
        with node_errors():
            return msgspec.convert(await self._client.request("GET", PATH), Origin)

    async def ask(self, shard: int, query: Query, index_min: int | None) -> bytes:
        body = msgspec.msgpack.encode((shard, query, index_min))
        with node_errors():
            return bytes(await self._client.request("POST", PATH, body, content_type=MSGPACK))

    async def note(self, manifest: Manifest) -> None:
        """Let the cluster record a complete backup."""
        body = {
            "name": manifest.name,
            "started_at_ms": manifest.started_at_ms,
            "finished_at_ms": manifest.finished_at_ms,
            "contexts": manifest.contexts,
            "messages": manifest.messages,
            "bytes": manifest.bytes,
        }
        with node_errors():
            await self._client.request("PUT", PATH, body)


@contextmanager
def node_errors() -> Iterator[None]:
    """Turns the errors of `open_client` and its requests into `BackupError`s."""
    try:
        yield
    except CannotStart as error:  # The node may be restarting.
        raise BackupFailed(error.message) from None
    except (Unavailable, ServerError) as error:
        raise BackupFailed(f"A request failed: {reason(error)} Run the command again.") from None
    except ContextStoreError as error:
        raise BackupRefused(reason(error)) from None


async def back_up_cluster(
    destination_url: str,
    url: str,
    key: str | None,
    *,
    name: str | None,
    is_full: bool,
    exists_ok: bool,
    quiet: bool,
) -> Manifest:
    """Make a backup of the cluster at `url`. Raises `BackupError`."""
    os.nice(NICENESS)
    with node_errors():
        async with open_client(url, key) as client:
            source = NodeSource(client)
            origin = await source.origin()
            destination = open_destination(destination_url, os.environ, create=True)
            try:
                manifest = await create_backup(
                    destination, source, origin, name=name, is_full=is_full, quiet=quiet
                )
            except NameTaken as error:
                found = error.manifest
                if not exists_ok or found is None or found.cluster_id != origin.cluster_id:
                    raise
                manifest = found
            try:
                await source.note(manifest)
            except BackupError as error:
                click.echo(f"The cluster has not recorded this backup. {error}", err=True)
    return manifest


async def create_backup(
    destination: Destination,
    source: BackupInput,
    origin: Origin,
    *,
    name: str | None,
    is_full: bool,
    quiet: bool,
    warnings: Sequence[str] = (),
) -> Manifest:
    """Save the records of erasures, and run a `Creation`. Raises `BackupError`."""
    with ProgressBar("backup", 100, unit="%", quiet=quiet) as bar:

        def show(done: Progress) -> None:
            sent = bytes_text(done.sent_bytes)
            text = f"{done.contexts:,} contexts, {done.messages:,} messages, {sent} sent"
            bar.reached(int(100 * done.share), text)

        await save_erasures(destination, source, origin, bar.say)
        return await Creation(
            destination,
            source,
            origin,
            name=name,
            is_full=is_full,
            warnings=warnings,
            on_progress=show,
            on_notice=bar.say,
        ).run()
