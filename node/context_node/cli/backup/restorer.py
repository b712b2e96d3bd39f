"""`contextstore backup restore`: verifies a backup, and uploads its data and the archive's to the
shards of a cluster.

The command keeps no state, because the cluster remembers which backup it is restoring and how much
each shard has received. After an interruption, running the command again resumes the restore.
"""

import asyncio
from contextlib import aclosing, closing
from dataclasses import dataclass

import click
import msgspec

from context_node.cli.archive.usage import send_usage
from context_node.cli.backup.creation import MSGPACK, NodeSource
from context_node.cli.backup.extension import Extended, Extension
from context_node.cli.backup.sources import RestoreRequest, Sources, check_target, choose_sources
from context_node.cli.remote.lineage import find_source, record_source
from context_node.cli.remote.progress import ProgressBar
from context_node.jobs.archive.reader import ArchiveReader
from context_node.jobs.backup.catalog import (
    check_backup,
    list_entries,
)
from context_node.jobs.backup.erasures import (
    KnownErasures,
    group_events,
    load_erasures,
    load_trail,
    trail_parts,
)
from context_node.jobs.backup.errors import BackupDamaged, BackupRefused
from context_node.jobs.backup.format import Manifest
from context_node.jobs.backup.resharding import KEEPS_FORKS, Repeats, RestorePlan, plan_restore
from context_node.jobs.backup.usage_rows import RestoredUsage
from context_node.state.api.ancestry import ANCESTRY_LEVEL
from context_node.state.api.errors import Unprocessable
from context_node.state.apply.loads import check_can_restore
from context_node.state.shard.lineage import Lineage
from context_node.state.shard.loads import ClusterRestore, LoadPart
from contextstore import AsyncStore

PARTS_AT_ONCE = 8
"""Maximum number of restore requests in flight. Each shard gets one request at a time."""

ERASURES_AT_ONCE = 100

_PATH = "/v1/cluster/restore"


@dataclass(frozen=True, slots=True)
class Restore:
    """The result of a restore."""

    manifest: Manifest | None
    """None if it has used the archive alone."""
    extended: Extended | None = None
    was_complete: bool = False
    """Whether an earlier run had completed it."""


async def restore_cluster(
    client: AsyncStore, request: RestoreRequest, archive: ArchiveReader | None
) -> Restore | None:
    """Restore a cluster from what there is: a backup, the archive, or both. Returns None if the
    restore is optional, and every source is empty.

    Raises `BackupError`, `ContextStoreError` or `ArchiveError`.
    """
    archive = archive if archive and archive.cluster_id else None  # The schema may be missing.
    found, origin = await _call(client, "GET"), await NodeSource(client).origin()
    if (sources := await choose_sources(request, archive, origin, found)) is None:
        return None
    manifest = sources.manifest
    if all(one.backup == sources.id and not one.is_running for one in found.shards):
        return Restore(manifest, was_complete=True)
    if manifest is not None and manifest.versions.feature_level > origin.versions.feature_level:
        raise BackupRefused(
            f"The backup has feature level {manifest.versions.feature_level}, and the cluster only"
            f" {origin.versions.feature_level}. Upgrade all its nodes, and run `contextstore"
            " cluster finalize` first."
        )
    if request.extends and request.target_ms is not None:
        await check_target(archive, sources, request.target_ms)
    if archive is not None and request.extends and sources.rows is None:
        _say("Warning: the archive is not that of the backup's cluster, so it adds nothing.")
    try:
        check_can_restore(found, sources.id)
    except Unprocessable as error:
        raise BackupRefused(error.message) from None
    undoes = not request.repeats_erasures
    lineage = await find_source(
        client,
        request.claim,
        archive=archive,
        destination=sources.destination,
        manifest=manifest,
        undoes_erasures=undoes,
    )
    known = await _erasures(client, request, sources, archive)
    if archive is None or sources.rows is None:
        return await _load(client, request, sources, found, lineage, known, None)
    extension = Extension(archive, sources, known, request.target_ms, undoes_erasures=undoes)
    with closing(extension):
        return await _load(client, request, sources, found, lineage, known, extension)


async def _load(
    client: AsyncStore,
    request: RestoreRequest,
    sources: Sources,
    found: ClusterRestore,
    lineage: Lineage | None,
    known: KnownErasures,
    extension: Extension | None,
) -> Restore:
    """Close the shards, send them the sources' data, and open them."""
    shards, quiet = len(found.shards), request.quiet
    # The whole backup is verified first, so that a damaged one leaves the cluster untouched.
    plan = await _checked(sources, shards, known, extension, quiet)
    policies = [] if plan is None else plan.policies
    policies = await extension.policies(policies) if extension else policies
    found = await _call(client, "PUT", (sources.id, policies, True))
    await record_source(client, lineage)
    for policy in found.kept_policies:
        _say(f"The cluster's policy {policy} differs from the restored one, and stays.")
    # Restore the audit trail first. If a shard already serves clients, an earlier run has done so.
    is_closed = all(one.is_running for one in found.shards)
    if is_closed:  # No shard opens before the trail is complete.
        await _send_trail(client, sources, known, shards)
    last_parts = [(shard, LoadPart(sources.id, 1, [])) for shard in range(shards)]
    if plan is not None:
        last_parts = await _send_rows(client, plan, request, found)
        # Before the archive's contexts, of which one may have the id of a purged one.
        await _repeat(client, sources.id, await _erasures_to_send(client, plan))
    if extension is not None and is_closed:
        await extension.run(client, quiet=quiet)
    if plan is not None and is_closed:  # After the archive, which may have undone a deletion.
        await _repeat(client, sources.id, plan.deletions)
    if is_closed:  # No shard opens before the sums are complete.
        with closing(RestoredUsage(shards, known)) as usage:
            if plan is not None:
                await usage.add_backup(plan.destination, plan.manifest)
            if extension is not None:
                await extension.add_usage(usage)
            await send_usage(client, usage, clears=True)
    for shard, part in last_parts:
        await _request(client, "POST", (shard, part))
    if plan is not None:
        _say_erased(plan)
    # The run that has opened a shard may have gone without the archive.
    return Restore(sources.manifest, extension.result if extension and is_closed else None)


async def cancel_restore(client: AsyncStore, *, quiet: bool) -> bool:
    """Undo a restore that is not complete. Returns whether there was one. Raises
    `ContextStoreError`."""
    found = await _call(client, "GET")
    if not any(shard.is_running for shard in found.shards):
        return False
    with ProgressBar("cancel", len(found.shards), unit=" shards", quiet=quiet) as progress:
        while any(shard.is_running for shard in found.shards):
            found = await _call(client, "DELETE")
            empty = sum(not shard.has_contexts for shard in found.shards)
            progress.reached(empty, f"{empty} shards are empty")
    return not any(shard.backup for shard in found.shards)


async def _erasures(
    client: AsyncStore,
    request: RestoreRequest,
    sources: Sources,
    archive: ArchiveReader | None,
) -> KnownErasures:
    """Find out which contexts and messages were ever erased, so that a restore does not bring them
    back. Asks the backup storage, the cluster being restored into, and the Postgres archive, as far
    as they are given."""
    if not request.repeats_erasures and request.target_ms is None:
        return KnownErasures()
    known = KnownErasures(None if request.repeats_erasures else request.target_ms)
    if (destination := sources.destination) is not None:
        entries = await list_entries(destination)
        clusters = {entry.manifest.cluster_id for entry in entries if entry.manifest}
        clusters.update(archive.cluster_ids if archive else ())
        await load_erasures(destination, known, sources.cluster_id, clusters)
    # The target may be the very cluster that erased the data, and may not have saved that yet.
    source = NodeSource(client)
    origin = await source.origin()
    for shard in range(origin.shards):
        known.add(origin.cluster_id, [one.event async for one in group_events(source, shard)])
    if archive is not None:
        known.add(archive.cluster_id, await archive.erasures())
    return known


async def _checked(
    sources: Sources, shards: int, known: KnownErasures, extension: Extension | None, quiet: bool
) -> RestorePlan | None:
    """Verify the backup, if there is one, and plan its restore."""
    destination, manifest = sources.destination, sources.manifest
    if destination is None or manifest is None:
        return None
    for warning in manifest.omissions:
        _say(f"Warning: {warning}")
    with ProgressBar("verify", manifest.messages, unit=" messages", quiet=quiet) as progress:
        try:
            return await plan_restore(
                destination,
                manifest,
                shards,
                lambda done: _show(progress, done),
                known,
                extension.note if extension else lambda _rows: None,
            )
        except BackupDamaged:
            await check_backup(destination, manifest)  # names all damaged objects, and notes them
            raise


async def _send_trail(
    client: AsyncStore, sources: Sources, known: KnownErasures, shards: int
) -> None:
    if sources.destination is None:
        return
    # Another cluster may have been restored from this backup and erased data, without ever
    # making a backup of its own. Include its audit events too.
    clusters = {*sources.trail_clusters, *known.used_clusters}
    trail = await load_trail(sources.destination, clusters, NodeSource(client), shards, _say)
    for shard, events in trail.items():
        for part in trail_parts(events):
            body = msgspec.msgpack.encode((shard, sources.id, *part))
            await client.request("POST", f"{_PATH}/audit", body, content_type=MSGPACK)


async def _send_rows(
    client: AsyncStore, plan: RestorePlan, request: RestoreRequest, found: ClusterRestore
) -> list[tuple[int, LoadPart]]:
    """Send the backup's rows. Returns the empty parts that open the shards to clients, unsent."""
    sending: dict[int, asyncio.Task[object]] = {}

    async def wait_for_one() -> None:
        await asyncio.wait(sending.values(), return_when=asyncio.FIRST_COMPLETED)
        for shard in [shard for shard, task in sending.items() if task.done()]:
            sending.pop(shard).result()

    last_parts = []
    progress = ProgressBar("restore", plan.manifest.messages, unit=" messages", quiet=request.quiet)
    try:
        with progress:
            async with aclosing(plan.parts(target_ms=request.target_ms)) as parts:
                async for shard, part in parts:
                    if not part.batches:
                        last_parts.append((shard, part))
                        continue
                    while shard in sending or len(sending) >= PARTS_AT_ONCE:
                        await wait_for_one()
                    # An interrupted run may have delivered this part already.
                    if found.shards[shard].is_running and part.number > found.shards[shard].parts:
                        sending[shard] = asyncio.create_task(
                            _request(client, "POST", (shard, part))
                        )
                        await asyncio.sleep(0)
                    _show(progress, plan.read_messages)
            while sending:
                await wait_for_one()
    finally:
        for task in sending.values():
            task.cancel()
        await asyncio.gather(*sending.values(), return_exceptions=True)
    for context_id in plan.too_large:
        _say(f"Warning: the summaries of {context_id} are too large to restore, and are left out.")
    return last_parts


async def _erasures_to_send(client: AsyncStore, plan: RestorePlan) -> Repeats:
    # Below that level, no purge closes forks, and a node may not know `KEEPS_FORKS`.
    level = (await NodeSource(client).origin()).versions.feature_level
    kept = plan.kept_forks if level >= ANCESTRY_LEVEL else set()
    return {
        shard: [(id, KEEPS_FORKS if seq == 0 and id in kept else seq) for id, seq in some]
        for shard, some in plan.erasures.items()
    }


async def _repeat(client: AsyncStore, restore_id: str, by_shard: Repeats) -> None:
    for shard, some in sorted(by_shard.items()):
        for first in range(0, len(some), ERASURES_AT_ONCE):
            body = shard, restore_id, some[first : first + ERASURES_AT_ONCE]
            await _request(client, "PATCH", body)


def _say_erased(plan: RestorePlan) -> None:
    # Seq 0 stands for a whole context.
    if seqs := [seq for some in plan.erasures.values() for _, seq in some if type(seq) is int]:
        _say(
            f"Erased {seqs.count(0):,} contexts and {len(seqs) - seqs.count(0):,} messages again,"
            " which were erased after the backup."
        )


async def _call(client: AsyncStore, method: str, body: object = None) -> ClusterRestore:
    return msgspec.convert(await _request(client, method, body), ClusterRestore)


async def _request(client: AsyncStore, method: str, body: object) -> object:
    data = None if body is None else msgspec.msgpack.encode(body)
    return await client.request(method, _PATH, data, content_type=MSGPACK)


def _show(progress: ProgressBar, messages: int) -> None:
    progress.reached(messages, f"{messages:,} messages")


def _say(line: str) -> None:
    click.echo(line, err=True)
