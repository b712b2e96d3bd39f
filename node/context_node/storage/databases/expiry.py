"""Batched queries that find expired contexts and idempotency keys in a shard's database."""

from typing import NamedTuple

from context_node.state.shard.retention import HOLD_MS
from context_node.storage.databases.rows import ContextRow
from context_node.storage.databases.state_store import StateStore
from context_node.storage.databases.tables import CONTEXTS

UpdatePosition = tuple[int, str]
"""A cursor for paging through contexts by the time of their last write: (that time in Unix
milliseconds, context id)."""


class KeySlice(NamedTuple):
    """One batch of contexts in a scan for expired idempotency keys.

    `last` is the database id of the batch's last context. `oldest_at_ms` is when the batch's oldest
    key was stored.
    """

    last: int
    oldest_at_ms: int


def has_own_retention(store: StateStore) -> bool:
    """Return whether any context in the shard has a retention period set directly on it, rather
    than inherited."""
    return bool(store.query("SELECT 1 FROM contexts WHERE expires_at IS NOT NULL LIMIT 1"))


def expired_by_own(store: StateStore, now_ms: int, held_at_ms: int, limit: int) -> list[ContextRow]:
    """Return up to `limit` contexts that have been idle for longer than their own `retention`
    setting.

    `held_at_ms` is the time of the last restore, outage or clock jump. These can make active chats
    look idle, so nothing expires for a grace period afterwards.
    """
    # The grace period after `held_at_ms` is HOLD_MS or the context's retention period, whichever is
    # shorter.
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
    """Return the next batch of about `limit` idempotency keys to check for expiry, or None if there
    are no more.

    Keys are scanned context by context, starting at the context whose primary key is `first`. A
    context's keys are never split between batches.
    """
    ordinals = "SELECT ordinal FROM keys WHERE ordinal>=?1 ORDER BY ordinal LIMIT ?2"
    ((last, oldest_at_ms),) = store.query(
        "SELECT max(ordinal), min(at) FROM keys"
        f" WHERE ordinal BETWEEN ?1 AND (SELECT max(ordinal) FROM ({ordinals}))",
        (first, limit),
    )
    return None if last is None else KeySlice(last, oldest_at_ms)
