"""The node's side of making a backup, and of restoring one into an empty cluster.

`contextstore backup create` fetches each shard's data in pages. To leave time for clients, the node
reads one page at a time and then pauses, however many backups are running.

`contextstore backup restore` sends each shard its data in numbered pieces. Every step can safely be
repeated.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial

from msgspec.structs import replace

from context_node.admission.scheduler import gather_all, take_turn
from context_node.cluster.replication.replica import Replica
from context_node.cluster.replication.shards import SYSTEM_SHARD
from context_node.control.placement.shard_ids import shard_for
from context_node.jobs.backup import catalog, pages
from context_node.jobs.backup.errors import BackupRefused
from context_node.jobs.backup.file_contents import is_corrupt_file
from context_node.jobs.backup.format import versions_at
from context_node.jobs.backup.pages import Origin
from context_node.jobs.backup.resharding import DELETION, KEEPS_FORKS, cluster_id_in
from context_node.jobs.backup.row_checks import check_policy
from context_node.service.contexts.writes import Writes, purge_all
from context_node.service.feature_level import FeatureLevel
from context_node.service.files.files import Files
from context_node.service.history import ROWS_PER_READ, HistoryReader
from context_node.service.lookups import stored_replica
from context_node.service.policies import NamedPolicies, check_numbers, check_total_size
from context_node.service.privacy.memberships import Memberships
from context_node.service.privacy.message_erasures import MessageErasures
from context_node.service.privacy.withholdings import Withholdings
from context_node.service.routing import On, Operations, read, write
from context_node.service.transfer.lineages import Lineages
from context_node.service.transfer.loads import Loads, check_countable
from context_node.service.transfer.unsaved_erasures import keep_erasures_since
from context_node.state.api.ancestry import ANCESTRY_LEVEL
from context_node.state.api.context_keys import ContextKey
from context_node.state.api.errors import (
    ApiError,
    FileNotFound,
    Stale,
    Unavailable,
    Unprocessable,
    accepted,
)
from context_node.state.apply.loads import check_can_restore, has_same_settings, is_restoring
from context_node.state.apply.long_windows import LARGE_PREAMBLE_BYTES
from context_node.state.shard.accounts import RestoreUsage
from context_node.state.shard.audit import SAVED_ERASURES_LEVEL, Actor, AuditEvent, RestoreEvents
from context_node.state.shard.clock_resets import SKEW_MS
from context_node.state.shard.cluster_state import BackupRecord, NoteBackup
from context_node.state.shard.commands import PolicyRecord, RestorePolicies, Tombstone
from context_node.state.shard.context import read_meta
from context_node.state.shard.lineage import Restored
from context_node.state.shard.loads import (
    CANCELLED,
    BeginRestore,
    ClusterRestore,
    Completion,
    EndRestore,
    LoadPart,
    ShardRestore,
    restore_of,
)
from context_node.storage import account_usage
from context_node.storage.databases.packing import pack
from context_node.storage.disk import Worker
from context_node.storage.errors import StorageError

PAUSE_FACTOR = 2.0
"""Throttles backups to leave time for client requests. After each read for a backup, the node
pauses for this many times as long as the read took."""

PAUSE_S_MAX = 0.25

SHARDS_AT_ONCE = 32

PURGED_AT_ONCE = 25
"""Restoring a backup brings back contexts that have since been erased. They are erased again in
batches of this size, so that other requests do not wait long."""

REMOVED_AT_ONCE = 100
"""Cancelling a restore deletes the contexts restored so far. This is how many are deleted from a
shard in one batch."""


@dataclass(kw_only=True, eq=False)
class Backups(Operations):
    """The operations that read a cluster's data for a backup, and that restore a backup
    (`/v1/cluster/restore`)."""

    loads: Loads
    erasures: MessageErasures
    memberships: Memberships
    withholdings: Withholdings
    writes: Writes
    policies: NamedPolicies
    histories: HistoryReader
    files: Files
    worker: Worker
    """The thread that checkpoints and vacuums the SQLite databases. Backups read on the same
    thread, so that their reads never get in the way of that work."""
    cluster_id: Callable[[], str]
    feature_level: FeatureLevel
    lineages: Lineages
    _page_turn: asyncio.Lock = field(default_factory=asyncio.Lock)
    _restoring_policies: asyncio.Lock = field(default_factory=asyncio.Lock)
    _next_page_at_s: float = 0.0

    async def backup_origin(self) -> Origin:
        """Return the details that a new backup records about this cluster, such as its id, its
        number of shards and the current time. Raises `Unavailable` if the node is not ready."""
        self.shards.replicas()  # A node that does not serve may not know its cluster yet.
        lineage = await self.lineages.current()
        # Until an upgrade is finalized, the previous release can restore the backup too.
        versions = versions_at(self.feature_level.known())
        return Origin(
            self.cluster_id(),
            self.shards.count,
            self.now_ms(),
            versions,
            lineage.for_backups,
            lineage,
        )

    @read(On.SHARD_REPLICA)
    async def shard_origin(self, shard: int) -> Restored | None:
        """If a shard was restored from a backup, return which cluster that backup came from.
        Returns None if it was never restored, or if the restore is still running."""
        replica = await self.shards.current(shard)
        progress = replica.machine.restore
        if progress.is_running or not progress.backup:
            return None
        return Restored(cluster_id_in(progress.backup), progress.incarnation_base)

    def has_shard(self, shard: int) -> bool:
        return 0 <= shard < self.shards.count or shard == SYSTEM_SHARD

    @read(On.SHARD_REPLICA)
    async def backup_page(self, shard: int, query: pages.Query, index_min: int | None) -> bytes:
        """Read one page of a shard's data for a backup. The data includes all writes up to Raft log
        index `index_min`.

        Raises:
            Unavailable, ArchiveUnavailable: The shard or its archive cannot be read now.
            Unprocessable: The query is invalid, or the shard has lost data since the backup began.
        """
        replica = self.shards.replica(shard)
        if index_min is None or replica.flusher.stored_index < index_min:
            await replica.read_barrier()
            await replica.flusher.stored()
            if replica.flusher.stored_index < (index_min or 0):
                raise Unprocessable("The cluster has lost data since the backup began.")
        if not isinstance(query, pages.EventsQuery):  # A restore reads them too.
            replica.machine.check_serves()
        if isinstance(query, pages.ArchivedQuery):
            return await self._archived(replica, query)
        if isinstance(query, pages.FileQuery):
            return await self._file(replica, query)
        try:
            job = partial(pages.read_page, query=query)
            return await self._paced(replica, partial(replica.store.read, job))
        except StorageError as error:
            raise Unavailable(f"Shard {shard} cannot be read here.", retry_after_s=1) from error
        except (BackupRefused, OverflowError) as error:
            raise Unprocessable(str(error)) from error

    @write(On.SYSTEM_LEADER)
    async def note_backup(self, record: BackupRecord) -> None:
        """Record a finished backup as the cluster's latest, unless a more recent one is already
        recorded."""
        system = self.shards.replica(SYSTEM_SHARD)
        accepted(await system.propose(NoteBackup(self.now_ms(), record)))
        if await self.feature_level.has(SAVED_ERASURES_LEVEL):
            # Each backup begins by saving the erasures. The shards' clocks may be behind its own.
            since_ms = record.started_at_ms - SKEW_MS
            await self._on_all_shards(partial(self.keep_erasures, since_ms=since_ms))

    @write(On.SHARD_LEADER)
    async def keep_erasures(self, shard: int, since_ms: int) -> None:
        """Make a shard keep the records of all erasures from this time on."""
        await self.feature_level.require(SAVED_ERASURES_LEVEL, "Records of saved erasures")
        await keep_erasures_since(await self.shards.current(shard), since_ms, self.now_ms())

    async def _archived(self, replica: Replica, query: pages.ArchivedQuery) -> bytes:
        row = replica.store.context_by_ordinal(query.ordinal)
        context = None if row is None else replica.context(row.id)
        found = []
        if context is not None and context.ordinal == query.ordinal:
            last = min(query.last, query.first + ROWS_PER_READ - 1)
            if not 1 <= query.first <= last <= context.meta.archive.trimmed_seq:
                raise Unprocessable("These messages are not trimmed.")
            found = await self.histories.cold_messages(replica, context, query.first, last)
        if not found:
            await replica.flusher.stored()  # The next page must know of the purge.
            return pages.encode_response(replica.flusher.stored_index, None)
        packed = await self._paced(
            replica, lambda: [(one.seq, pack(one.body, one.info)) for one in found]
        )
        return pages.encode_response(replica.flusher.stored_index, packed)

    async def _file(self, replica: Replica, query: pages.FileQuery) -> bytes:
        row = replica.store.context_by_ordinal(query.ordinal)
        context = None if row is None else replica.context(row.id)
        data = None
        if context is not None and context.ordinal == query.ordinal:
            try:
                with suppress(FileNotFound):
                    data = await self.files.file_piece(
                        context.id, query.digest, query.start, pages.FILE_PAGE_BYTES
                    )
            except Unavailable as error:
                if not is_corrupt_file(error):
                    raise
                data = b""
        if data is None:
            await replica.read_barrier()
            await replica.flusher.stored()  # The next page must know that the file is gone.
            return pages.encode_response(replica.flusher.stored_index, None)
        return await self._paced(
            replica, partial(pages.encode_response, replica.flusher.stored_index, data)
        )

    async def _paced[Result](self, replica: Replica, job: Callable[[], Result]) -> Result:
        loop = asyncio.get_running_loop()
        async with self._page_turn:
            await asyncio.sleep(max(0.0, self._next_page_at_s - loop.time()))
            if replica.failure is not None:  # Its database is about to be closed.
                raise Unavailable(replica.failure, retry_after_s=1)
            began_s = loop.time()
            result: Result = await self.worker.run(job)
            pause_s = min(PAUSE_FACTOR * (loop.time() - began_s), PAUSE_S_MAX)
            self._next_page_at_s = loop.time() + pause_s
            return result

    async def get_restore(self) -> ClusterRestore:
        """Return the progress of the latest restore in each shard."""
        return ClusterRestore(await self._on_all_shards(self.shard_restore))

    async def begin_restore(self, backup: str, policies: list[PolicyRecord]) -> ClusterRestore:
        """Begin restoring a backup: make all shards refuse client requests, and add the backup's
        policies. Safe to repeat.

        Raises `Unprocessable`, and changes nothing, if the cluster has contexts that are not from
        this backup.
        """
        await self._check_policies(policies)
        found = await self.get_restore()
        check_can_restore(found, backup)
        if all(one.backup == backup and not one.is_running for one in found.shards):
            return found
        try:
            await self._on_all_shards(partial(self.close_shard, backup=backup))
        except Unprocessable:
            # A client has created a context since the check above.
            with suppress(ApiError):
                await self._on_all_shards(partial(self.reopen_shard, backup=backup))
            raise
        return await self._add_policies(backup, policies)

    async def cancel_restore(self, actor: Actor) -> ClusterRestore:
        """Cancel an unfinished restore, and return its state in each shard.

        Each call deletes one batch of the restored contexts, and the last call reopens the shards
        to clients. Repeat it until no shard reports `is_running`. Restored policies and audit
        events are kept.
        """
        found = await self.get_restore()
        if not any(one.is_running for one in found.shards):
            return found
        # All shards first, so that the restore cannot go on with some of its contexts gone.
        await self._on_all_shards(self.cancel_shard)
        await self.lineages.forget_restore()
        if not any(await self._on_all_shards(partial(self.remove_restored, actor=actor))):
            await self._on_all_shards(partial(self.reopen_shard, backup=CANCELLED))
        return await self.get_restore()

    @write(On.SHARD_LEADER)
    async def cancel_shard(self, shard: int) -> None:
        """Cancel the restore of a backup into one shard. The shard refuses clients while the
        contexts restored so far are removed."""
        replica = await stored_replica(self.shards, shard)
        if replica.machine.restore.backup not in ("", CANCELLED):
            if not account_usage.is_empty(replica.store.query):
                accepted(await replica.propose(RestoreUsage(self.now_ms(), [], clears=True)))
            accepted(await replica.propose(BeginRestore(self.now_ms(), CANCELLED, 0)))

    @write(On.SHARD_LEADER)
    async def remove_restored(self, shard: int, actor: Actor) -> bool:
        """Delete one batch of the contexts that a cancelled restore has put into a shard, and
        return whether there were any. Contexts that clients have created are kept."""
        replica = await stored_replica(self.shards, shard)
        progress, after = replica.machine.restore, ""
        while progress.backup == CANCELLED and (
            rows := replica.store.list_contexts(after=after, limit=REMOVED_AT_ONCE)
        ):
            after, metas = rows[-1].id, {row.id: read_meta(row.record) for row in rows}
            # This is no erasure, so it must not reach the rows that the lost cluster has archived.
            purges = [
                replace(
                    self.writes.purge_command(replica, context_id, actor, meta.incarnation),
                    is_archived=meta.archive.revision > 0,
                )
                for context_id, meta in metas.items()
                if meta.incarnation in (progress.incarnation_base, progress.archived_incarnation)
            ]
            if await purge_all(replica, purges):
                return True
        return False

    async def add_policies(self, name: str, policies: list[PolicyRecord]) -> ClusterRestore:
        """Add the policies from a backup or an archive to the cluster, and copy them to all shards.
        `name` identifies the backup or archive. Repeating the call changes nothing."""
        await self._check_policies(policies)
        return await self._add_policies(name, policies)

    async def _add_policies(self, name: str, policies: list[PolicyRecord]) -> ClusterRestore:
        kept = await self.restore_policies(name, policies)
        await self._on_all_shards(self.policies.copy_policies)
        return ClusterRestore((await self.get_restore()).shards, kept)

    @write(On.SHARD_LEADER)
    async def restore_part(self, shard: int, part: LoadPart) -> None:
        """Store the next piece of a backup that is being restored into a shard. The pieces are
        numbered, and a repeated one is ignored. An empty piece ends the shard's restore.

        Raises `Unprocessable` if the data is invalid, a piece was skipped, or the restore has not
        begun.
        """
        replica = await self.shards.current(shard)
        if not is_restoring(replica.machine.restore, part.name):
            return
        if part.batches:
            with suppress(Stale):  # Another run of the command has ended the restore.
                await self.loads.load_rows(shard, part, None)
        else:
            accepted(await replica.propose(EndRestore(self.now_ms(), part.name, part.number - 1)))

    @write(On.SHARD_LEADER)
    async def recover_context(
        self, context_id: str, part: LoadPart, completion: Completion | None, actor: Actor
    ) -> None:
        """Store one piece of an archived context during the restore of a backup. With `completion`
        the context is created, or replaces the backup's older state of it. Safe to repeat.

        Raises `Unprocessable` if the data is invalid, the restore has not begun, or the history
        does not go on from that of the backup.
        """
        replica = await stored_replica(self.shards, shard_for(context_id, self.shards.count))
        if not is_restoring(replica.machine.restore, restore_of(part.name)):
            return
        incarnation = replica.machine.restore.archived_incarnation
        present = replica.context(context_id)
        is_purged = completion is not None and 0 in completion.erasures
        is_loaded = replica.find(ContextKey(context_id, incarnation)) is not None
        if present is None or not (is_purged or is_loaded):
            await self.loads.load_archived(replica, context_id, part, completion, actor)
        # Only the purge of a context deletes its rows in the archive.
        if is_purged:
            purge = self.writes.purge_command(replica, context_id, actor, incarnation)
            await purge_all(replica, [purge])

    @write(On.SHARD_LEADER)
    async def repeat_erasures(
        self, shard: int, backup: str, erasures: list[tuple[str, int | str]], actor: Actor
    ) -> None:
        """Erase again what was erased after the backup was made, so that a restore does not bring
        it back. Each erasure is (context id, seq), where seq 0 or `KEEPS_FORKS` means the whole
        context, or (context id, member). With `DELETION`, only a deleted context's public forks are
        closed.

        Call this after all shards have their data, and before they reopen to clients. Raises
        `Unprocessable` if the restore has not begun.
        """
        replica = await stored_replica(self.shards, shard)
        progress = replica.machine.restore
        is_restoring(progress, backup)
        restored = progress.incarnation_base
        names = [name for name, seq in erasures if seq in (0, KEEPS_FORKS)]
        # The backup has the forks as they were before the purge, which may have closed them.
        closes = await self.feature_level.has(ANCESTRY_LEVEL)
        tenant_of = self.writes.quote_cleanups.tenants.of
        prefixes = {name: tenant_of(name) for name, seq in erasures if seq == 0 and closes}
        for start in range(0, len(names), PURGED_AT_ONCE):
            await take_turn()
            some = names[start : start + PURGED_AT_ONCE]
            purges = [
                self.writes.purge_command(replica, name, actor, restored, prefixes.get(name))
                for name in some
            ]
            await purge_all(replica, purges)
        for name, erased in erasures:
            if isinstance(erased, str):
                await self.memberships.erase_restored(replica, name, erased, actor)
            elif erased == DELETION:
                await self._close_forks_again(replica, name, tenant_of(name))
            elif erased > 0:
                await self.withholdings.withhold_restored(replica, name, erased)
                await self.erasures.erase_restored(replica, name, restored, erased, actor)

    async def _close_forks_again(self, replica: Replica, context_id: str, tenant: str) -> None:
        context = replica.context(context_id)
        # No client can undo the deletion in between, because the shard is closed.
        if context and context.meta.ancestry.closed_forks and replica.machine.restore.is_running:
            await self.feature_level.require(ANCESTRY_LEVEL, "Closed forks")
            deletion = Tombstone(context_id, self.now_ms(), self.rules, tenant)
            accepted(await replica.propose(deletion))

    @write(On.SHARD_LEADER)
    async def restore_events(
        self, shard: int, backup: str, total: int, skipped: int, events: list[AuditEvent]
    ) -> None:
        """Restore a batch of audit events from a backup into a shard.

        `total` is the number of events in all batches, and `skipped` is the number in earlier
        batches. Raises `Unprocessable` if the restore has not begun.
        """
        replica = await self.shards.current(shard)
        is_restoring(replica.machine.restore, backup)
        accepted(await replica.propose(RestoreEvents(self.now_ms(), total, skipped, events)))
        if shard != SYSTEM_SHARD and await self.feature_level.has(SAVED_ERASURES_LEVEL):
            # The backup can be restored again, and lacks all that this cluster will erase.
            await keep_erasures_since(replica, 0, self.now_ms())

    @read(On.SHARD_REPLICA)
    async def shard_restore(self, shard: int) -> ShardRestore:
        """Return the progress of the latest restore in one shard."""
        return _describe(await stored_replica(self.shards, shard))

    @write(On.SHARD_LEADER)
    async def close_shard(self, shard: int, backup: str) -> None:
        """Make a shard refuse client requests, so that `backup` can be restored into it. Raises
        `Unprocessable` if the shard has contexts that are not from this backup."""
        replica = await stored_replica(self.shards, shard)
        check_can_restore(ClusterRestore([_describe(replica)]), backup)
        if replica.machine.restore.backup != backup:
            now_ms = self.now_ms()
            reached_ms = _time_if_ahead(backup, now_ms)
            begin = BeginRestore(now_ms, backup, replica.machine.next_ordinal, reached_ms)
            accepted(await replica.propose(begin))

    @write(On.SHARD_LEADER)
    async def reopen_shard(self, shard: int, backup: str) -> None:
        """Let a shard serve clients again after a restore was called off. Has no effect if the
        shard has already received data from the backup."""
        await self.shards.replica(shard).propose(EndRestore(self.now_ms(), backup, 0, True))

    @write(On.SYSTEM_LEADER)
    async def restore_policies(self, backup: str, records: list[PolicyRecord]) -> list[str]:
        """Restore the policies in `records`, which come from the backup whose id is `backup`.

        A policy that already exists is left unchanged. Returns the names of existing policies that
        differ from their backed-up versions.
        """
        system = await self.shards.current(SYSTEM_SHARD)
        policies = system.machine.policies
        async with self._restoring_policies:
            if system.machine.restore.backup != backup:
                check_total_size(system, [one for one in records if one.name not in policies])
                for some, is_last in _in_entries(records):
                    command = RestorePolicies(self.now_ms(), backup, some, is_last)
                    accepted(await system.propose(command))
        if any(record.name not in policies for record in records):
            raise Unprocessable("The restore of this backup began with other policies.")
        return [
            one.name for one in records if not has_same_settings(policies[one.name].record, one)
        ]

    async def _check_policies(self, policies: list[PolicyRecord]) -> None:
        for record in policies:
            await take_turn()
            check_policy(record)
            await self.policies.check_owner(record.owner)
            check_numbers(record.token_budget, None, None, record.tokenizer)
            await check_countable(record.preamble, self.policies.defaults.tokenizer)

    async def _on_all_shards[Result](
        self, call: Callable[[int], Awaitable[Result]]
    ) -> list[Result]:
        """Run `call(shard)` for every shard, `SHARDS_AT_ONCE` at a time, and return the results in
        shard order. If a call fails, its error is raised after the other running calls have
        finished."""
        results: list[Result] = []
        for first in range(0, self.shards.count, SHARDS_AT_ONCE):
            shards = range(first, min(first + SHARDS_AT_ONCE, self.shards.count))
            results += await gather_all(map(call, shards))
        return results


def _in_entries(records: list[PolicyRecord]) -> Iterator[tuple[list[PolicyRecord], bool]]:
    """Split policies into batches that are small enough for one Raft log entry each. Yields
    `(batch, is_last)`."""
    start = size_bytes = 0
    for end, record in enumerate(records, 1):
        size_bytes += record.size_bytes
        if size_bytes > LARGE_PREAMBLE_BYTES:
            yield records[start:end], False
            start, size_bytes = end, 0
    yield records[start:], True


def _time_if_ahead(backup: str, now_ms: int) -> int:
    """Return a backup's start time (Unix ms) if it is in the future, which means that a clock was
    wrong. Otherwise return 0.

    The time is parsed from the backup's id, `backup`.
    """
    with suppress(ValueError):
        if (started_ms := catalog.started_by_ms(backup)) > now_ms + SKEW_MS:
            return started_ms
    return 0


def _describe(replica: Replica) -> ShardRestore:
    progress = replica.machine.restore
    has_contexts = bool(replica.store.list_contexts(limit=1))
    load = replica.machine.uploads.get(progress.backup.encode())
    return ShardRestore(
        progress.backup, load.parts if load else 0, progress.is_running, has_contexts
    )
