"""Runs `contextstore backup create --from-data-dir`: data directories as the source of a backup."""

import os
import tempfile
import time
from collections.abc import Sequence
from contextlib import AsyncExitStack, closing
from functools import partial
from pathlib import Path

import apsw
import click
import msgspec

from context_node.archive.reader import ArchiveReader
from context_node.backup import pages
from context_node.backup.destination import Destination, open_destination
from context_node.backup.errors import BackupFailed, BackupRefused
from context_node.backup.format import Manifest
from context_node.backup.offline.repair import ReadArchive, read_file_page
from context_node.backup.offline.survivors import Survivors, open_survivors
from context_node.backup.pages import Origin
from context_node.cli.archive.jobs import URI, open_archive
from context_node.cli.backup.creation import create_backup
from context_node.cli.remote.progress import ProgressBar
from context_node.contexts.shard.commands import StoredMessage
from context_node.storage.disk import REAL_DISK
from context_node.storage.errors import StorageError
from context_node.storage.sqlite import connect

ARCHIVE_PAGE_BYTES = 8 << 20


class FileSource:
    """Recovered state databases, by group. `bucket` is the object storage of files."""

    def __init__(self, paths: dict[int, Path], bucket: Destination | None = None) -> None:
        self._bucket = bucket
        self._paths = paths

    async def ask(self, shard: int, query: pages.Query, index_min: int | None) -> bytes:
        with closing(connect(str(self._paths[shard]), REAL_DISK)) as connection:
            if isinstance(query, pages.FileQuery):
                return await read_file_page(connection, self._bucket, query)
            return pages.read_page(connection, query)


async def back_up_directories(
    destination_url: str,
    directories: Sequence[Path],
    archive_file: Path | None,
    archive_schema: str,
    *,
    name: str | None,
    quiet: bool,
) -> Manifest:
    """Make a backup of what these directories have. Raises `BackupError`, and as `open_archive`."""
    destination = open_destination(destination_url, os.environ, create=True)
    async with AsyncExitStack() as stack:
        try:
            scratch = Path(stack.enter_context(tempfile.TemporaryDirectory()))
            survivors = stack.enter_context(open_survivors(directories, scratch))
            read = None
            if archive_file is not None or os.environ.get(URI):
                archive = open_archive(archive_file, archive_schema, 1)
                read = _reader(await stack.enter_async_context(archive), survivors.cluster_id)
            source = await _recover(survivors, read, quiet)
        except (OSError, StorageError, apsw.Error) as error:
            raise BackupFailed(
                f"The directories cannot be copied: {error}. The copies need as much space as"
                " the data, in the folder that TMPDIR names."
            ) from error
        except msgspec.DecodeError as error:
            raise BackupRefused("The log is of a newer version; use that one.") from error
        origin = Origin(survivors.cluster_id, survivors.shards, time.time_ns() // 1_000_000)
        warnings = survivors.warnings()
        manifest = await create_backup(
            destination, source, origin, name=name, is_full=True, quiet=quiet, warnings=warnings
        )
    for warning in manifest.warnings:
        click.echo(f"Warning: {warning}", err=True)
    if not manifest.warnings:
        click.echo("These directories have every write that was acknowledged.", err=True)
    return manifest


async def _recover(survivors: Survivors, read: ReadArchive | None, quiet: bool) -> FileSource:
    paths = {}
    url = os.environ.get("CONTEXTSTORE_FILES_URL")
    bucket = open_destination(url, os.environ) if url else None
    with ProgressBar("recover", len(survivors.groups), unit=" shards", quiet=quiet) as progress:
        for done, shard in enumerate(survivors.groups, 1):
            paths[shard] = await survivors.recover(shard, read, bucket)
            progress.reached(done, f"{done} shards")
    return FileSource(paths, bucket)


def _reader(archive: ArchiveReader, cluster_id: str) -> ReadArchive:
    if cluster_id and archive.cluster_id != cluster_id:
        raise BackupRefused("The archive belongs to another cluster; check --archive-schema.")
    return partial(_archived, archive)


async def _archived(
    archive: ArchiveReader, context_id: str, incarnation: int, first: int, last: int
) -> list[StoredMessage]:
    found: list[StoredMessage] = []
    read = partial(archive.messages, context_id, incarnation, bytes_max=ARCHIVE_PAGE_BYTES)
    while first <= last and (rows := await read(first, last)):
        found += [StoredMessage(row.seq, row.raw, row.info) for row in rows if not row.is_damaged]
        first = rows[-1].seq + 1
    return found
