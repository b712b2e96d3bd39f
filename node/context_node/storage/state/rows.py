"""Values and rows of a state database.

Records, bodies and results are packed by `contexts/` and opaque here.
"""

from dataclasses import dataclass, field
from typing import Final, NamedTuple

from context_node.contexts.shard.changes import Changes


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
    """Empty if the state could not be hashed at that index."""


class PolicyRow(NamedTuple):
    """The shard's copy of a named policy; `deleted` is 0 or 1."""

    name: str
    generation: int
    deleted: int
    record: bytes


@dataclass(slots=True)
class StateChanges:
    """What one flush writes, in one transaction with `applied`: the `changes` of the state machine,
    and the rows of the contexts and policies that these only name.

    Contexts are deleted and messages trimmed before new messages and keys are written. A row
    replaces an existing one with the same key.
    """

    applied: Applied
    changes: Changes = field(default_factory=Changes)
    contexts: list[ContextRow] = field(default_factory=list)
    keys: list[tuple[int, str, int, int, bytes, bytes]] = field(default_factory=list)
    """(ordinal, key, number, at, digest, result)."""
    policies: list[tuple[str, int, int, bytes]] = field(default_factory=list)
    """As `PolicyRow`."""
    preambles: list[tuple[int, bytes]] = field(default_factory=list)
    """(ordinal, record)."""
