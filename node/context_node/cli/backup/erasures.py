"""Collects the records of erasures that a restore repeats."""

import os
from pathlib import Path

from context_node.backup.catalog import list_entries
from context_node.backup.destination import Destination
from context_node.backup.erasures import KnownErasures, load_erasures, shard_erasures
from context_node.cli.archive.jobs import URI, open_archive
from context_node.cli.backup.creation import NodeSource
from contextstore import AsyncStore


async def add_from_destination(known: KnownErasures, destination: Destination) -> None:
    """Raises `BackupError`."""
    manifests = [entry.manifest for entry in await list_entries(destination) if entry.manifest]
    await load_erasures(destination, known, {manifest.cluster_id for manifest in manifests})


async def add_from_cluster(known: KnownErasures, client: AsyncStore) -> None:
    """The cluster that a restore fills may be the one that has erased. Raises `BackupError`."""
    source = NodeSource(client)
    origin = await source.origin()
    for shard in range(origin.shards):
        known.add(origin.cluster_id, [one.event async for one in shard_erasures(source, shard)])


async def add_from_archive(known: KnownErasures, file: Path | None, schema: str) -> None:
    """Does nothing unless an archive is named. Raises `WorkFailed` and `CannotStart`."""
    if file is not None or os.environ.get(URI):
        async with open_archive(file, schema, 1) as archive:
            known.add(archive.cluster_id, await archive.erasures())
