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
"""What a purge counts as a change, for the pages that its flush overwrites. So many purges are
flushed in several parts, each of which fits on a full disk."""


CHARGE_BYTES: Final = 256
"""About the memory of a `Charge`."""

REWRITES_MAX: Final = 1_000
"""Number of past windows that one command reads."""


class StoredRows(Protocol):
    """A database that has all applied changes, so that every replica reads the same."""

    def messages(self, ordinal: int, ranges: Iterable[Range]) -> Sequence[BodyInfoRow]:
        """The messages in these ranges of seq (inclusive), without trimmed ones."""
        ...

    def rewrites(self, ordinal: int, first: int, last: int) -> Sequence[tuple[int, bytes]]:
        """(version, record) of the context's newest `REWRITES_MAX` rewrites in [first, last],
        ascending."""
        ...

    def keys(self, ordinal: int) -> Sequence[tuple[bytes, CommandResult]]:
        """The context's idempotency keys as they are stored, each with its result."""
        ...

    def patched(self, ordinal: int, seq: int) -> PatchedRow | None:
        """The patched metadata of a message, if it has any."""
        ...


@dataclass(frozen=True, slots=True)
class Found:
    """The rows that the database has for a command's key and message ids."""

    key: KeyRow | None = None
    ids: Mapping[str, IdRow] = field(default_factory=dict)
    patched: Mapping[int, PatchedRow] = field(default_factory=dict)
    """By seq, the row that a patch changes."""
    rows: StoredRows | None = None
    """For an erasure, and for the end of a load."""


NOTHING_FOUND = Found()


class LoadedBatch(NamedTuple):
    """Rows of a load for the context `ordinal`. `meta` is that of the record at their end."""

    ordinal: int
    batch: RowBatch
    meta: ContextMeta | None


@dataclass(slots=True)
class Changes:
    """Rows to write and to delete, by table."""

    messages: list[MessageRow] = field(default_factory=list)
    trimmed: dict[int, list[tuple[int, int]]] = field(default_factory=dict)
    """By ordinal, the ranges of seq to delete, before `messages` are written."""
    never_stored: list[MessageRow] = field(default_factory=list)
    """Pending messages that a trim has dropped. The search index still gets them."""
    erased_messages: list[int] = field(default_factory=list)
    """Row ids that leave the search index. The message may be trimmed."""
    message_ids: list[tuple[int, str, IdRow]] = field(default_factory=list)
    """(ordinal, id, row)."""
    rewrites: list[tuple[int, int, bytes]] = field(default_factory=list)
    """(ordinal, version, record)."""
    keys_below: dict[int, tuple[int, int]] = field(default_factory=dict)
    """By ordinal, the lowest key number and the earliest time (ms) to keep."""
    expired_keys: list[tuple[int, int, int]] = field(default_factory=list)
    """(first, last, time): the contexts with these ordinals lose their earlier keys."""
    erased_ids: list[tuple[int, int]] = field(default_factory=list)
    """(ordinal, seq) of stored message ids that lose their digest."""
    erased_keys: list[tuple[int, bytes]] = field(default_factory=list)
    """(ordinal, stored key) of idempotency keys that lose their digest."""
    purged: list[int] = field(default_factory=list)
    """Ordinals of contexts, and of loads that have ended without one."""
    purged_ids: set[str] = field(default_factory=set)
    """The ids of the same contexts. One that is used again is also in `contexts`."""
    contexts: dict[str, Context] = field(default_factory=dict)
    """Contexts with a changed record. Their keys are in `fresh_keys`."""
    policies: set[str] = field(default_factory=set)
    preambles: set[int] = field(default_factory=set)
    """Ordinals of those `contexts` whose own preamble has changed."""
    patched: dict[int, dict[int, PatchedRow]] = field(default_factory=dict)
    """By ordinal and seq, the patched metadata of messages."""
    loaded: list[LoadedBatch] = field(default_factory=list)
    audit: list[tuple[AuditEvent, str]] = field(default_factory=list)
    """Events, each with the id of its context, which is not stored. A call has none."""
    restored_events: list[RestoreEvents] = field(default_factory=list)
    charges: list[Charge] = field(default_factory=list)
    files: FileChanges = field(default_factory=FileChanges)
    pending_bytes: int = 0

    def touch(self, context: Context) -> None:
        """Note that the context's record changed."""
        self.contexts[context.id] = context

    def touch_policy(self, record: PolicyRecord) -> None:
        """Note that a policy changed. A flush writes all of it."""
        if record.name not in self.policies:
            self.policies.add(record.name)
            self.pending_bytes += record.size_bytes

    def add_message(self, context: Context, row: MessageRow) -> None:
        """Store the context's newest message."""
        self.messages.append(row)
        self.pending_bytes += len(row[1]) + len(row[2])
        context.tail.append(row)

    def add_rewrite(self, context: Context, version: int, record: bytes) -> None:
        """Store the window of a version. It has the whole text of a replacement."""
        self.rewrites.append((context.ordinal, version, record))
        self.pending_bytes += len(record)

    def add_charge(self, charge: Charge) -> None:
        """Add a call of a model to the ledger."""
        self.charges.append(charge)
        self.pending_bytes += CHARGE_BYTES

    def add_chunk(self, digest: bytes, number: int, data: bytes) -> None:
        """Store a chunk of a content, unless the database has it."""
        self.files.chunks[digest, number] = data
        self.pending_bytes += len(data)

    def replace_message(self, context: Context, row: MessageRow) -> None:
        """Store another row for a message, in place of a pending one. So a flush writes a growing
        message once."""
        if (position := (row[0] & SEQ_MASK) - context.tail_from) >= 0:
            old, context.tail[position] = context.tail[position], row
            if _remove_last(self.messages, old):
                self.pending_bytes -= len(old[1]) + len(old[2])
        self.messages.append(row)
        self.pending_bytes += len(row[1]) + len(row[2])

    def put_id(self, context: Context, message_id: str, row: IdRow) -> None:
        """Store the row of a message id, in place of a pending one."""
        if (pending := context.fresh_ids.get(message_id)) is not None:
            _remove_last(self.message_ids, (context.ordinal, message_id, pending))
        context.fresh_ids[message_id] = row
        self.message_ids.append((context.ordinal, message_id, row))

    def trim(self, gone: dict[int, list[tuple[int, int]]]) -> None:
        """Delete messages, stored or pending: by ordinal, ranges of seq. A later trim of a context
        replaces an earlier one, because each begins at the first message; messages that came back
        in between are pending here."""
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
    """Remove a row that is near the end. Returns whether it was there."""
    for position in reversed(range(len(rows))):
        if rows[position] == row:
            del rows[position]
            return True
    return False
