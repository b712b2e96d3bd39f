"""Tracks the messages of a shard that are not archived yet, and groups them into batches.

A batch has the next messages of several contexts, and the progress to record once Postgres has
committed them. Each context's messages are ordered by seq and begin right after the archived ones.
Only messages of this or an earlier batch are recorded as archived or *trimmed*, which means deleted
from the nodes (H6).

The backlog keeps running totals, so counting an append is cheap. A new leader rebuilds the backlog
from replicated state alone, so the age of the oldest message survives a change of leader. It
estimates each context's size from the first messages, because reading them all would cost as much
as copying them.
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
"""Maximum number of messages to delete from the nodes' disks at a time, once they are in the
archive. Other requests wait during a deletion, and millions of messages can become due when the
setting `tail_keep` is lowered."""

SAMPLED = 4
"""Number of a context's unarchived messages that are read to estimate their total size."""

NOTHING = (0, 0, 0)


class Backlog:
    """The queue of a shard's contexts that wait to be archived. Iterating yields their ids, and
    `messages` and `bytes` are the pending totals.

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
        """When each context's streaming answer times out (Unix ms), by context id. The context is
        queued again at that time, because only final messages are written to the archive's messages
        table."""

    def __iter__(self) -> Iterator[str]:
        for context_id in [
            name for name, at_ms in self._sealing.items() if at_ms <= self._now_ms()
        ]:
            del self._sealing[context_id]
            self.add(context_id, ())
        return iter(self._waiting)

    def add(self, context_id: str, bodies: Sequence[bytes], grown: bool = False) -> None:
        """Queue a changed context for archiving, and add its new messages (`bodies`, possibly none)
        to the totals. `grown` means that the first of them is not new, but a streaming answer that
        got more text."""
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
        """Remove a context from the queue, and subtract its messages from the totals."""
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
        """Subtract `size` newly archived bytes from a context's backlog. If more is pending, the
        context moves to the end of the queue, so that a long history does not delay others."""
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
        """Queue a context that a scan of the shard has found, if it needs archiving."""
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
    """Maximum number of messages in one write to the archive. It also limits the number of
    contexts."""
    bytes: int = 8 << 20
    """The size in bytes at which a batch for the archive is full. The limit keeps the encoding of a
    batch, about 2 µs per message, from blocking the event loop for long."""
    tail_keep: int | None = None
    """Number of the newest messages of a context that stay on the nodes; None keeps all."""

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
        """Return the last seq that the nodes may delete once the archive has all messages up to
        `archived_seq`."""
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
    """A counter of changes to the context's files, which shows whether to copy them again."""
    sizes: dict[bytes, int]
    """The size of each file in bytes, by its digest."""


@dataclass(slots=True)
class Batch:
    """The rows to write to Postgres in one transaction, and the progress to record afterwards."""

    messages: list[ArchivedMessage] = field(default_factory=list)
    contexts: list[ArchivedContext] = field(default_factory=list)
    files: list[ContextFiles] = field(default_factory=list)
    """The attached files to archive with this batch, for each of its contexts that has ever had a
    file."""
    positions: list[Archived] = field(default_factory=list)
    sizes: dict[str, int] = field(default_factory=dict)
    """The size in bytes of the batch's messages, by context id."""
    bytes: int = 0
    trimmed: int = 0
    """Number of old messages that the nodes will delete from their own disks once this batch is in
    the archive."""

    def is_full(self, limits: BatchLimits) -> bool:
        """Whether the batch takes no more messages."""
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

        `again` is normally None. If the archive has lost messages, it is the last seq still there,
        and copying restarts after that seq.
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
        """Add the messages with seqs in (`held`, `last`], until the batch reaches `bytes_max`.
        Returns the last seq that was added."""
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
    """Collect the next messages to write to the archive from the contexts in `waiting`, in that
    order, until the batch is full.

    If the archive has lost messages of a context, `again` has the seq after which to copy them
    again. `on_idle` is called with the id of each context that has nothing left to archive. Other
    tasks may run between two contexts, but never while one is read.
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
