"""Chooses what a restore takes its data from: a backup, the archive's rows, or both."""

import os
from contextlib import aclosing, suppress
from dataclasses import dataclass

from context_node.cli.archive.uploader import ContextFailed, archived_record
from context_node.cli.remote.lineage import Claim
from context_node.jobs.archive import owners
from context_node.jobs.archive.reader import ArchiveReader, OwnerRows
from context_node.jobs.backup.catalog import checked_entries, find_backup
from context_node.jobs.backup.clusters import newer, read_lineages
from context_node.jobs.backup.destination import Destination, NoFolder, open_destination
from context_node.jobs.backup.errors import BackupRefused
from context_node.jobs.backup.format import Manifest
from context_node.jobs.backup.pages import Origin
from context_node.jobs.backup.resharding import (
    ARCHIVE_ALONE,
    backup_id_in,
    cluster_id_in,
    restore_id,
    restore_name,
)
from context_node.state.shard.lineage import Lineage
from context_node.state.shard.loads import ClusterRestore
from context_windows.window.items import timestamp


@dataclass(frozen=True, slots=True)
class RestoreRequest:
    """What the user has asked for."""

    destination_url: str | None
    name: str | None
    is_optional: bool
    extends: bool
    """Whether to add the archive's writes to a backup, and not only its erasures."""
    target_ms: int | None
    repeats_erasures: bool
    """With a target time, this concerns only the later ones."""
    claim: Claim
    quiet: bool


@dataclass(frozen=True, slots=True)
class Sources:
    """The sources of one restore."""

    id: str
    """The same for every attempt, so that the restore can be resumed."""
    destination: Destination | None
    manifest: Manifest | None
    rows: OwnerRows | None
    """The archive's rows that extend the backup, or take its place."""
    predecessors: tuple[str, ...] = ()
    """Without a backup: the earlier owners of the archive."""

    @property
    def cluster_id(self) -> str:
        return cluster_id_in(self.id)

    @property
    def trail_clusters(self) -> tuple[str, ...]:
        """The clusters whose audit trails are restored."""
        return *self.predecessors, self.cluster_id


async def choose_sources(
    request: RestoreRequest, archive: ArchiveReader | None, origin: Origin, found: ClusterRestore
) -> Sources | None:
    """Return the sources for a restore into the cluster `origin`, whose shards are as `found`.

    Returns None if the restore is optional and every source is empty. Raises `BackupError` or
    `ArchiveError`, also for a source that cannot be reached.
    """
    begun = _begun(found)
    target_ms, destination = request.target_ms, await _destination(request, begun)
    if target_ms is not None and target_ms > origin.now_ms:
        raise BackupRefused(
            f"The target time {timestamp(target_ms)} is in the future; the cluster's clock shows"
            f" {timestamp(origin.now_ms)}. Check its time zone."
        )
    rows, is_resumed = None, False
    # A new cluster that finds the schema empty makes it its own.
    if archive and (begun or archive.cluster_id != origin.cluster_id):
        rows = await archive.rows_at(target_ms)
        is_alone = backup_id_in(begun) == ARCHIVE_ALONE and request.name is None
        is_resumed = is_alone and cluster_id_in(begun) in archive.cluster_ids
    manifest = None if is_resumed else await _backup(request, destination, begun)
    if manifest and destination and archive and rows and request.name is None and not begun:
        site = request.claim.site or (origin.lineage or Lineage()).site
        if await _means_original(destination, manifest, archive, site):
            manifest = None

    if manifest is not None:
        return _with_backup(request, destination, manifest, archive, rows, begun)
    if archive is None or rows is None:
        await _check_may_start_empty(request, destination, begun)
        return None
    cluster_id = cluster_id_in(begun) if is_resumed else rows.cluster_id
    alone = restore_name(ARCHIVE_ALONE, cluster_id, target_ms)
    return Sources(alone, destination, None, rows, tuple(archive.cluster_ids[:-1]))


async def check_target(archive: ArchiveReader | None, sources: Sources, target_ms: int) -> None:
    """Raise `BackupRefused` unless the sources reach from before the target time to after it."""
    if archive is None or sources.rows is None:
        raise BackupRefused(
            "The archive is not that of the backup's cluster, so it cannot extend the backup to the"
            " target time. To restore only the backup, add --without-archive."
        )
    end_ms = max(await archive.end_ms(), sources.manifest.started_at_ms if sources.manifest else 0)
    if target_ms > end_ms:
        raise BackupRefused(
            f"The target time {timestamp(target_ms)} is past the end of the archive,"
            f" {timestamp(end_ms)}. Give an earlier time, or none to recover everything."
        )
    if sources.manifest is not None:
        return
    times: list[int] = []
    async with aclosing(archive.contexts_of(sources.rows)) as rows:
        async for row in rows:
            with suppress(ContextFailed):
                created_at_ms = (await archived_record(archive, row)).meta.created_at_ms
                if created_at_ms <= target_ms:
                    return
                times = [min([created_at_ms, *times])]
    oldest = f"oldest context was written at {timestamp(times[0])}" if times else "tables are empty"
    raise BackupRefused(
        f"The target time {timestamp(target_ms)} is before all sources: no backup had ended by"
        f" then, and the archive's {oldest}."
    )


def _begun(found: ClusterRestore) -> str:
    """Return the id of the restore that the cluster has begun or finished, or an empty string."""
    begun = [shard.backup for shard in found.shards if shard.is_running]
    if any(shard.has_contexts for shard in found.shards):
        begun += [shard.backup for shard in found.shards if shard.backup]
    return begun[0] if begun else ""


async def _destination(request: RestoreRequest, begun: str) -> Destination | None:
    if request.destination_url is None:
        return None
    try:
        return open_destination(request.destination_url, os.environ)
    except NoFolder:
        if request.is_optional and backup_id_in(begun) in ("", ARCHIVE_ALONE):
            return None  # The first backup creates the folder.
        raise


async def _backup(
    request: RestoreRequest, destination: Destination | None, begun: str
) -> Manifest | None:
    name, target_ms = request.name, request.target_ms
    if destination is None:
        return None
    if name is not None:
        manifest = await find_backup(destination, name)
        if target_ms is not None and (ended_ms := manifest.finished_at_ms or 0) > target_ms:
            raise BackupRefused(
                f"Backup {name} ended at {timestamp(ended_ms)}, after the target time"
                f" {timestamp(target_ms)}. Leave out the name to take the newest before it."
            )
        return manifest
    if begun:
        with suppress(BackupRefused):  # It is in another destination.
            return await find_backup(destination, backup_id_in(begun))
    if any(entry.has_ended_by(target_ms) for entry in await checked_entries(destination)):
        return await find_backup(destination, None, target_ms)
    return None


async def _means_original(
    destination: Destination, manifest: Manifest, archive: ArchiveReader, site: str
) -> bool:
    """Whether to leave out the newest backup, because only a copy of the archive's owner has made
    it. Raises `BackupRefused` if the site does not tell which of the two is to be restored."""
    known = await read_lineages(destination)
    lineage = newer(manifest.lineage or Lineage(), known.get(manifest.cluster_id))
    if not lineage.is_copy_of(archive.cluster_id) or (site and site == lineage.site):
        return False
    if site and site == owners.lineage_in(archive.meta).site:
        return True
    raise BackupRefused(
        f"Backup {manifest.name} is of cluster {manifest.cluster_id}, which is only a copy of the"
        f" archive's cluster {archive.cluster_id}. To restore the copy, name the backup. To recover"
        " the original from its archive alone, leave out the destination."
    )


def _with_backup(
    request: RestoreRequest,
    destination: Destination | None,
    manifest: Manifest,
    archive: ArchiveReader | None,
    rows: OwnerRows | None,
    begun: str,
) -> Sources:
    own_id = restore_id(manifest, request.target_ms)
    if not (archive and rows and request.extends) or manifest.cluster_id not in archive.cluster_ids:
        return Sources(own_id, destination, manifest, None)
    if rows.cluster_id == manifest.cluster_id:
        # A cluster's backup has all that it has taken from the rows of its predecessors.
        return Sources(own_id, destination, manifest, rows.only_own())
    if rows.is_whole and request.name is None and begun != own_id:
        # A successor may have left out, on purpose, what its predecessor's backup has.
        alone = restore_name(ARCHIVE_ALONE, rows.cluster_id, request.target_ms)
        return Sources(alone, destination, None, rows, tuple(archive.cluster_ids[:-1]))
    return Sources(own_id, destination, manifest, rows)


async def _check_may_start_empty(
    request: RestoreRequest, destination: Destination | None, begun: str
) -> None:
    """Raise `BackupRefused` unless the user accepts that neither source has data for the target."""
    entries = await checked_entries(destination) if destination else []
    if request.target_ms is not None and any(entry.is_finished for entry in entries):
        raise BackupRefused(
            f"The target time {timestamp(request.target_ms)} is before all sources: no backup had"
            " ended by then, and there is no archive of an earlier cluster to read."
        )
    if request.is_optional and not begun:
        return
    if destination is not None:
        await find_backup(destination, None)  # It says whether there is an unfinished backup.
    raise BackupRefused("The schema has no archive of another cluster. Check --archive-schema.")
