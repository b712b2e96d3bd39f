"""Reads a context's messages from wherever they are: memory, the node's database or the archive.

Once old messages are in the Postgres archive, they may be removed from the nodes' disks. The code
calls such messages *trimmed* or *cold*. Only reads of these messages depend on the archive.

Edits to a message's metadata are stored separately from the message, and `with_patches` applies
them.
"""

from collections.abc import Iterable, Iterator, Sequence
from typing import Protocol

import msgspec

from context_node.admission.scheduler import next_slice
from context_node.cluster.replication.local_history import ROWS_PER_QUERY, hot_history, hot_rows
from context_node.cluster.replication.replica import Replica
from context_node.service.lookups import same_context
from context_node.state.api.errors import ArchiveUnavailable, Unavailable
from context_node.state.api.patched_metadata import NO_MEMBERS, overlaid
from context_node.state.apply.switches import all_pins
from context_node.state.shard.branches import Branch
from context_node.state.shard.commands import StoredMessage
from context_node.state.shard.context import BodyRow, Context
from context_node.state.shard.erasures import all_redacted
from context_node.state.shard.hiding import spans
from context_node.state.shard.shard_state import not_found
from context_windows import formats
from context_windows.messages.parts import encode_json
from context_windows.window.ranges import Range

ROWS_PER_READ = 100
"""The maximum number of messages to request from the archive at a time."""


HIDDEN = b',"hidden":true}'
"""Replaces the closing brace of a message's JSON in responses, to mark the message as hidden."""

PINNED, CLEARED = b',"pinned":true}', b',"cleared":true}'
"""The same for the marks that only an export has."""

NO_ARCHIVE = (
    "Messages {first} to {last} of this context are in the archive, but this node has no archive;"
    " start it with the archive's settings. Newer messages, the window and writes need no archive."
)


class Cold(Protocol):
    """Reads old messages that are stored only in the archive."""

    async def read(
        self, context_id: str, incarnation: int, first: int, last: int, *, descending: bool = False
    ) -> list[StoredMessage]:
        """Read the messages with seqs `first` to `last` inclusive from the archive, starting with
        `last` if `descending`. `incarnation` tells apart contexts that have reused an id.

        A large result is cut short, but has at least one message. Raises `ArchiveUnavailable` on
        failure.
        """
        ...

    def forget(self, context_id: str) -> None:
        """Drop a context's messages from the cache, after the context has been permanently
        erased."""
        ...

    async def close(self) -> None:
        """Close the connections to the archive."""
        ...


class HistoryReader:
    """Reads contexts' messages from this node's storage, or from the archive if they are only
    there. `cold` is the archive's reader, or None if there is no archive."""

    def __init__(self, cold: Cold | None = None) -> None:
        self.cold = cold

    async def read(
        self,
        replica: Replica,
        context: Context,
        ranges: Sequence[Range],
        *,
        bytes_max: int,
        descending: bool = False,
    ) -> list[BodyRow]:
        """Read the messages whose seqs are in `ranges`, and return them as `(seq, JSON)` pairs,
        newest first if `descending`. `ranges` must be in ascending order.

        Reading stops once the total size reaches `bytes_max`, so the last message may exceed that
        limit. It also stops, without an error, if the context is erased in the meantime.
        """
        rows: list[BodyRow] = []
        for first, last in reversed(ranges) if descending else ranges:
            while first <= last and (present := same_context(replica, context)) is not None:
                known = len(rows)
                for seq, body in await self._next_rows(replica, present, first, last, descending):
                    rows.append((seq, body))
                    bytes_max -= len(body)
                    if bytes_max <= 0:
                        return rows
                if len(rows) == known:
                    return rows
                first, last = (first, rows[-1][0] - 1) if descending else (rows[-1][0] + 1, last)
        return rows

    async def _next_rows(
        self, replica: Replica, context: Context, first: int, last: int, descending: bool
    ) -> Iterable[BodyRow]:
        """Read the next batch of messages in [first, last], from either the archive or the local
        replica."""
        if (last if descending else first) > context.cold_seq:
            first = max(first, context.cold_seq + 1)
            return hot_history(replica, context, first, last, descending=descending)
        if descending:
            first = max(first, last - ROWS_PER_READ + 1)
        else:
            last = min(context.cold_seq, last, first + ROWS_PER_READ - 1)
        cold = await self.cold_messages(replica, context, first, last, descending=descending)
        return [(message.seq, message.body) for message in cold]

    async def stored_messages(
        self, replica: Replica, context: Context, ranges: Iterable[Range]
    ) -> list[StoredMessage]:
        """Return the messages in these seq ranges, with their token counts and other stored
        details. Raises `ContextNotFound` if the context is purged during the read, and
        `Unavailable` if the replica has stopped."""
        found: list[StoredMessage] = []
        for first, last in ranges:
            while first <= last:
                if found:
                    await next_slice()
                if replica.failure is not None:
                    raise Unavailable(replica.failure, retry_after_s=1)
                if (present := same_context(replica, context)) is None:
                    raise not_found(context.id)
                cold_seq = present.meta.archive.trimmed_seq
                high = min(
                    last, first + (ROWS_PER_QUERY if first > cold_seq else ROWS_PER_READ) - 1
                )
                if first > cold_seq:
                    found += hot_rows(replica, present, first, min(high, present.meta.last_seq))
                    first = high + 1
                elif cold := await self.cold_messages(replica, present, first, min(high, cold_seq)):
                    found += cold
                    first = cold[-1].seq + 1
                else:
                    raise not_found(context.id)
        return found

    async def cold_messages(
        self, replica: Replica, context: Context, first: int, last: int, *, descending: bool = False
    ) -> list[StoredMessage]:
        """Read a batch of messages with seqs from `first` through `last` from the Postgres archive.

        Erased text is removed, even if Postgres still has it. Returns an empty list if the context
        is permanently deleted during the read.
        """
        if self.cold is None:
            raise ArchiveUnavailable(
                NO_ARCHIVE.format(first=first, last=last), first_seq=first, last_seq=last
            )
        try:
            found = await self.cold.read(
                context.id, context.meta.incarnation, first, last, descending=descending
            )
        except ArchiveUnavailable:
            if replica.failure is None and same_context(replica, context) is None:
                return []
            raise
        if replica.failure is not None:
            # The replica was closed during the read, so the rest of the history cannot be read.
            raise Unavailable(replica.failure, retry_after_s=1)
        # The context may have been purged during the read, and a new one may have its id.
        if (present := same_context(replica, context)) is None:
            return []
        # The archive may not know of an erasure yet.
        return all_redacted(found, present.meta.history.erasures)


def with_patches(replica: Replica, context: Context, rows: Iterable[BodyRow]) -> Iterable[BodyRow]:
    """Bring stored messages up to date for a response. Applies any metadata edits made since they
    were appended, and adds `"hidden": true` to those that are hidden from the model."""
    if context.meta.rows.patched_revision:
        rows = _with_patches(replica, context, rows)
    if (hidden := Branch(spans(context.meta.hidden()))).ranges:
        rows = ((seq, body[:-1] + HIDDEN if seq in hidden else body) for seq, body in rows)
    return rows


def with_export_marks(context: Context, rows: Iterable[BodyRow]) -> Iterator[BodyRow]:
    """Add what an import needs to rebuild the window: `"pinned": true`, and `"cleared": true` for
    the messages that are hidden only because the chat was cleared."""
    pins, cleared = all_pins(context), context.meta.only_cleared()
    for seq, body in rows:
        body = body[:-1] + PINNED if seq in pins else body
        yield seq, body[:-1] + CLEARED if seq in cleared else body


def without_marks(line: bytes) -> bytes:
    """Return an exported message without the marks that its context's record has given it."""
    for mark in CLEARED, PINNED, HIDDEN:  # The last one first.
        if line.endswith(mark):
            line = line.removesuffix(mark) + b"}"
    return line


def _with_patches(replica: Replica, context: Context, rows: Iterable[BodyRow]) -> Iterator[BodyRow]:
    store, pending = replica.store, replica.machine.changes.patched.get(context.ordinal, {})
    for seq, body in rows:
        # One by one: the messages of a branch may be far apart.
        row = pending.get(seq) or store.patched_rows(context.ordinal, seq, seq).get(seq)
        yield seq, body if row is None else patched_body(body, row.members)


def patched_body(body: bytes, members: bytes) -> bytes:
    """Apply metadata edits to a stored message's JSON, and return the new JSON. `members` is a JSON
    object of the edited fields."""
    if members == NO_MEMBERS:
        return body
    message = msgspec.json.decode(body)
    return encode_json(formats.with_metadata(message, overlaid(message["metadata"], members)))
