"""Copies a batch of a shard's messages to Postgres, then saves the progress in the Raft log.

The nodes may delete archived messages, and must never delete the only copy (promise H6 in
docs/promises.md). So progress is saved only after Postgres has committed. Each write also checks
that Postgres has not lost the earlier ones.

Attachments are copied before their messages, so that no archived message refers to a missing file.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

import msgspec

from context_node.cluster.replication.replica import Replica
from context_node.cluster.replication.shards import SYSTEM_SHARD
from context_node.control.health.services import ServiceHealth
from context_node.jobs.archive.batches import Backlog, Batch, BatchLimits, ContextFiles, next_batch
from context_node.jobs.archive.errors import ArchiveError, Fenced, MessagesMissing
from context_node.jobs.archive.postgres import Postgres
from context_node.jobs.archive.refills import Trimmed
from context_node.jobs.archive.rows import ArchivedContext
from context_node.jobs.backup.destination import Destination
from context_node.jobs.backup.file_contents import PIECE_BYTES, Span, is_corrupt_file, read_content
from context_node.state.api.context_keys import ContextKey
from context_node.state.api.errors import ApiError, Unprocessable, accepted
from context_node.state.shard.accounts import DAY_QUARTERS, END_OF_TIME, ERASE_USAGE, QUARTER_MS
from context_node.state.shard.audit import PURGE
from context_node.state.shard.commands import Archived, NoteArchived, UseArchive
from context_node.state.shard.context import Context, archived_upto, read_meta
from context_node.state.shard.file_state import split_chunks
from context_node.storage import account_usage
from context_node.storage.databases import ledger
from context_node.storage.databases.audit import NEWEST, oldest_first, read_events
from context_node.storage.errors import StorageError

logger = logging.getLogger("contextstore.archive")

LOST_AGAIN_MS = 60_000
"""How often, in milliseconds, to check whether messages that went missing from Postgres have been
restored by an administrator."""

FENCED_MAX = 5
"""How many times Postgres may reject a shard's leader as outdated, within one Raft term, before
this is reported as an error. A few rejections are normal while the leader changes."""

_encode = msgspec.msgpack.Encoder().encode

TURN_BYTES = 32 << 20
"""Maximum bytes of attached files that a shard copies to the archive in one step. Messages are
archived only after all their files, which may take several steps."""

EVENTS_AT_ONCE = 1_000
"""How many events of the audit trail are read before other tasks may run."""

REMEMBERED_MAX = 10_000
"""The size limit, in contexts per shard, of the cache that says which attachments are already in
Postgres. A full cache is cleared."""

type RepeatErasures = Callable[[Replica, Postgres], Awaitable[None]]
"""Repeats in a shard the erasures of the archive's earlier owners that its restore has missed."""


@dataclass(slots=True)
class ArchiveCounters:
    """The archiver's totals, which are exported as metrics."""

    messages: int = 0
    bytes: int = 0
    trimmed: int = 0
    batches: int = 0
    erased: int = 0
    is_late: bool = False


@dataclass(frozen=True, slots=True)
class TurnResult:
    """The outcome of copying one or more batches of a shard to the archive."""

    has_written: bool = False
    """Whether this round of archiving has written anything to Postgres."""
    has_more: bool = False
    """Whether the shard has more to copy."""
    error: Exception | None = None


@dataclass(slots=True)
class LedShard:
    """The archiver's state for a shard that this node leads in the Raft term `term`."""

    term: int
    backlog: Backlog
    is_scanned: bool = False
    """Whether the shard has been fully scanned for unarchived messages, so that `backlog` lists
    them all."""
    is_outdated: bool = False
    """Whether the shard must be scanned for unarchived messages again, for example after a
    restore."""
    former_backlog: Backlog | None = None
    """The previous queue of contexts to archive, kept while a new queue is being built, so that
    metrics never report a half-built one. None at other times."""
    again: dict[str, int] = field(default_factory=dict)
    """The contexts to copy again, because the archive lost messages that the nodes still have. Maps
    each id to the last seq in the archive."""
    lost: dict[str, None] = field(default_factory=dict)
    """The ids of contexts that have messages missing from both Postgres and the nodes. The dict
    serves as an ordered set, so that the contexts can be rechecked in rotation."""
    files: dict[tuple[str, int], int] = field(default_factory=dict)
    """Lets the archiver skip contexts whose attachments have not changed. Each context counts the
    changes to its attachments, and this holds the count that was last archived."""
    missed_ms: int = 0
    """When the archiver last found messages to be missing from both Postgres and the nodes (Unix
    ms). It looks for them again `LOST_AGAIN_MS` later."""
    last_erasure: int | None = None
    """How far the shard's audit log of erasures has been copied to Postgres, as the number of the
    last copied entry. None until it has been looked up there."""
    ledger_days: set[int] | None = None
    """The days for which the shard's daily token usage has yet to be copied to Postgres. It starts
    as None, which means that all days must be copied."""
    knows_usage: bool = False
    """Whether it has looked up how far Postgres has the sums of accounts."""

    uncompared: str = ""
    """The identity of a Postgres server that may have lost some of the shard's commits, as after a
    failover. Empty once the shard has been compared with it, and all that was lost is back."""
    is_compared: bool = False
    """Whether that comparison has been made, so that `again` and `lost` list what is missing."""
    complete_ms: int = 0
    """Every write of the shard before this time is archived. 0 if that is unknown."""

    def suspect(self, server: str) -> None:
        """Have the shard's next turn compare it with a server."""
        self.uncompared, self.is_compared, self.complete_ms = server, False, 0

    @property
    def reported_backlog(self) -> Backlog:
        """The contexts that are waiting to be archived, as shown in the metrics. While that list is
        being rebuilt, this is the previous list."""
        return self.backlog if self.former_backlog is None else self.former_backlog

    def add(self, context_id: str, bodies: Sequence[bytes], grown: bool = False) -> None:
        """Queue a changed context for archiving. `bodies` are its new messages as JSON.

        Pass `grown=True` if `bodies[0]` is a longer version of an existing streaming answer, so
        that it is not counted as another message.
        """
        self.backlog.add(context_id, bodies, grown)
        # The metrics show the former backlog until a running scan is complete.
        if self.former_backlog is not None:
            self.former_backlog.add(context_id, bodies, grown)

    def forget(self, context_id: str) -> None:
        """Stop tracking a context for archiving, because it is fully archived or permanently
        deleted."""
        self.backlog.drop(context_id)
        if self.former_backlog is not None:
            self.former_backlog.drop(context_id)
        self.again.pop(context_id, None)
        self.lost.pop(context_id, None)


class Copier:
    """Copies a shard's messages and files to the Postgres archive. When users erase data, it
    deletes the archived copy too.

    The caller must connect with `Postgres.open`, and assign the returned id to `archive_id`, and
    the server that `Postgres.check_in` names to `server`.
    """

    def __init__(
        self,
        archive: Postgres,
        counters: ArchiveCounters,
        health: ServiceHealth,
        limits: BatchLimits,
        now_ms: Callable[[], int],
        bucket: Destination | None = None,
        repeat_erasures: RepeatErasures | None = None,
    ) -> None:
        self.archive_id = self.server = ""
        self.counters = counters
        self._bucket, self._repeat_erasures = bucket, repeat_erasures
        self._health = health
        self._archive, self._limits, self._now_ms = archive, limits, now_ms
        self._policies: tuple[int, str, list[tuple[str, int, bytes]]] = (0, "", [])
        """The policies that were last copied to Postgres, kept to avoid writing them again
        unchanged. The tuple is (Raft term, id of the archive, policy rows)."""
        self._fenced: dict[int, tuple[int, int]] = {}
        """How often Postgres has rejected this node as an outdated leader. Maps each shard to (Raft
        term, number of rejections in that term)."""

    async def turn(self, replica: Replica, led: LedShard) -> TurnResult:
        """Copy a shard's next batch of changes to Postgres: messages, erasures and token usage.

        `led` tracks the shard's progress, and is updated in place. Raises `ArchiveError`.
        """
        try:
            if replica.machine.archive_id != self.archive_id:
                await self._use_archive(replica)
                # The backlog was counted for another archive.
                led.files.clear()
                led.is_outdated = True
                return TurnResult(has_more=True)
            if replica.shard == SYSTEM_SHARD:
                return await self._copy_policies(replica, led)
            # A restore repeats past erasures only at its end, so until then the shard may hold
            # erased data.
            if replica.machine.restore.is_running:
                return TurnResult()
            began_ms, server = self._now_ms(), led.uncompared
            if server and not led.is_compared:
                await self._compare(replica, led)
                led.is_compared = server == led.uncompared
            recorded = await self._copy_erasures(replica, led)
            copied = await self._copy(replica, led)
            has_erased = await self._erase(replica, led)
            billed = await self._copy_ledger(replica, led)
            summed = await self._copy_usage(replica, led)
            results = recorded, copied, billed, summed
            has_more = any(result.has_more for result in results)
            if not (has_more or led.again or led.lost or replica.machine.erasures):
                await self._note_complete(replica, led, server, began_ms)
        except Fenced as error:
            # The new leader copies the shard. If it is this node, its term will soon be newer.
            if self._note_fenced(replica, led) < FENCED_MAX:
                led.is_outdated = True
                return TurnResult(has_written=True)
            raise ArchiveError(
                "fenced",
                f"{error}, but this node leads it: was its data restored from a copy, or does"
                " another cluster with the same id use this schema? Stop the cluster that should"
                " not write there",
            ) from error
        except (ApiError, StorageError) as error:
            logger.info(
                "archiving of shard %d is postponed: %s",
                replica.shard,
                error,
                extra={"event": "archive_shard_delayed"},
            )
            return TurnResult()
        return TurnResult(has_erased or any(result.has_written for result in results), has_more)

    async def _compare(self, replica: Replica, led: LedShard) -> None:
        """Repeat the purges that Postgres has lost, and queue the contexts of which it has less
        than it has confirmed. Copying those again also repeats the erasures of their messages."""
        led.last_erasure = led.ledger_days = None
        led.knows_usage = False
        led.files.clear()
        await replica.flusher.stored()  # Only the database has the audit trail.
        if purges := await _purges(replica):
            returned = await self._archive.purged(replica.shard, purges)
            for at in range(0, len(returned), self._limits.messages):
                some = returned[at : at + self._limits.messages]
                await self._archive.erase(replica.shard, led.term, some)
        positions: list[Archived] = []
        async for stored in replica.scan():
            meta = stored.meta if isinstance(stored, Context) else read_meta(stored.record)
            if meta.archive.epoch != replica.machine.archive_epoch:
                continue
            reached = meta.archive
            positions.append(Archived(stored.id, meta.incarnation, reached.seq, reached.revision))
            if len(positions) >= self._limits.messages:
                await self._find_missing(replica, led, positions)
                positions = []
            # The files of an erased message are deleted in a transaction of their own.
            may_have_erased_files = meta.history.erasures and meta.rows.file_changes
            if may_have_erased_files and (context := replica.context(stored.id)) is not None:
                key = context.id, context.meta.incarnation
                await self._archive.keep_files(replica.shard, led.term, key, [*context.files])
        if positions:
            await self._find_missing(replica, led, positions)

    async def _find_missing(
        self, replica: Replica, led: LedShard, positions: list[Archived]
    ) -> None:
        if held := await self._archive.behind(positions):
            for context_id, seq in held.items():
                led.backlog.add(context_id, ())
                held[context_id] = await self._refill(replica, led, context_id, seq)
            self._note_missing(replica, led, MessagesMissing(held), positions)

    async def _refill(self, replica: Replica, led: LedShard, context_id: str, held: int) -> int:
        """Return the last seq that Postgres has of a context, after trying to get back the trimmed
        messages that it lacks."""
        context = replica.context(context_id)
        if context is None or held >= (meta := context.meta).archive.trimmed_seq:
            return held
        trimmed = Trimmed(context_id, meta.incarnation, meta.began_at_ms, meta.archive.trimmed_seq)
        is_back = await self._archive.refill(replica.shard, led.term, trimmed)
        return trimmed.seq if is_back else held

    async def _note_complete(
        self, replica: Replica, led: LedShard, server: str, began_ms: int
    ) -> None:
        """Record that Postgres has all that the shard had when its turn began. `server` is the one
        that was not compared then, if any."""
        if server and server == led.uncompared:
            await self._archive.note_compared(replica.shard, led.term, server)
        if server == led.uncompared:  # Otherwise the server has changed again.
            led.uncompared, led.complete_ms = "", began_ms

    def _note_fenced(self, replica: Replica, led: LedShard) -> int:
        """Count a write that Postgres rejected as coming from an outdated leader. Returns the count
        for the current Raft term, so that the caller can report a persistent problem."""
        term, times = self._fenced.get(replica.shard, (0, 0))
        self._fenced[replica.shard] = (led.term, times + 1 if term == led.term else 1)
        return self._fenced[replica.shard][1]

    async def _use_archive(self, replica: Replica) -> None:
        """Record in the shard's Raft log that the connected Postgres database is now its archive.
        Raises `ArchiveError` if switching would lose messages that only the previous archive
        has."""
        # First, because nothing is copied before the record, and nothing is repeated after it.
        if self._repeat_erasures is not None and replica.shard != SYSTEM_SHARD:
            await self._repeat_erasures(replica, self._archive)
        try:
            accepted(await replica.propose(UseArchive(self._now_ms(), self.archive_id)))
        except Unprocessable as error:
            raise ArchiveError(
                "other_archive", f"shard {replica.shard}: {error.message}"
            ) from error

    async def _copy(self, replica: Replica, led: LedShard) -> TurnResult:
        # abs(): the clock may have been set back.
        is_due = abs(self._now_ms() - led.missed_ms) >= LOST_AGAIN_MS
        # Only one context with lost messages is tried at a time, because it may fail the whole
        # batch.
        asked = next(iter(led.lost), None) if is_due else None
        waiting = [
            context_id
            for context_id in led.backlog
            if context_id not in led.lost or context_id == asked
        ]
        batch = await next_batch(replica, waiting, self._limits, led.again, led.forget)
        if not batch.positions:
            return TurnResult()
        files = [one for one in batch.files if led.files.get(one.key) != one.changes]
        if not await self._add_files(replica, led, files):
            return TurnResult(has_written=True, has_more=True)
        try:
            await self._archive.write(replica.shard, led.term, batch.messages, batch.contexts)
        except MessagesMissing as error:
            if not error.held.keys() <= led.lost.keys():
                led.suspect(self.server)  # Quiet contexts may have lost rows too.
            self._note_missing(replica, led, error, batch.contexts)
            return TurnResult(has_written=True, has_more=True)
        await self._keep_files(replica, led, files)
        # Only after the commit, because messages that are recorded as archived can be trimmed (H6).
        accepted(await replica.propose(NoteArchived(self._now_ms(), tuple(batch.positions))))
        self._note_copied(replica, led, batch)
        return TurnResult(has_written=True, has_more=batch.is_full(self._limits))

    def _note_copied(self, replica: Replica, led: LedShard, batch: Batch) -> None:
        """Update the metrics and the queue of unarchived contexts after a batch was copied to
        Postgres."""
        self.counters.batches += 1
        self.counters.messages += len(batch.messages)
        self.counters.bytes += batch.bytes
        self.counters.trimmed += batch.trimmed
        for position in batch.positions:
            if position.context_id in led.lost:
                del led.lost[position.context_id]
                logger.info(
                    "the archive has the messages of %s again",
                    position.context_id,
                    extra={"event": "archive_messages_found"},
                )
            context = replica.context(position.context_id)
            led.backlog.copied(
                replica, context, position.context_id, batch.sizes[position.context_id]
            )
            if position.context_id in led.again:
                self._advance_recopy(replica, led, context, position)

    def _note_missing(
        self,
        replica: Replica,
        led: LedShard,
        error: MessagesMissing,
        contexts: Sequence[ArchivedContext | Archived],
    ) -> None:
        """Handle messages that the archive has lost. If the nodes still have them, they are copied
        again. Otherwise archiving stops for that context until an administrator restores its rows
        in Postgres."""
        self._health.count(error.cause)
        if not error.held.keys() <= led.lost.keys():
            logger.error("%s", error, extra={"event": "archive_messages_missing"})
        led.files.clear()  # The archive may have lost files too.
        keys = {row.context_id: ContextKey(row.context_id, row.incarnation) for row in contexts}
        for context_id, held in error.held.items():
            led.again.pop(context_id, None)
            context = replica.find(keys[context_id])
            if context is None:
                continue  # purged in the meantime: nothing is missing
            if held >= context.meta.archive.trimmed_seq:
                led.again[context_id] = held
                led.lost.pop(context_id, None)
                continue
            if context_id not in led.lost:
                logger.error(
                    "the archive lost trimmed messages of %s after seq %d; restore its rows from a"
                    " backup",
                    context_id,
                    held,
                    extra={"event": "archive_messages_lost"},
                )
            # Moving the context to the end lets the other lost contexts be checked first.
            led.lost.pop(context_id, None)
            led.lost[context_id] = None
            led.missed_ms = self._now_ms()

    def _advance_recopy(
        self, replica: Replica, led: LedShard, context: Context | None, position: Archived
    ) -> None:
        if context is None or position.seq >= archived_upto(
            context.meta, replica.machine.archive_epoch
        ):
            del led.again[position.context_id]
        else:
            led.again[position.context_id] = position.seq
            led.backlog.add(position.context_id, ())

    async def _erase(self, replica: Replica, led: LedShard) -> bool:
        """Remove from Postgres the contexts that were permanently deleted on the nodes. Returns
        whether there were any."""
        purged = list(replica.machine.erasures)[: self._limits.messages]
        if purged:
            await self._archive.erase(replica.shard, led.term, purged)
            accepted(await replica.propose(NoteArchived(self._now_ms(), erased=tuple(purged))))
            self.counters.erased += len(purged)
        return bool(purged)

    async def _copy_erasures(self, replica: Replica, led: LedShard) -> TurnResult:
        """Copy the shard's new audit events about erased data to Postgres. A later restore uses
        them to keep that data from coming back."""
        # The queries below see only records that have reached the shard's database.
        if replica.machine.changes.audit:
            await replica.flusher.stored()
        if replica.store.query(NEWEST)[0][0] == (led.last_erasure or 0):
            return TurnResult()
        if led.last_erasure is None:
            last = await self._archive.last_erasure(replica.shard)
            if not last:  # A copy may have purged contexts before it was given the archive.
                subjects = [subject for subject, _ in await _purges(replica)]
                await self._archive.purge_inherited(replica.shard, led.term, subjects)
            led.last_erasure = last
        query = oldest_first(led.last_erasure + 1, self._limits.messages)
        if events := read_events(replica.store.query(*query)):
            await self._archive.write_erasures(replica.shard, led.term, events)
            led.last_erasure = events[-1].number
            for _, event in events:  # Postgres may have lost what was used since, too.
                if event.action == ERASE_USAGE:
                    # A repeated erasure has left what was used after the original one.
                    since_ms = 0 if event.actor.cause == "restore" else event.at_ms
                    replica.store.changed_usage.widen(since_ms // QUARTER_MS)
        return TurnResult(bool(events), len(events) == self._limits.messages)

    async def _copy_ledger(self, replica: Replica, led: LedShard) -> TurnResult:
        """Copy the daily totals of token usage that have changed, the newest day first."""
        if replica.machine.changes.charges:  # The totals are summed in the shard's database.
            await replica.flusher.stored()
        store = replica.store
        if led.ledger_days is None:  # A new leader does not know what its predecessor copied.
            led.ledger_days = {day for (day,) in store.query(ledger.DAYS)}
        led.ledger_days |= store.take_charged_days()
        days, rows = sorted(led.ledger_days), list[Any]()
        while days and len(rows) < self._limits.messages:
            rows += store.query(ledger.ROWS_OF_DAY, (days.pop(),))
        if rows:
            await self._archive.write_ledger(replica.shard, led.term, rows)
        led.ledger_days = set(days)
        return TurnResult(has_written=bool(rows), has_more=bool(days))

    async def _copy_usage(self, replica: Replica, led: LedShard) -> TurnResult:
        """Copy the sums of accounts that have changed, the oldest first."""
        if replica.machine.changes.usage:
            await replica.flusher.stored()
        query, changed = replica.store.query, replica.store.changed_usage
        if not (led.knows_usage or account_usage.is_empty(query)):
            # The previous leader may have missed a correction of the last hours.
            changed.widen(max(0, await self._archive.newest_usage(replica.shard) - DAY_QUARTERS))
        led.knows_usage = True
        if changed.first is not None:
            first, changed.first = changed.first, None
            rows = account_usage.quarters_from(query, first, self._limits.messages)
            whole = range(first, rows[-1].quarter + 1 if rows else END_OF_TIME)
        elif changed.keys:
            keys, changed.keys, whole = changed.keys, set(), None
            first, rows = min(key[5] for key in keys), account_usage.rows_with(query, keys)
        else:
            return TurnResult()
        try:
            await self._archive.write_usage(replica.shard, led.term, rows, whole)
        except BaseException:
            changed.widen(first)
            raise
        if whole is not None and rows:
            changed.widen(whole.stop)
        return TurnResult(has_written=True, has_more=whole is not None)

    async def _copy_policies(self, system: Replica, led: LedShard) -> TurnResult:
        """Copy all of the cluster's named policies to Postgres, unless none has changed."""
        rows = [
            (name, one.record.generation, _encode(one.record))
            for name, one in sorted(system.machine.policies.items())
        ]
        current = (led.term, self.archive_id, rows)
        server = led.uncompared
        if self._policies == current and not server:
            return TurnResult()
        await self._archive.write_policies(SYSTEM_SHARD, led.term, rows)
        self._policies = current
        await self._note_complete(system, led, server, 0)
        return TurnResult(has_written=True)

    async def _add_files(self, replica: Replica, led: LedShard, files: list[ContextFiles]) -> bool:
        """Copy attachments to Postgres, which must happen before their messages are copied.

        Returns True when done, or False if the caller should try again before writing the messages.
        Raises `Unavailable` if the object storage that holds the files is down.
        """
        left = TURN_BYTES
        for key, _, sizes in files:
            for digest in await self._archive.add_files(replica.shard, led.term, key, sizes):
                if left <= 0:
                    return False
                if await self._copy_file(replica, led, digest, sizes[digest]):
                    left -= sizes[digest]
                    continue
                context = replica.context(key[0])
                # If the file was erased meanwhile, the batch is out of date and must be built
                # again.
                if context is None or digest not in context.files:
                    return False
                logger.error(
                    "the content of the file %s is corrupt or missing",
                    digest.hex(),
                    extra={"event": "archive_file_missing", "context_id": key[0]},
                )
        return True

    async def _keep_files(self, replica: Replica, led: LedShard, files: list[ContextFiles]) -> None:
        """Delete the archived copies of attachments that no longer exist in the cluster. `files`
        lists the attachments that each context still has."""
        if len(led.files) >= REMEMBERED_MAX:
            led.files.clear()
        for key, changes, sizes in files:
            await self._archive.keep_files(replica.shard, led.term, key, list(sizes))
            led.files[key] = changes

    async def _copy_file(self, replica: Replica, led: LedShard, digest: bytes, size: int) -> bool:
        """Copy one file's content to the archive. Returns False if it is missing or corrupt, so
        that one bad file does not block the shard."""
        for start in range(0, size, PIECE_BYTES):
            span = Span(digest, size, start, min(size, start + PIECE_BYTES))
            try:
                data = await read_content(replica, self._bucket, span)
            except ApiError as error:
                if not is_corrupt_file(error):
                    raise
                return False
            if data is None:
                return False
            chunks = split_chunks(digest, start, data)
            await self._archive.put_chunks(replica.shard, led.term, chunks)
        return True


async def _purges(replica: Replica) -> list[tuple[str, int]]:
    """Return the purges that a shard's audit trail still has, as (hash of the id, incarnation)."""
    purges: list[tuple[str, int]] = []
    first = 1
    while events := read_events(replica.store.query(*oldest_first(first, EVENTS_AT_ONCE))):
        purges += [(one.subject, one.incarnation) for _, one in events if one.action == PURGE]
        first = events[-1].number + 1
        await asyncio.sleep(0)
    return purges
