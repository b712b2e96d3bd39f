"""Runs `contextstore backup create`. The source of a backup is a running cluster, or with
`--from-data-dir` the data directories of stopped nodes."""

import os
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AsyncExitStack, closing, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import apsw
import click
import msgspec
from msgspec.structs import replace

from context_node.cli.archive.commands import URI, open_archive
from context_node.cli.remote.client import open_client, reason
from context_node.cli.remote.lineage import read_origin
from context_node.cli.remote.progress import ProgressBar
from context_node.cluster.replication.shards import SYSTEM_SHARD
from context_node.control.health.cluster_view import bytes_text
from context_node.jobs.archive.reader import ArchiveReader
from context_node.jobs.backup import pages
from context_node.jobs.backup.creation import Creation, NameTaken, Progress
from context_node.jobs.backup.destination import Destination, open_destination
from context_node.jobs.backup.erasures import missed_erasures, save_erasures
from context_node.jobs.backup.errors import BackupError, BackupFailed, BackupRefused
from context_node.jobs.backup.format import Manifest
from context_node.jobs.backup.offline.repair import ReadArchive, read_file_page
from context_node.jobs.backup.offline.survivors import Survivors, open_survivors
from context_node.jobs.backup.pages import BackupInput, Origin, Query
from context_node.server.exits import CannotStart
from context_node.state.shard.audit import AuditEvent
from context_node.state.shard.cluster_state import ClusterState
from context_node.state.shard.commands import StoredMessage
from context_node.state.shard.lineage import Lineage
from context_node.storage.databases.rows import machine_record
from context_node.storage.databases.tables import read_applied
from context_node.storage.disk import REAL_DISK
from context_node.storage.errors import StorageError
from context_node.storage.sqlite import connect
from contextstore import AsyncStore, ContextStoreError, ServerError, Unavailable

PATH = "/v1/cluster/backup"
ERASURES_PATH = "/v1/cluster/restore/erasures"
MSGPACK = "application/msgpack"
NICENESS = 10
"""How far a backup lowers its CPU priority. It often shares a machine with a node, whose requests
come first."""


class NodeSource:
    """Reads the data for a backup from a running cluster, through any node. Methods raise
    `BackupError`."""

    def __init__(self, client: AsyncStore, site: str = "") -> None:
        """`site` stands in for the cluster's own, which it cannot record before it is finalized."""
        self._client = client
        self._site = site

    async def origin(self) -> Origin:
        with node_errors():
            origin = await read_origin(self._client)
        lineage = origin.lineage or Lineage()
        if lineage.site or not self._site:
            return origin
        return replace(origin, lineage=replace(lineage, site=self._site))

    async def ask(self, shard: int, query: Query, index_min: int | None) -> bytes:
        body = msgspec.msgpack.encode((shard, query, index_min))
        with node_errors():
            return bytes(await self._client.request("POST", PATH, body, content_type=MSGPACK))

    async def repeat_missed_erasures(self, destination: Destination, origin: Origin) -> None:
        """Let a replacement erase what its original has erased since the restore. Call this before
        anything is saved, because the first save marks it as done."""
        async for events in missed_erasures(destination, origin):
            for shard in range(origin.shards):
                after = await self._repeat_erasures(shard, "", events)
                while after:
                    after = await self._repeat_erasures(shard, after, events)

    async def _repeat_erasures(self, shard: int, after: str, events: list[AuditEvent]) -> str:
        body = msgspec.msgpack.encode((shard, after, events))
        with node_errors():
            found = await self._client.request("POST", ERASURES_PATH, body, content_type=MSGPACK)
        return str(found["after"])

    async def note(self, manifest: Manifest) -> None:
        """Tell the cluster that a backup is complete, so that its status shows the backup."""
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


class FileSource:
    """Reads the data for a backup from copies of stopped nodes' SQLite databases. `paths` maps each
    shard to its database. `bucket` is the object storage that holds attached files, if there is
    one."""

    def __init__(self, paths: dict[int, Path], bucket: Destination | None = None) -> None:
        self._bucket = bucket
        self._paths = paths

    def origin(self, survivors: Survivors) -> Origin:
        with closing(connect(str(self._paths[SYSTEM_SHARD]), REAL_DISK)) as connection:
            record = machine_record(read_applied(connection).machine)
        lineage = ClusterState.decode(record.cluster).lineage
        return Origin(
            survivors.cluster_id,
            survivors.shards,
            time.time_ns() // 1_000_000,
            restored=lineage.for_backups,
            lineage=lineage,
        )

    async def ask(self, shard: int, query: pages.Query, index_min: int | None) -> bytes:
        with closing(connect(str(self._paths[shard]), REAL_DISK)) as connection:
            if isinstance(query, pages.FileQuery):
                return await read_file_page(connection, self._bucket, query)
            return pages.read_page(connection, query)


@contextmanager
def node_errors() -> Iterator[None]:
    """Convert errors from talking to a node into `BackupFailed` if a retry may help, and
    `BackupRefused` otherwise."""
    try:
        yield
    except CannotStart as error:  # The node may be restarting.
        raise BackupFailed(error.message) from None
    except (Unavailable, ServerError) as error:
        raise BackupFailed(f"A request failed: {reason(error)} Run the command again.") from None
    except ContextStoreError as error:
        raise BackupRefused(reason(error)) from None


@dataclass(frozen=True, slots=True)
class BackupRequest:
    """The options of `contextstore backup create`, with methods that make the backup from a running
    cluster or from stopped nodes' data directories."""

    destination_url: str
    name: str | None
    is_full: bool
    exists_ok: bool
    quiet: bool

    async def from_cluster(self, url: str, key: str | None, site: str = "") -> Manifest:
        """Make a backup of the cluster at `url`. Raises `BackupError`."""
        os.nice(NICENESS)
        with node_errors():
            async with open_client(url, key) as client:
                source = NodeSource(client, site)
                origin = await source.origin()
                destination = open_destination(self.destination_url, os.environ, create=True)
                await source.repeat_missed_erasures(destination, origin)
                try:
                    manifest = await self._create(destination, source, origin, self.is_full)
                except NameTaken as error:
                    found = error.manifest
                    if not self.exists_ok or found is None or found.cluster_id != origin.cluster_id:
                        raise
                    manifest = found
                # The backup is stored by now, so a failure to record it is only a warning.
                try:
                    await source.note(manifest)
                except BackupError as error:
                    click.echo(f"The cluster has not recorded this backup. {error}", err=True)
        return manifest

    async def from_directories(
        self, directories: Sequence[Path], archive_file: Path | None, archive_schema: str
    ) -> Manifest:
        """Back up the data directories of stopped nodes. Messages that are missing from them are
        fetched from the Postgres archive, if one is given.

        Raises `BackupError` if the backup fails. Problems with the archive raise `CannotStart` or
        `WorkFailed`.
        """
        destination = open_destination(self.destination_url, os.environ, create=True)
        async with AsyncExitStack() as stack:
            with _directory_errors():
                scratch = Path(stack.enter_context(tempfile.TemporaryDirectory()))
                survivors = stack.enter_context(open_survivors(directories, scratch))
                read = None
                if archive_file is not None or os.environ.get(URI):
                    opening = open_archive(archive_file, archive_schema, 1)
                    archive = await stack.enter_async_context(opening)
                    if survivors.cluster_id and survivors.cluster_id not in archive.cluster_ids:
                        raise BackupRefused(
                            "The archive belongs to another cluster; check --archive-schema."
                        )
                    read = partial(_archived, archive)
                source = await _recover(survivors, read, self.quiet)
                origin = source.origin(survivors)
            manifest = await self._create(
                destination, source, origin, is_full=True, warnings=survivors.warnings()
            )
        for warning in manifest.warnings:
            click.echo(f"Warning: {warning}", err=True)
        if not manifest.warnings:
            click.echo("These directories have every write that was acknowledged.", err=True)
        return manifest

    async def _create(
        self,
        destination: Destination,
        source: BackupInput,
        origin: Origin,
        is_full: bool,
        warnings: Sequence[str] = (),
    ) -> Manifest:
        """Write a backup to `destination`, with a progress bar. Raises `BackupError`.

        Also saves a list of the erased chats and messages, so that restoring an older backup cannot
        bring them back.
        """
        with ProgressBar("backup", 100, unit="%", quiet=self.quiet) as bar:

            def show(done: Progress) -> None:
                sent = bytes_text(done.sent_bytes)
                text = f"{done.contexts:,} contexts, {done.messages:,} messages, {sent} sent"
                bar.reached(int(100 * done.share), text)

            # This refuses a bad name or version, before anything is written.
            creation = Creation(
                destination,
                source,
                origin,
                name=self.name,
                is_full=is_full,
                warnings=warnings,
                on_progress=show,
                on_notice=bar.say,
            )
            await save_erasures(destination, source, origin, bar.say)
            return await creation.run()


async def save_erasures_of_directories(
    destination: Destination, directories: Sequence[Path], on_notice: Callable[[str], None]
) -> int:
    """Back up the erasure log found in the data directories of stopped nodes. Returns the number of
    new entries.

    The log lists erased contexts and messages, so that a restore does not bring them back.
    """
    with (
        _directory_errors(),
        tempfile.TemporaryDirectory() as scratch,
        open_survivors(directories, Path(scratch)) as survivors,
    ):
        paths = {shard: await survivors.recover_state(shard) for shard in survivors.groups}
        if survivors.may_lack_erasures:
            on_notice(
                "Warning: The data is damaged or incomplete, so records may be missing. After a"
                " restore, repeat the latest erasures from your receipts or logs."
            )
        source = FileSource(paths)
        return await save_erasures(destination, source, source.origin(survivors), on_notice)


@contextmanager
def _directory_errors() -> Iterator[None]:
    try:
        yield
    except (OSError, StorageError, apsw.Error) as error:
        raise BackupFailed(
            f"The directories cannot be copied: {error}. The copies need as much space as"
            " the data, in the folder that TMPDIR names."
        ) from error
    except msgspec.DecodeError as error:
        raise BackupRefused(
            "A newer release wrote these directories. Run the command with that release."
        ) from error


async def _recover(survivors: Survivors, read: ReadArchive | None, quiet: bool) -> FileSource:
    paths = {}
    url = os.environ.get("CONTEXTSTORE_FILES_URL")
    bucket = open_destination(url, os.environ) if url else None
    with ProgressBar("recover", len(survivors.groups), unit=" shards", quiet=quiet) as progress:
        for done, shard in enumerate(survivors.groups, 1):
            paths[shard] = await survivors.recover(shard, read, bucket)
            progress.reached(done, f"{done} shards")
    return FileSource(paths, bucket)


async def _archived(
    archive: ArchiveReader, context_id: str, incarnation: int, first: int, last: int
) -> list[StoredMessage]:
    return [
        StoredMessage(seq, message.body, message.info)
        async for seq, message in archive.history(context_id, incarnation, first, last)
        if message is not None and message.body
    ]
