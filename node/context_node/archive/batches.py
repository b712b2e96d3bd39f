"""Batches for the archive: the next messages of a shard's contexts, and the archive positions to
record once Postgres has committed them.

A context's messages are in order of seq and begin right after those that the archive has. Positions
cover, and trim, only messages of this batch or of earlier ones (H6).
"""

import asyncio
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field

from context_node.archive.files import ContextFiles, context_files
from context_node.archive.rows import (
    ArchivedContext,
    ArchivedMessage,
    column_values,
    context_row,
    message_row,
)
from context_node.contexts.api.patched_metadata import row_bytes
from context_node.contexts.shard.commands import Archived
from context_node.contexts.shard.context import (
    Context,
    ContextMeta,
    OpenMessage,
    archived_upto,
)
from context_node.replication.command_needs import id_rows
from context_node.replication.replica import Replica
from context_node.service.base.history import hot_rows
from context_node.service.contexts.patched_metadata import patched_rows

TRIMMED_AT_ONCE = 2_000
"""Maximum number of messages that one batch trims. A lower `tail_keep` can affect millions, and
other requests wait while they are removed."""


@dataclass(frozen=True, slots=True)
class BatchLimits:
    """Limits of a batch. A context that is larger is copied in several batches."""

    messages: int = 1_000
    """Maximum number of messages, and of contexts."""
    bytes: int = 8 << 20
    """Size after which no message is added. A batch is encoded in one step, which blocks the event
    loop for about 2 µs a message."""
    tail_keep: int | None = None
    """Number of the newest messages of a context that stay on the nodes; None keeps all."""

    def is_behind(self, meta: ContextMeta, archive_epoch: int) -> bool:
        """Whether the archive lacks something of a context, or the context has messages to trim."""
        return (
            meta.archive.epoch != archive_epoch
            or meta.archive.seq < meta.sealed_seq
            or meta.archive.revision < meta.revision
            or self.trim_to(meta, meta.archive.seq) > meta.archive.trimmed_seq
        )

    def trim_to(self, meta: ContextMeta, archived_seq: int) -> int:
        """The last seq that may be trimmed once the archive has the messages up to
        `archived_seq`."""
        keep = self.tail_keep
        return (
            meta.archive.trimmed_seq
            if keep is None
            else max(meta.archive.trimmed_seq, min(archived_seq, meta.last_seq - keep))
        )


@dataclass(slots=True)
class Batch:
    """Rows for the archive, and the positions to record once they are committed."""

    messages: list[ArchivedMessage] = field(default_factory=list)
    contexts: list[ArchivedContext] = field(default_factory=list)
    files: list[ContextFiles] = field(default_factory=list)
    """Of those contexts that have ever had one."""
    positions: list[Archived] = field(default_factory=list)
    sizes: dict[str, int] = field(default_factory=dict)
    """Bytes of messages, by context."""
    bytes: int = 0
    trimmed: int = 0
    """Number of messages that the positions trim."""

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
        """Add the next messages of a context. `again`: the last seq that is done, if the context is
        copied a second time."""
        meta, epoch = context.meta, replica.machine.archive_epoch
        held = archived_upto(meta, epoch) if again is None else again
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
        row = context_row(context, copied, held, _open_message(replica, context), revision, patched)
        self.contexts.append(row)
        self.bytes += len(row.preamble or b"") + sum(row_bytes(one.members) for one in patched)
        if meta.rows.file_changes:
            self.files.append(context_files(context))
        self.positions.append(
            Archived(context.id, meta.incarnation, copied, meta.revision, trim_to)
        )

    def _take(
        self, replica: Replica, context: Context, held: int, last: int, bytes_max: int
    ) -> int:
        """Add messages after `held` up to `last`, fewer if they are large. Returns the last seq
        that was added."""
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
                context.id,
                meta.incarnation,
                one.seq,
                one.body,
                one.info,
                columns,
                remembered.get(columns.id) if columns.id is not None else None,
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
    """The next batch of a shard, from the contexts in `waiting`, in this order.

    `again`: contexts that are copied a second time, with the last seq that is done. `on_idle` is
    called for each context of which the archive has everything. Other tasks run between two
    contexts, never within one.
    """
    batch = Batch()
    for context_id in waiting:
        if batch.is_full(limits):
            break
        # Read for each context, because other tasks may have changed them.
        context = replica.context(context_id)
        epoch = replica.machine.archive_epoch
        if context is None or not (context_id in again or limits.is_behind(context.meta, epoch)):
            on_idle(context_id)
        else:
            batch.add(replica, context, limits, again.get(context_id))
            await asyncio.sleep(0)
    return batch


def _open_message(replica: Replica, context: Context) -> OpenMessage | None:
    if not (seq := context.meta.open_seq):
        return None
    (row,) = hot_rows(replica, context, seq, seq)
    name = column_values(row.body).id or ""
    return OpenMessage(row.body, row.info, id_rows(context, [name], replica.store)[name])
