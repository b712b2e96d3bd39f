"""Finds idle contexts and expired idempotency keys in a state database, a slice at a time."""

from typing import NamedTuple

from context_node.state.shard.retention import HOLD_MS
from context_node.storage.databases.rows import ContextRow
from context_node.storage.databases.state_store import StateStore
from context_node.storage.databases.tables import CONTEXTS

UpdatePosition = tuple[int, str]
"""(time of the last write, id) of a context."""


class KeySlice(NamedTuple):
    """Describes a batch of idempotency keys: the internal number of its last context, and the time
    of its oldest key."""

    last: int
    oldest_at_ms: int


def has_own_retention(store: StateStore) -> bool:
    """Whether any context has its own retention setting."""
    return bool(store.query("SELECT 1 FROM contexts WHERE expires_at IS NOT NULL LIMIT 1"))


def expired_by_own(store: StateStore, now_ms: int, held_at_ms: int, limit: int) -> list[ContextRow]:
    """Return up to `limit` contexts that have expired under their own retention setting.

    `held_at_ms` is the time of the last restore, outage or clock jump. After it, each context gets
    a grace period of `HOLD_MS` or its retention period, whichever is shorter.
    """
    where = "expires_at<=?1 AND ?2+min(expires_at-updated_at, ?3)<=?1 ORDER BY expires_at LIMIT ?4"
    rows = store.query(f"{CONTEXTS} WHERE {where}", (now_ms, held_at_ms, HOLD_MS, limit))
    return [ContextRow(*row) for row in rows]


def idle_contexts(
    store: StateStore, after: UpdatePosition, upto_ms: int, limit: int
) -> list[ContextRow]:
    """Return a page of the contexts that have not been written since `upto_ms`, the longest idle
    first. `after` is where the previous page ended."""
    where = "updated_at BETWEEN ?1 AND ?3 AND (updated_at>?1 OR id<?2)"
    statement = f"{CONTEXTS} WHERE {where} ORDER BY updated_at, id DESC LIMIT ?4"
    return [ContextRow(*row) for row in store.query(statement, (*after, upto_ms, limit))]


def next_keys(store: StateStore, first: int, limit: int) -> KeySlice | None:
    """Find the next batch of about `limit` idempotency keys to check for expiry; None if there are
    no more. The batch begins at the context with the internal number `first`, and includes all keys
    of each context in it."""
    ordinals = "SELECT ordinal FROM keys WHERE ordinal>=?1 ORDER BY ordinal LIMIT ?2"
    ((last, oldest_at_ms),) = store.query(
        "SELECT max(ordinal), min(at) FROM keys"
        f" WHERE ordinal BETWEEN ?1 AND (SELECT max(ordinal) FROM ({ordinals}))",
        (first, limit),
    )
    return None if last is None else KeySlice(last, oldest_at_ms)
