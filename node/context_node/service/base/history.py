"""Reads a context's history from three sources: memory for the newest messages, the state
database for older ones, the archive for trimmed ones.

Trimmed messages are always read from the archive, also if the window still holds them, so the
boundary is a single seq. A read that needs no trimmed message never waits for the archive.
"""

from collections.abc import Iterable, Iterator, Sequence
from typing import Protocol

import msgspec

from context_node.admission.scheduler import next_slice
from context_node.contexts.api.errors import ArchiveUnavailable, Unavailable
from context_node.contexts.shard.commands import StoredMessage
from context_node.contexts.shard.context import BodyRow, Context
from context_node.contexts.shard.erasures import all_redacted
from context_node.contexts.window.ranges import Range
from context_node.replication.replica import Replica

ROWS_PER_READ = 100
"""Maximum number of messages in one read from a database. The largest messages make this 100 MiB; a
whole page of 1,000 would be ten times as much."""

NO_ARCHIVE = (
    "Messages {first} to {last} of this context are in the archive, but this node has no archive;"
    " start it with the archive's settings. Newer messages, the window and writes need no archive."
)


class Cold(Protocol):
    """Reads trimmed messages from the archive."""

    async def read(
        self, context_id: str, incarnation: int, first: int, last: int, *, descending: bool = False
    ) -> list[StoredMessage]:
        """Messages [first, last], beginning with `last` if `descending`. Returns at least one, and
        not all if they are large. Raises `ArchiveUnavailable`."""
        ...

    def forget(self, context_id: str) -> None:
        """Drop cached messages of a purged context."""
        ...

    async def close(self) -> None:
        """Close the connections to the archive."""
        ...


class HistoryReader:
    """Reads the histories of the contexts on one node. `cold` is None without an archive."""

    def __init__(self, cold: Cold | None = None) -> None:
        self.cold = cold

    async def read(
        self,
        replica: Replica,
        context: Context,
        first: int,
        last: int,
        *,
        bytes_max: int,
        descending: bool = False,
    ) -> list[BodyRow]:
        """Messages [first, last] as (seq, body), beginning with `last` if `descending`. Stops once
        they have `bytes_max` bytes; returns at least one. If the context is purged during the read,
        returns only the messages read before; `replica.context` shows that it is gone."""
        rows: list[BodyRow] = []
        size = 0
        present: Context | None = context
        while (
            first <= last
            and size < bytes_max
            and present is not None
            and present.ordinal == context.ordinal
        ):
            cold_seq = present.cold_seq
            if (last if descending else first) <= cold_seq:
                low, high = (
                    (max(first, last - ROWS_PER_READ + 1), last)
                    if descending
                    else (first, min(cold_seq, last, first + ROWS_PER_READ - 1))
                )
                cold = await self.cold_messages(replica, present, low, high, descending=descending)
                piece: Iterator[BodyRow] = ((one.seq, one.body) for one in cold)
                present = replica.context(context.id)
            elif descending:
                piece = hot_history(
                    replica, present, max(first, cold_seq + 1), last, descending=True
                )
            else:
                piece = hot_history(replica, present, first, last)
            known = len(rows)
            for seq, body in piece:
                rows.append((seq, body))
                size += len(body)
                if size >= bytes_max:
                    break
            if len(rows) == known:
                break
            first, last = (first, rows[-1][0] - 1) if descending else (rows[-1][0] + 1, last)
        return rows

    async def stored_messages(
        self, replica: Replica, context: Context, first: int, last: int
    ) -> list[StoredMessage]:
        """Messages [first, last] with their `Info`; none if the context is purged during the read.
        The caller awaits `Replica.stored` first."""
        found: list[StoredMessage] = []
        while first <= last:
            present = replica.context(context.id)
            if present is None or present.ordinal != context.ordinal:
                return []
            cold_seq = min(present.meta.archive.trimmed_seq, last)
            if first > cold_seq:
                high = min(last, first + ROWS_PER_READ - 1)
                rows = replica.store.messages(context.ordinal, [(first, high)])
                found += [StoredMessage(*row) for row in rows]
                first = high + 1
                if first <= last:
                    await next_slice()
                continue
            high = min(cold_seq, first + ROWS_PER_READ - 1)
            cold = await self.cold_messages(replica, present, first, high)
            if not cold:
                return []
            found += cold
            first = cold[-1].seq + 1
        return found

    async def read_ranges(
        self,
        replica: Replica,
        context: Context,
        ranges: Sequence[Range],
        *,
        bytes_max: int,
        descending: bool = False,
    ) -> list[BodyRow]:
        """As `read`, for ascending ranges."""
        rows: list[BodyRow] = []
        for first, last in reversed(ranges) if descending else ranges:
            found = await self.read(
                replica, context, first, last, bytes_max=bytes_max, descending=descending
            )
            rows += found
            bytes_max -= sum([len(body) for _, body in found])
            if len(found) <= last - first or bytes_max <= 0 or not _is_there(replica, context):
                break
        return rows

    async def stored_ranges(
        self, replica: Replica, context: Context, ranges: Iterable[Range]
    ) -> list[StoredMessage]:
        """As `stored_messages`, for ranges. Some are missing if the context is purged."""
        rows: list[StoredMessage] = []
        for first, last in ranges:
            rows += await self.stored_messages(replica, context, first, last)
        return rows

    async def cold_messages(
        self, replica: Replica, context: Context, first: int, last: int, *, descending: bool = False
    ) -> list[StoredMessage]:
        """`Cold.read`; none if the context is purged during the read."""
        if self.cold is None:
            raise ArchiveUnavailable(
                NO_ARCHIVE.format(first=first, last=last), first_seq=first, last_seq=last
            )
        try:
            found = await self.cold.read(
                context.id, context.meta.incarnation, first, last, descending=descending
            )
        except ArchiveUnavailable:
            if replica.failure is None and not _is_there(replica, context):
                return []
            raise
        if replica.failure is not None:
            # The replica was closed during the read, so the rest of the history cannot be read.
            raise Unavailable(replica.failure, retry_after_s=1)
        # The context may have been purged during the read, and a new one may have its id.
        present = replica.context(context.id)
        if present is None or present.ordinal != context.ordinal:
            return []
        # The archive may not know of an erasure yet.
        return all_redacted(found, present.meta.history.erasures)


class _Revised(msgspec.Struct, frozen=True, gc=False):
    revision: int = 0


_revised = msgspec.json.Decoder(_Revised)


def has_grown(body: bytes) -> bool:
    """Whether a message was ever replaced."""
    return _revised.decode(body).revision > 0


def _is_there(replica: Replica, context: Context) -> bool:
    """Whether the context still exists; a new context with the same id does not count."""
    present = replica.context(context.id)
    return present is not None and present.ordinal == context.ordinal


def hot_rows(replica: Replica, context: Context, first: int, last: int) -> Iterator[StoredMessage]:
    """Messages [first, last] with their `Info`. None may be trimmed."""
    tail_from = context.tail_from
    stored_last = min(last, tail_from - 1)
    while first <= stored_last:
        high = min(first + ROWS_PER_READ - 1, stored_last)
        for row in replica.store.messages(context.ordinal, [(first, high)]):
            yield StoredMessage(*row)
        first = high + 1
    for seq in range(first, last + 1):
        _, body, info = context.tail[seq - tail_from]
        yield StoredMessage(seq, body, info)


def hot_history(
    replica: Replica, context: Context, first: int, last: int, *, descending: bool = False
) -> Iterator[BodyRow]:
    """Messages [first, last] as (seq, body): stored ones from the database, the newest from memory.
    None may be trimmed."""
    if first > last:
        return
    tail_from = context.tail_from
    fresh = [
        (seq, context.tail[seq - tail_from][1]) for seq in range(max(first, tail_from), last + 1)
    ]
    stored_last = min(last, tail_from - 1)
    if descending:
        yield from reversed(fresh)
    while first <= stored_last:
        count = min(ROWS_PER_READ, stored_last - first + 1)
        low = stored_last - count + 1 if descending else first
        yield from replica.store.page(context.ordinal, low, low + count - 1, count, descending)
        if descending:
            stored_last = low - 1
        else:
            first = low + count
    if not descending:
        yield from fresh
