"""Tracks which of a shard's messages still have to be copied to Postgres, and groups them into
transactions.

Each context's messages are copied in order, without gaps. A message is recorded as archived, or
deleted from the nodes, only after Postgres has committed it (H6). The backlog is tracked only in
memory, so a new leader scans the shard to find it.
"""

import asyncio
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from typing import NamedTuple

import msgspec

from context_node.cluster.replication.command_needs import id_rows
from context_node.cluster.replication.local_history import hot_history, hot_rows, patched_rows
from context_node.cluster.replication.replica import Replica
from context_node.jobs.archive.rows import (
    ArchivedContext,
    ArchivedMessage,
    column_values,
    context_row,
    message_row,
)
from context_node.state.api.patched_metadata import row_bytes
from context_node.state.shard.commands import Archived
from context_node.state.shard.context import (
    BodyRow,
    Context,
    ContextMeta,
    CopiedMessage,
    archived_upto,
    read_meta,
)
from context_node.storage.databases.rows import ContextRow

TRIMMED_AT_ONCE = 2_000
"""Maximum number of archived messages to delete from the nodes' disks in one step. A deletion
blocks other requests, so it must stay short even when millions of messages are due."""

SAMPLED = 4
"""Number of a context's unarchived messages that are read to estimate their total size."""

NOTHING = (0, 0, 0)


class Backlog:
    """A queue of the ids of a shard's contexts that are waiting to be archived to Postgres.

    The attributes `messages` and `bytes` give the number and total size of the waiting messages.
    The callback `is_behind` decides whether a context belongs in the queue. Besides new messages,
    the reason can be changed settings, or archived messages that are due for deletion from the
    nodes.
    """

    def __init__(
        self, now_ms: Callable[[], int], is_behind: Callable[[ContextMeta, int], bool]
    ) -> None:
        self.messages = self.bytes = 0
        self._now_ms = now_ms
        self._is_behind = is_behind
        self._waiting: dict[str, tuple[int, int, int]] = {}
        """For each context id: the arrival time of its oldest unarchived message (Unix ms), the
        number of such messages, and their size in bytes."""
        self._sealing: dict[str, int] = {}
        """When to try again to archive each context whose answer is still streaming. Maps the
        context's id to the time at which the answer times out, in Unix milliseconds."""

    def __iter__(self) -> Iterator[str]:
        for context_id in [
            name for name, at_ms in self._sealing.items() if at_ms <= self._now_ms()
        ]:
            del self._sealing[context_id]
            self.add(context_id, ())
        return iter(self._waiting)

    def add(self, context_id: str, bodies: Sequence[bytes], grown: bool = False) -> None:
        """Queue a changed context for archiving. `bodies` are its new messages as JSON, if any.

        Pass `grown=True` if `bodies[0]` is an update to a streaming answer rather than a new
        message. This avoids counting that answer twice in the queue's size.
        """
        since, messages, size = self._waiting.get(context_id, NOTHING)
        if grown and messages:
            bodies = bodies[1:]
        if not messages:
            since = self._now_ms()
        count, more = len(bodies), sum(map(len, bodies))
        self._waiting[context_id] = since, messages + count, size + more
        self.messages += count
        self.bytes += more

    def drop(self, context_id: str) -> None:
        """Remove a context from the queue for archiving. Its messages no longer count towards the
        backlog."""
        _, messages, size = self._waiting.pop(context_id, (0, 0, 0))
        self.messages -= messages
        self.bytes -= size

    @property
    def oldest_ms(self) -> int | None:
        """The arrival time (Unix ms) of the oldest message that is not archived yet, or None. Takes
        time linear in the number of queued contexts."""
        return min(
            (since for since, messages, _ in self._waiting.values() if messages), default=None
        )

    def copied(self, replica: Replica, context: Context | None, context_id: str, size: int) -> None:
        """Record that `size` bytes of a context's messages have been archived in Postgres. If more
        remain, the context goes to the back of the archiving queue, so that a long chat does not
        delay others."""
        _, _, before = self._waiting.get(context_id, (0, 0, 0))
        self.drop(context_id)
        if context is not None and (at_ms := context.meta.seals_at_ms) is not None:
            self._sealing[context_id] = at_ms
        if context is None or not self._is_behind(context.meta, replica.machine.archive_epoch):
            return
        archived = archived_upto(context.meta, replica.machine.archive_epoch)
        count = context.meta.sealed_seq - archived
        first = list(hot_history(replica, context, archived + 1, archived + min(1, count)))
        self._put(
            context_id,
            context.meta,
            first,
            count,
            max(before - size, sum(len(body) for _, body in first)),
        )

    def add_found(self, replica: Replica, stored: Context | ContextRow) -> None:
        """Queue a stored context if it needs archiving. A new leader calls this for every context
        of its shard to rebuild the queue."""
        meta = stored.meta if isinstance(stored, Context) else read_meta(stored.record)
        if meta.seals_at_ms is not None:
            self._sealing[stored.id] = meta.seals_at_ms
        if not self._is_behind(meta, replica.machine.archive_epoch):
            return
        archived = archived_upto(meta, replica.machine.archive_epoch)
        count, last = meta.sealed_seq - archived, min(meta.sealed_seq, archived + SAMPLED)
        if isinstance(stored, Context):
            first = list(hot_history(replica, stored, archived + 1, last))
        else:
            first = replica.store.page(stored.ordinal, archived + 1, meta.sealed_seq, SAMPLED)
        size = sum(len(body) for _, body in first) * count // max(1, len(first))
        self.drop(stored.id)
        self._put(stored.id, meta, first, count, size)

    def _put(
        self, context_id: str, meta: ContextMeta, first: list[BodyRow], count: int, size: int
    ) -> None:
        # Imported messages keep their old times, which must not count as lag.
        since = max(_inserted_ms(first[0][1]), meta.created_at_ms) if first else self._now_ms()
        self._waiting[context_id] = since, count, size
        self.messages += count
        self.bytes += size


@dataclass(frozen=True, slots=True)
class BatchLimits:
    """The limits on how much is copied to Postgres in one transaction. A larger context is split
    over several transactions."""

    messages: int = 1_000
    """Maximum number of messages, and also of contexts, written to Postgres in one transaction."""
    bytes: int = 8 << 20
    """The size in bytes at which no more messages are added to a Postgres transaction. Encoding
    them blocks the event loop (about 2 µs per message), so transactions must stay small."""
    tail_keep: int | None = None
    """How many of each context's newest messages stay on the nodes' disks after being archived.
    None keeps all."""

    def is_behind(self, meta: ContextMeta, archive_epoch: int) -> bool:
        """Return whether a context has changes to archive, or archived messages to delete from the
        nodes."""
        return (
            meta.archive.epoch != archive_epoch
            or meta.archive.seq < meta.sealed_seq
            or meta.archive.revision < meta.revision
            or self.trim_to(meta, meta.archive.seq) > meta.archive.trimmed_seq
        )

    def trim_to(self, meta: ContextMeta, archived_seq: int) -> int:
        """Return the seq up to which a context's messages may be deleted from the nodes' disks.
        `archived_seq` is the last seq that has been copied to Postgres."""
        keep = self.tail_keep
        return (
            meta.archive.trimmed_seq
            if keep is None
            else max(meta.archive.trimmed_seq, min(archived_seq, meta.last_seq - keep))
        )


class ContextFiles(NamedTuple):
    """The files attached to a context's messages, as listed for copying to the archive."""

    key: tuple[str, int]
    """The context's id and its incarnation, a number that distinguishes it from deleted contexts
    with the same id."""
    changes: int
    """How many times the context's attachments have changed. If the count is the same as when they
    were last archived, they need not be copied again."""
    sizes: dict[bytes, int]
    """The size of each file in bytes, by its digest."""


@dataclass(slots=True)
class Batch:
    """The rows to write to Postgres in one transaction. `positions` says how far each context will
    be archived once that transaction commits."""

    messages: list[ArchivedMessage] = field(default_factory=list)
    contexts: list[ArchivedContext] = field(default_factory=list)
    files: list[ContextFiles] = field(default_factory=list)
    """The file attachments of each context in this batch. Contexts that never had an attachment are
    left out."""
    positions: list[Archived] = field(default_factory=list)
    sizes: dict[str, int] = field(default_factory=dict)
    """The size in bytes of the batch's messages, by context id."""
    bytes: int = 0
    trimmed: int = 0
    """Number of old messages that the nodes will delete from their own disks once this batch is in
    the archive."""

    def is_full(self, limits: BatchLimits) -> bool:
        """Return whether the batch has reached one of its size limits."""
        return (
            len(self.messages) >= limits.messages
            or len(self.contexts) >= limits.messages
            or self.bytes >= limits.bytes
            or self.trimmed >= TRIMMED_AT_ONCE
        )

    def add(
        self, replica: Replica, context: Context, limits: BatchLimits, again: int | None
    ) -> None:
        """Add a context's next unarchived messages to the batch.

        `again` is normally None. If Postgres has lost messages, pass the last seq that it still
        has, and copying restarts from there.
        """
        meta, epoch = context.meta, replica.machine.archive_epoch
        held = archived_upto(meta, epoch) if again is None else again
        # Revision 0 sends everything again, because a new or damaged archive may lack any of it.
        revision = meta.archive.revision if again is None and meta.archive.epoch == epoch else 0
        last = min(meta.sealed_seq, held + limits.messages - len(self.messages))
        copied = self._take(replica, context, held, last, limits.bytes)
        trim_to = min(
            limits.trim_to(meta, copied), meta.archive.trimmed_seq + TRIMMED_AT_ONCE - self.trimmed
        )
        self.trimmed += trim_to - meta.archive.trimmed_seq
        patched = []
        if meta.rows.patched_revision > revision:
            patched = list(patched_rows(replica, context, after_revision=revision).values())
        row = context_row(context, copied, held, _unsealed(replica, context), revision, patched)
        self.contexts.append(row)
        self.bytes += len(row.preamble or b"") + sum(row_bytes(one.members) for one in patched)
        if meta.rows.file_changes:
            self.files.append(_context_files(context))
        self.positions.append(
            Archived(context.id, meta.incarnation, copied, meta.revision, trim_to)
        )

    def _take(
        self, replica: Replica, context: Context, held: int, last: int, bytes_max: int
    ) -> int:
        """Add a context's messages from seq `held + 1` through `last` to the batch, stopping early
        if the batch reaches `bytes_max`. Returns the seq of the last message added."""
        meta = context.meta
        copied, before = held, self.bytes
        taken = []
        for one in hot_rows(replica, context, held + 1, last):
            taken.append((one, column_values(one.body)))
            copied = one.seq
            self.bytes += len(one.body)
            if self.bytes >= bytes_max:
                break
        self.sizes[context.id] = self.bytes - before
        remembered = id_rows(
            context, [columns.id for _, columns in taken if columns.id is not None], replica.store
        )
        self.messages += [
            message_row(
                context_id=context.id,
                incarnation=meta.incarnation,
                seq=one.seq,
                raw=one.body,
                info=one.info,
                columns=columns,
                id_row=remembered.get(columns.id) if columns.id is not None else None,
            )
            for one, columns in taken
        ]
        return copied


async def next_batch(
    replica: Replica,
    waiting: Iterable[str],
    limits: BatchLimits,
    again: Mapping[str, int],
    on_idle: Callable[[str], None],
) -> Batch:
    """Collect the next batch of a shard's messages to write to Postgres.

    Args:
        replica: The shard's replica on this node.
        waiting: The ids of the contexts to take messages from, in order.
        limits: The maximum size of the batch.
        again: The contexts to resend because Postgres has lost messages. Maps each id
            to the seq after which to resume.
        on_idle: Called with the id of each context that has nothing to archive.
    """
    batch = Batch()
    for context_id in waiting:
        if batch.is_full(limits):
            break
        # Read for each context, because other tasks may have changed them.
        context = replica.context(context_id)
        epoch = replica.machine.archive_epoch
        if context is None or not (
            context_id in again or limits.is_behind(context.meta, epoch) or context.meta.seals_at_ms
        ):
            on_idle(context_id)
        else:
            batch.add(replica, context, limits, again.get(context_id))
            # Yield only between contexts, so that each is read in a consistent state.
            await asyncio.sleep(0)
    return batch


class _Inserted(msgspec.Struct, frozen=True, gc=False):
    inserted_at: datetime


_inserted = msgspec.json.Decoder(_Inserted)


def _unsealed(replica: Replica, context: Context) -> list[CopiedMessage]:
    rows = list(hot_rows(replica, context, context.meta.sealed_seq + 1, context.meta.last_seq))
    names = [column_values(row.body).id or "" for row in rows]
    ids = id_rows(context, names, replica.store) if rows else {}
    return [
        CopiedMessage(row.body, row.info, ids.get(at)) for row, at in zip(rows, names, strict=True)
    ]


def _context_files(context: Context) -> ContextFiles:
    sizes = {digest: file.size_bytes for digest, file in context.files.items()}
    return ContextFiles(
        (context.id, context.meta.incarnation), context.meta.rows.file_changes, sizes
    )


def _inserted_ms(body: bytes) -> int:
    return round(_inserted.decode(body).inserted_at.timestamp() * 1000)
