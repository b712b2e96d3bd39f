"""Reads a context's messages from the local replica, as opposed to the Postgres archive. Most are
in the replica's database, but the newest may still be only in memory."""

from collections.abc import Iterator, Mapping

from context_node.cluster.replication.replica import Replica
from context_node.state.api.patched_metadata import PatchedRow
from context_node.state.shard.commands import StoredMessage
from context_node.state.shard.context import SEQ_MASK, BodyRow, Context

ROWS_PER_QUERY = 8
"""The maximum number of messages read by one database query. It is low because a message can be as
large as a MiB, and decompressing it blocks the event loop."""


SMALL_QUERY_BYTES = 64 << 10
"""A chat's history is read in growing batches, starting with one message, because messages can be
very large. The batch size grows whenever a batch has fewer bytes than this."""


def hot_rows(replica: Replica, context: Context, first: int, last: int) -> Iterator[StoredMessage]:
    """Yield a context's stored messages with seq in [first, last], from the database and from
    memory. The range must not include messages that are now only in the Postgres archive."""
    tail_from = context.tail_from
    stored_last = min(last, tail_from - 1)
    while first <= stored_last:
        high = min(first + ROWS_PER_QUERY - 1, stored_last)
        for row in replica.store.messages(context.ordinal, [(first, high)]):
            yield StoredMessage(*row)
        first = high + 1
    for seq in range(first, last + 1):
        _, body, info = context.tail[seq - tail_from]
        yield StoredMessage(seq, body, info)


def hot_history(
    replica: Replica, context: Context, first: int, last: int, *, descending: bool = False
) -> Iterator[BodyRow]:
    """Yield (seq, encoded message) for a context's messages from seq `first` to `last`, inclusive.
    This reads only the local replica, so the range must not include messages that are now only in
    the Postgres archive."""
    tail_from = context.tail_from
    fresh = [
        (seq, context.tail[seq - tail_from][1]) for seq in range(max(first, tail_from), last + 1)
    ]
    stored_last = min(last, tail_from - 1)
    if descending:
        yield from reversed(fresh)
    count = 1  # A reader of large messages often takes only one.
    while first <= stored_last:
        rows = replica.store.page(context.ordinal, first, stored_last, count, descending)
        yield from rows
        first, stored_last = (
            (first, stored_last - count) if descending else (first + count, stored_last)
        )
        if sum([len(body) for _, body in rows]) < SMALL_QUERY_BYTES:
            count = min(4 * count, ROWS_PER_QUERY)
    if not descending:
        yield from fresh


def patched_rows(
    replica: Replica,
    context: Context,
    first: int = 1,
    last: int = SEQ_MASK,
    after_revision: int = 0,
) -> Mapping[int, PatchedRow]:
    """Return the metadata edits made to the messages from seq `first` to `last`, keyed by seq.

    A message's metadata can be edited after it was stored, and each edit gets a rising revision
    number. Pass `after_revision` to get only the edits newer than that.
    """
    stored = replica.store.patched_rows(context.ordinal, first, last, after_revision)
    pending = replica.machine.changes.patched.get(context.ordinal, {})
    return stored | {
        seq: row
        for seq, row in pending.items()
        if first <= seq <= last and row.revision > after_revision
    }
