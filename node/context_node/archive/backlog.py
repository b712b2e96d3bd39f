"""The backlog of one shard: messages that are not archived yet, by context.

Counting appended messages costs a look-up and two additions; totals are kept, not summed. A new
leader finds the backlog from replicated state alone, so the age of the oldest message survives a
change of leader. It estimates the bytes of each context from the first messages, because reading
all of them would load the disk as much as copying them.
"""

import asyncio
from collections.abc import Callable, Iterator, Sequence
from datetime import datetime

import msgspec

from context_node.contexts.shard.context import (
    BodyRow,
    Context,
    ContextMeta,
    archived_upto,
    read_meta,
)
from context_node.replication.replica import Replica
from context_node.service.base.history import hot_history
from context_node.storage.state.rows import ContextRow

SCANNED_AT_ONCE = 200
"""Number of contexts that a new leader examines before other tasks run."""

SAMPLED = 4
"""Number of pending messages of a context that are read to estimate the size of all."""

NOTHING = (0, 0, 0)


class _Inserted(msgspec.Struct, frozen=True, gc=False):
    inserted_at: datetime


_inserted = msgspec.json.Decoder(_Inserted)


class Backlog:
    """Iterates over the ids of the contexts to copy, in the order of their turns. `messages` and
    `bytes` are totals.

    `is_behind(meta, archive_epoch)` decides whether a context is to be copied. It may be without a
    pending message: its configuration has changed, or it has messages to trim.
    """

    def __init__(
        self, now_ms: Callable[[], int], is_behind: Callable[[ContextMeta, int], bool]
    ) -> None:
        self.messages = self.bytes = 0
        self._now_ms = now_ms
        self._is_behind = is_behind
        self._waiting: dict[str, tuple[int, int, int]] = {}
        """By context: arrival of the oldest pending message (Unix ms), messages, bytes."""

    def __iter__(self) -> Iterator[str]:
        return iter(self._waiting)

    def add(self, context_id: str, bodies: Sequence[bytes], grown: bool = False) -> None:
        """Count messages that were just appended. Without any, something else of the context has
        changed. `grown`: the first one replaces a message, which may be counted already."""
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
        """Remove a context: nothing of it is pending."""
        _, messages, size = self._waiting.pop(context_id, (0, 0, 0))
        self.messages -= messages
        self.bytes -= size

    @property
    def oldest_ms(self) -> int | None:
        """Arrival of the oldest pending message (Unix milliseconds), or None. Looks at every
        context."""
        return min(
            (since for since, messages, _ in self._waiting.values() if messages), default=None
        )

    def copied(self, replica: Replica, context: Context | None, context_id: str, size: int) -> None:
        """Count `size` bytes of a context as archived, after its position was applied. If more is
        pending, the context goes to the end of the queue, so that a long history delays no other.
        """
        _, _, before = self._waiting.get(context_id, (0, 0, 0))
        self.drop(context_id)
        if context is None or not self._is_behind(context.meta, replica.machine.archive_epoch):
            return
        archived = archived_upto(context.meta, replica.machine.archive_epoch)
        count = context.meta.sealed_seq - archived
        first = list(hot_history(replica, context, archived + 1, archived + min(1, count)))
        self._put(context_id, first, count, max(before - size, sum(len(body) for _, body in first)))

    async def scan(self, replica: Replica) -> None:
        """Add all contexts of a shard that this node has just begun to lead. Other tasks run in
        between. Raises `StorageError`."""
        # Memory before disk: a context without a row is still in memory at its turn, and one that
        # was evicted by then has a row. Later changes are counted by `add`.
        contexts = replica.machine.contexts
        for index, context_id in enumerate(list(contexts), 1):
            if (context := contexts.get(context_id)) is not None:
                self._find(replica, context)
            if index % SCANNED_AT_ONCE == 0:
                await asyncio.sleep(0)
        after = ""
        while rows := replica.store.list_contexts(after=after, limit=SCANNED_AT_ONCE):
            for row in rows:
                if (context := contexts.get(row.id)) is not None:
                    self._find(replica, context)
                elif row.ordinal not in replica.machine.changes.purged:
                    self._find(replica, row)
            after = rows[-1].id
            await asyncio.sleep(0)

    def _find(self, replica: Replica, stored: Context | ContextRow) -> None:
        """Add a context, from memory or from the database, if it is to be copied."""
        meta = stored.meta if isinstance(stored, Context) else read_meta(stored.record)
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
        self._put(stored.id, first, count, size)

    def _put(self, context_id: str, first: list[BodyRow], count: int, size: int) -> None:
        since = _inserted_ms(first[0][1]) if first else self._now_ms()
        self._waiting[context_id] = since, count, size
        self.messages += count
        self.bytes += size


def _inserted_ms(body: bytes) -> int:
    return round(_inserted.decode(body).inserted_at.timestamp() * 1000)
