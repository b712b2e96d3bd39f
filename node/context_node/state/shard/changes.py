"""Defines how Raft commands read and write a shard's database.

Commands read rows through `Found` and `StoredRows`. Their writes are buffered in `Changes`, and
saved later together with the index of the last applied log entry. After a crash, the log is
replayed from that index, so no write is lost or repeated.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple, Protocol

from context_node.state.api.patched_metadata import PatchedRow
from context_node.state.api.results import CommandResult
from context_node.state.shard.accounts import RestoreUsage, UsageChange
from context_node.state.shard.audit import AuditEvent, RestoreEvents
from context_node.state.shard.branches import Branch
from context_node.state.shard.commands import PolicyRecord
from context_node.state.shard.context import (
    SEQ_BITS,
    SEQ_MASK,
    BodyInfoRow,
    Context,
    ContextMeta,
    IdRow,
    KeyRow,
    MessageRow,
)
from context_node.state.shard.file_state import FileChanges
from context_node.state.shard.ledger import Charge
from context_node.state.shard.loads import RowBatch
from context_windows.window.ranges import Range

PURGE_BYTES = 8 << 10
"""An estimate of the bytes that the database writes to permanently delete one context. It is used
to split a mass deletion into transactions small enough for a nearly full disk."""


CHARGE_BYTES: Final = 256
"""The approximate memory used by the record of one model call's token usage."""

REWRITES_MAX: Final = 1_000
"""The maximum number of past versions of a window that one Raft command may read.

Erasing a message also removes it from past windows. If a chat has more than this many, the erasure
takes several commands.
"""


class StoredRows(Protocol):
    """Lets a Raft command read from the shard's database while it is being applied.

    Pending writes must be flushed first, so that every replica reads the same rows. The methods
    identify a context by `ordinal`, its integer key in that database.
    """

    def messages(self, ordinal: int, ranges: Iterable[Range]) -> Sequence[BodyInfoRow]:
        """Read the messages in these inclusive seq ranges, for the context whose database key is
        `ordinal`. Messages that have been moved to the archive are left out."""
        ...

    def rewrites(self, ordinal: int, first: int, last: int) -> Sequence[tuple[int, bytes]]:
        """Read the saved copies of a context's past windows, from window version `first` through
        `last`. `ordinal` is the context's database key.

        Returns `(version, encoded window)` pairs in ascending order. If there are more than
        `REWRITES_MAX`, the earliest are left out.
        """
        ...

    def keys(self, ordinal: int) -> Sequence[tuple[bytes, CommandResult]]:
        """Return a context's stored (idempotency key, request result) pairs. `ordinal` is the
        context's internal number."""
        ...

    def patched(self, ordinal: int, seq: int) -> PatchedRow | None:
        """Read the edits that clients have made to the metadata of message `seq`, or return None if
        there are none. `ordinal` is the context's database key."""
        ...


@dataclass(frozen=True, slots=True)
class Found:
    """The database rows that a Raft command needs, fetched before it is applied. For example, the
    row of an append's idempotency key shows whether the append is a retry."""

    key: KeyRow | None = None
    ids: Mapping[str, IdRow] = field(default_factory=dict)
    patched: Mapping[int, PatchedRow] = field(default_factory=dict)
    """For a command that edits a message's metadata, the edits already stored for that message,
    keyed by seq."""
    rows: StoredRows | None = None
    """A reader for the shard's database. It is provided only to commands that read rows while they
    are applied, such as the erasure of a message."""


NOTHING_FOUND = Found()


class LoadedBatch(NamedTuple):
    """A piece of a chat that is being copied or restored, waiting to be written to the database.

    `ordinal` is the new context's primary key. `meta` holds its settings and counters, and is None
    except in the last piece.
    """

    ordinal: int
    batch: RowBatch
    meta: ContextMeta | None


@dataclass(slots=True)
class Changes:
    """The database writes and deletions that a shard has queued in memory since its last flush.
    Most refer to a context by its `ordinal`, which is its integer key in the database."""

    messages: list[MessageRow] = field(default_factory=list)
    trimmed: dict[int, list[tuple[int, int]]] = field(default_factory=dict)
    """Messages to delete from the node's disk now that they are archived, as `{context's database
    key: seq ranges}`. The deletes run before any inserts."""
    never_stored: list[MessageRow] = field(default_factory=list)
    """Messages that moved to the Postgres archive before this node got round to writing them to its
    own database. They no longer need to be written, but must still be added to the search index."""
    erased_messages: list[int] = field(default_factory=list)
    """The row ids of erased messages, to be removed from the search index."""
    message_ids: list[tuple[int, str, IdRow]] = field(default_factory=list)
    """Client-chosen message ids that wait to be written to the database. Each entry is (the
    context's database key, the message id, the row to store for it)."""
    rewrites: list[tuple[int, int, bytes]] = field(default_factory=list)
    """Window snapshots that have not been written to the database yet, as (context's database key,
    context's version, encoded snapshot)."""
    keys_below: dict[int, tuple[int, int]] = field(default_factory=dict)
    """The old idempotency keys to delete at the next database write, by their context's row id.

    A context numbers its keys in order of arrival. Each value is `(lowest number to keep, earliest
    Unix milliseconds to keep)`.
    """
    expired_keys: list[tuple[int, int, int]] = field(default_factory=list)
    """Pending deletions of expired idempotency keys. `(first, last, cutoff_ms)` means: in the
    contexts with database ids `first` to `last`, delete the keys older than `cutoff_ms`."""
    erased_ids: list[tuple[int, int]] = field(default_factory=list)
    """The messages whose content was just erased in whole or in part, as (context's primary key,
    seq) pairs. The database still holds a hash of each one's content. That hash must be wiped,
    because it could confirm a guess at the text."""
    erased_keys: list[tuple[int, bytes]] = field(default_factory=list)
    """The idempotency keys of requests that may have contained now-erased text, such as a message
    or a summary of it, as (context's primary key, idempotency key) pairs.

    Each key is stored with a hash of its request. That hash must still be wiped, or it could
    confirm a guess at the erased text.
    """
    purged: list[int] = field(default_factory=list)
    """The primary keys of the contexts to delete in the next database write. This includes
    half-built contexts that an interrupted copy or restore has left behind."""
    purged_ids: set[str] = field(default_factory=set)
    """The ids of the contexts that were permanently deleted since the shard last wrote to its
    database. An id stays in this set even if a new context has reused it."""
    contexts: dict[str, Context] = field(default_factory=dict)
    """The contexts with changes that are not yet written to the database, by id."""
    policies: set[str] = field(default_factory=set)
    preambles: set[int] = field(default_factory=set)
    """The database keys of the contexts whose system instructions or tool definitions have changed
    since the last flush."""
    patched: dict[int, dict[int, PatchedRow]] = field(default_factory=dict)
    """Edits to message metadata that wait to be written, keyed by the context's database key and
    then by seq."""
    loaded: list[LoadedBatch] = field(default_factory=list)
    audit: list[tuple[AuditEvent, str]] = field(default_factory=list)
    """The audit events waiting to be written, as (event, context id) pairs.

    The id says which context an erasure affected, and is empty for other events. It is only for
    logging, and stays out of the stored event because it could identify a person.
    """
    kept_from: int | None = None
    """Set if `saved_erasures` has changed: how many of `audit` came while it was still None."""
    restored_events: list[RestoreEvents] = field(default_factory=list)
    charges: list[Charge] = field(default_factory=list)
    usage: list[UsageChange] = field(default_factory=list)
    """The changes to the sums of accounts, in their order."""
    files: FileChanges = field(default_factory=FileChanges)
    pending_bytes: int = 0

    def touch(self, context: Context) -> None:
        """Mark a context as changed, so that the next flush saves it."""
        self.contexts[context.id] = context

    def touch_policy(self, record: PolicyRecord) -> None:
        """Queue a changed policy to be written to the database."""
        if record.name not in self.policies:
            self.policies.add(record.name)
            self.pending_bytes += record.size_bytes

    def add_message(self, context: Context, row: MessageRow) -> None:
        """Queue a newly appended message to be written to the database."""
        self.messages.append(row)
        self.pending_bytes += len(row[1]) + len(row[2])
        context.tail.append(row)

    def add_rewrite(self, context: Context, version: int, record: bytes) -> None:
        """Queue a snapshot of a context's window for writing to the database.

        `record` is the encoded snapshot. `version` is the version number that the context had when
        the snapshot was taken.
        """
        self.rewrites.append((context.ordinal, version, record))
        self.pending_bytes += len(record)

    def add_charge(self, charge: Charge) -> None:
        """Queue the token usage of one model call to be added to the stored usage statistics."""
        self.charges.append(charge)
        self.pending_bytes += CHARGE_BYTES

    def book(self, change: UsageChange) -> None:
        """Queue a change to the sums of accounts."""
        self.usage.append(change)
        rows = len(change.rows) if isinstance(change, RestoreUsage) else 4
        self.pending_bytes += rows * CHARGE_BYTES

    def add_chunk(self, digest: bytes, number: int, data: bytes) -> None:
        """Queue one chunk of an attached file for the next database write. `digest` is the whole
        file's hash, and `number` is the chunk's position in the file. A chunk that the database
        already has is not overwritten."""
        self.files.chunks[digest, number] = data
        self.pending_bytes += len(data)

    def replace_message(self, context: Context, row: MessageRow) -> None:
        """Queue the new content of an existing message for the database. Any content that is still
        queued for it is dropped, so that many saves of a streaming answer cost one write."""
        if (position := (row[0] & SEQ_MASK) - context.tail_from) >= 0:
            old, context.tail[position] = context.tail[position], row
            if _remove_last(self.messages, old):
                self.pending_bytes -= len(old[1]) + len(old[2])
        self.messages.append(row)
        self.pending_bytes += len(row[1]) + len(row[2])

    def put_id(self, context: Context, message_id: str, row: IdRow) -> None:
        """Queue a database write that maps a client-chosen message id to its message. It replaces
        any write that is still queued for that id."""
        if (pending := context.fresh_ids.get(message_id)) is not None:
            _remove_last(self.message_ids, (context.ordinal, message_id, pending))
        context.fresh_ids[message_id] = row
        self.message_ids.append((context.ordinal, message_id, row))

    def trim(self, gone: dict[int, list[tuple[int, int]]]) -> None:
        """Queue the deletion of messages that the node no longer needs because the archive has
        them. `gone` maps each context's database key to the seq ranges to delete."""
        # Every trim starts at the first message, so a later one can replace an earlier one.
        # Messages that returned in between are still pending, and are filtered below.
        self.trimmed.update(gone)
        pending, self.messages = self.messages, []
        for row in pending:
            is_gone = row[0] & SEQ_MASK in Branch(gone.get(row[0] >> SEQ_BITS, []))
            (self.never_stored if is_gone else self.messages).append(row)

    def purge(self, context: Context) -> None:
        """Queue the permanent deletion of a context from the database, and discard the writes that
        were still queued for it."""
        ordinal = context.ordinal
        self.contexts.pop(context.id, None)
        self.keys_below.pop(ordinal, None)
        self.trimmed.pop(ordinal, None)
        self.patched.pop(ordinal, None)
        self.messages = [row for row in self.messages if row[0] >> SEQ_BITS != ordinal]
        self.message_ids = [row for row in self.message_ids if row[0] != ordinal]
        self.rewrites = [row for row in self.rewrites if row[0] != ordinal]
        self.purged.append(ordinal)
        self.purged_ids.add(context.id)
        own = context.preamble
        self.pending_bytes += PURGE_BYTES + len(own.instructions) + len(own.tools)


def _remove_last[Row](rows: list[Row], row: Row) -> bool:
    """Remove the last occurrence of `row` from the list, and return whether there was one."""
    for position in reversed(range(len(rows))):
        if rows[position] == row:
            del rows[position]
            return True
    return False
