"""The rows that commands read from the database, and the changes that are not yet stored there.

Invariant: the changes are a function of the log. Storing them together with the applied index at
that moment neither loses nor repeats any.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple, Protocol, TypeVar

from context_node.state.api.patched_metadata import PatchedRow
from context_node.state.api.results import CommandResult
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

Row = TypeVar("Row")

PURGE_BYTES = 8 << 10
"""The estimated bytes that purging one context writes to the database. Counting them as pending
writes splits a mass purge into transactions that are small enough for a nearly full disk."""


CHARGE_BYTES: Final = 256
"""The approximate memory used by the record of one model call's token usage."""

REWRITES_MAX: Final = 1_000
"""The maximum number of snapshots of a context's earlier windows that one command may read. An
erasure that must clean more is split into several commands."""


class StoredRows(Protocol):
    """Read access to a shard's database. All applied changes must be flushed first, so that every
    replica reads the same rows. `ordinal` is a context's number within its shard."""

    def messages(self, ordinal: int, ranges: Iterable[Range]) -> Sequence[BodyInfoRow]:
        """Read a context's messages in these inclusive seq ranges, except those that are only in
        the archive."""
        ...

    def rewrites(self, ordinal: int, first: int, last: int) -> Sequence[tuple[int, bytes]]:
        """Read a context's past windows with versions in [first, last], as ascending (version,
        record) pairs. Only the newest `REWRITES_MAX` are returned."""
        ...

    def keys(self, ordinal: int) -> Sequence[tuple[bytes, CommandResult]]:
        """The context's idempotency keys as they are stored, each with its result."""
        ...

    def patched(self, ordinal: int, seq: int) -> PatchedRow | None:
        """Read the changes made to a message's metadata since it was appended, or return None if
        there are none."""
        ...


@dataclass(frozen=True, slots=True)
class Found:
    """The database rows that are looked up before a command is applied, such as those for its
    idempotency key and message ids."""

    key: KeyRow | None = None
    ids: Mapping[str, IdRow] = field(default_factory=dict)
    patched: Mapping[int, PatchedRow] = field(default_factory=dict)
    """The earlier metadata changes of the message that the command patches, by seq."""
    rows: StoredRows | None = None
    """Database access, for the commands that erase a message or finish copying a context."""


NOTHING_FOUND = Found()


class LoadedBatch(NamedTuple):
    """A batch of rows of a restored or forked context that waits to be written. `ordinal` is the
    context's number within the shard. `meta`, its settings and counters, is set if this batch
    completes the context."""

    ordinal: int
    batch: RowBatch
    meta: ContextMeta | None


@dataclass(slots=True)
class Changes:
    """The rows that the next flush writes and deletes, by table. Contexts are identified by their
    ordinal, which is their number within the shard."""

    messages: list[MessageRow] = field(default_factory=list)
    trimmed: dict[int, list[tuple[int, int]]] = field(default_factory=dict)
    """The seq ranges of archived messages to delete, by context number. They are deleted before
    `messages` are written."""
    never_stored: list[MessageRow] = field(default_factory=list)
    """Messages that were archived and dropped locally before they had been written to the node's
    database. They must still be added to the search index."""
    erased_messages: list[int] = field(default_factory=list)
    """The row ids of erased messages, to be removed from the search index."""
    message_ids: list[tuple[int, str, IdRow]] = field(default_factory=list)
    """The message ids to store, as (context number, id, row)."""
    rewrites: list[tuple[int, int, bytes]] = field(default_factory=list)
    """The past windows to store, as (context number, version, record)."""
    keys_below: dict[int, tuple[int, int]] = field(default_factory=dict)
    """The cutoffs for deleting old idempotency keys, by context number: (serial number of the
    oldest key to keep, earliest time to keep in ms)."""
    expired_keys: list[tuple[int, int, int]] = field(default_factory=list)
    """Idempotency keys to delete, as (first context number, last context number, cutoff time in
    ms)."""
    erased_ids: list[tuple[int, int]] = field(default_factory=list)
    """(context number, seq) of the messages whose stored content hash must be erased."""
    erased_keys: list[tuple[int, bytes]] = field(default_factory=list)
    """(context number, stored key) of the idempotency keys whose request hash must be erased."""
    purged: list[int] = field(default_factory=list)
    """The internal numbers of the contexts whose rows must be deleted, because they were purged or
    because a fork or restore was abandoned halfway."""
    purged_ids: set[str] = field(default_factory=set)
    """The ids of purged contexts. An id that has been reused since is also in `contexts`."""
    contexts: dict[str, Context] = field(default_factory=dict)
    """The contexts whose record must be written, along with their new idempotency keys."""
    policies: set[str] = field(default_factory=set)
    preambles: set[int] = field(default_factory=set)
    """The numbers of the contexts whose own instructions or tools have changed."""
    patched: dict[int, dict[int, PatchedRow]] = field(default_factory=dict)
    """Changes to the metadata of messages, by context number and seq."""
    loaded: list[LoadedBatch] = field(default_factory=list)
    audit: list[tuple[AuditEvent, str]] = field(default_factory=list)
    """The audit events that wait to be written. Each is paired with the id of the erased context,
    or with "" if it records an API call. Only the event is stored, because ids may name a
    person."""
    restored_events: list[RestoreEvents] = field(default_factory=list)
    charges: list[Charge] = field(default_factory=list)
    files: FileChanges = field(default_factory=FileChanges)
    pending_bytes: int = 0

    def touch(self, context: Context) -> None:
        """Note that the context's record changed."""
        self.contexts[context.id] = context

    def touch_policy(self, record: PolicyRecord) -> None:
        """Queue a changed policy to be written to the database."""
        if record.name not in self.policies:
            self.policies.add(record.name)
            self.pending_bytes += record.size_bytes

    def add_message(self, context: Context, row: MessageRow) -> None:
        """Store the context's newest message."""
        self.messages.append(row)
        self.pending_bytes += len(row[1]) + len(row[2])
        context.tail.append(row)

    def add_rewrite(self, context: Context, version: int, record: bytes) -> None:
        """Queue the record of a context's window at this version, including the text of any new
        summary."""
        self.rewrites.append((context.ordinal, version, record))
        self.pending_bytes += len(record)

    def add_charge(self, charge: Charge) -> None:
        """Queue the token usage of a model call for the usage ledger."""
        self.charges.append(charge)
        self.pending_bytes += CHARGE_BYTES

    def add_chunk(self, digest: bytes, number: int, data: bytes) -> None:
        """Queue a chunk of a file. It is written unless the database already has it."""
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
        """Queue the row of a message id, replacing any pending row for that id."""
        if (pending := context.fresh_ids.get(message_id)) is not None:
            _remove_last(self.message_ids, (context.ordinal, message_id, pending))
        context.fresh_ids[message_id] = row
        self.message_ids.append((context.ordinal, message_id, row))

    def trim(self, gone: dict[int, list[tuple[int, int]]]) -> None:
        """Delete the local copies of archived messages, whether stored or pending. `gone` maps
        context numbers to seq ranges."""
        # Every trim starts at the first message, so a later one can replace an earlier one.
        # Messages that returned in between are still pending, and are filtered below.
        self.trimmed.update(gone)
        pending, self.messages = self.messages, []
        for row in pending:
            is_gone = row[0] & SEQ_MASK in Branch(gone.get(row[0] >> SEQ_BITS, []))
            (self.never_stored if is_gone else self.messages).append(row)

    def purge(self, context: Context) -> None:
        """Drop the pending rows of the context and delete its stored ones."""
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


def _remove_last(rows: list[Row], row: Row) -> bool:
    """Remove the last occurrence of `row` from the list, and return whether there was one."""
    for position in reversed(range(len(rows))):
        if rows[position] == row:
            del rows[position]
            return True
    return False
