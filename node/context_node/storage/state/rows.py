"""Values and rows of a state database.

Records, bodies and results are packed by `contexts/` and opaque here.
"""

from dataclasses import dataclass, field
from typing import Final, NamedTuple

from context_node.contexts.shard.audit import AuditEvent
from context_node.contexts.shard.file_state import FileChanges


@dataclass(frozen=True, slots=True)
class Applied:
    """The progress of a database: it holds the effects of all entries up to `index`, and no
    others."""

    index: int
    term: int
    """The term of entry `index`."""
    conf_state: bytes
    """The Raft configuration at `index`, packed."""
    clock_ms: int
    """The shard's command time, Unix milliseconds."""
    machine: bytes = b""
    """Other state of the state machine, packed."""
    next_ordinal: int = 1
    """The ordinal of the next context."""


NOTHING_APPLIED: Final = Applied(0, 0, b"", 0)


class ContextRow(NamedTuple):
    """A context. `ordinal` in [1, 2**31) is never reused; times are Unix milliseconds; `metadata`
    is JSON."""

    ordinal: int
    id: str
    status: int
    created_at: int
    updated_at: int
    metadata: str
    record: bytes
    messages: int
    """Length of its history."""
    size_bytes: int
    """See `context_size_bytes`."""
    saved_tokens: int
    over_budget: int
    """0 or 1."""
    last_message_at: int
    terms: str
    """Its terms in the index of lists (`index_terms`), as a JSON array."""
    expires_at: int | None = None
    """When its own retention ends; None without one."""


class ShardTotals(NamedTuple):
    """The number of all `ContextRow`s of a database, the sums of their columns, and the size of
    its used pages."""

    contexts: int
    messages: int
    saved_tokens: int
    over_budget: int
    database_bytes: int


class RewriteRow(NamedTuple):
    """The window that a rewrite left (`RewriteRecord`), and the version that it made."""

    version: int
    record: bytes


class StateDigest(NamedTuple):
    """The hash of a state at an applied index."""

    applied_index: int
    digest: bytes


class IdempotencyRow(NamedTuple):
    """An idempotency key: its number within the context, the time of its use (ms), the digest of
    the request, and the result."""

    number: int
    at: int
    digest: bytes
    result: bytes


class PolicyRow(NamedTuple):
    """The shard's copy of a named policy; `deleted` is 0 or 1."""

    name: str
    generation: int
    deleted: int
    record: bytes


@dataclass(slots=True)
class LoadedRows:
    """Rows of loads. They are as in `StateChanges`, but packed and hashed already."""

    messages: list[tuple[int, bytes]] = field(default_factory=list)
    message_ids: list[tuple[int, bytes, int, int, int, bytes]] = field(default_factory=list)
    keys: list[tuple[int, bytes, int, int, bytes, bytes]] = field(default_factory=list)


@dataclass(slots=True)
class StateChanges:
    """The rows that one flush writes, in one transaction with `applied`.

    Contexts are deleted and messages trimmed before new messages and keys are written. A row
    replaces an existing one with the same key.
    """

    applied: Applied
    contexts: list[ContextRow] = field(default_factory=list)
    deleted_contexts: list[int] = field(default_factory=list)
    """Ordinals of contexts that are deleted with all their rows."""
    trimmed: list[tuple[int, int]] = field(default_factory=list)
    """(first, last) row ids (`contexts.shard.changes.rowid`), both included, of messages to
    delete."""
    messages: list[tuple[int, bytes, bytes]] = field(default_factory=list)
    """(row_id, body as JSON, info)."""
    never_stored: list[tuple[int, bytes, bytes]] = field(default_factory=list)
    """As `messages`, but only for the search index: they are trimmed already."""
    erased_messages: list[int] = field(default_factory=list)
    """Row ids that leave the search index."""
    message_ids: list[tuple[int, str, int, int, int, bytes]] = field(default_factory=list)
    """(ordinal, id, seq, version, estimate, digest)."""
    keys: list[tuple[int, str, int, int, bytes, bytes]] = field(default_factory=list)
    """(ordinal, key, number, at, digest, result)."""
    keys_below: list[tuple[int, int, int]] = field(default_factory=list)
    """(ordinal, number, at): deletes keys with a lower number or an earlier time."""
    erased_ids: list[tuple[int, int]] = field(default_factory=list)
    """(ordinal, seq) of message ids that lose their digest."""
    erased_keys: list[tuple[int, bytes]] = field(default_factory=list)
    """(ordinal, hash) of keys that lose their digest."""
    rewrites: list[tuple[int, int, bytes]] = field(default_factory=list)
    """(ordinal, version, record)."""
    policies: list[tuple[str, int, int, bytes]] = field(default_factory=list)
    """As `PolicyRow`."""
    preambles: list[tuple[int, bytes]] = field(default_factory=list)
    """(ordinal, record)."""
    expired_keys: list[tuple[int, int, int]] = field(default_factory=list)
    """(first, last, at): deletes keys with an earlier time, in the contexts [first, last]."""
    audit: list[AuditEvent] = field(default_factory=list)
    patched: list[tuple[int, int, int, bytes]] = field(default_factory=list)
    """(ordinal, and a `PatchedRow`)."""
    loaded: LoadedRows = field(default_factory=LoadedRows)
    files: FileChanges = field(default_factory=FileChanges)


@dataclass(frozen=True, slots=True)
class CheckpointResult:
    """The outcome of a checkpoint."""

    complete: bool
    """Whether everything up to `applied_index` is fsynced, so that the log may be truncated up to
    there. Otherwise try again later."""
    applied_index: int
