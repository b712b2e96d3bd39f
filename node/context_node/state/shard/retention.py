"""Decides when an idle context expires.

A context is kept for a retention period, such as `30d`, after its last write. The period is taken
from the context, its policy or the cluster, in that order.

A restore, an outage or a clock jump can make active contexts look idle. Expiry then pauses for up
to `HOLD_MS`, to give clients time to write again.
"""

import re
from functools import lru_cache
from typing import Final

import msgspec

from context_node.base.durations import STORED_RETENTION_PATTERN, parse_duration_s

FOREVER: Final = "forever"

LIFE_LEVEL: Final = 7
"""From this feature level on, a context records who has set its retention, a deletion can have a
time to purge, and responses tell a caller without a user which incarnation they are about."""

RETENTION_MS_MAX: Final = 100 * 365 * 86_400_000
"""The longest finite time for which idle contexts can be kept: 100 years. A longer setting means
forever."""

WATCH_MS: Final = 10 * 60_000
"""How often a shard's leader records the time in the Raft log, if idle chats are set to expire.

A long gap between these records reveals an outage. Expiry is then postponed, so that no chat is
deleted just because its user could not reach it.
"""

GAP_MS: Final = 3 * WATCH_MS
"""A shard's leader regularly writes a timestamp to the Raft log. A gap longer than this indicates
an outage or a clock jump.

After such a gap, active chats may look idle, so the automatic deletion of idle chats pauses.
"""

HOLD_MS: Final = 86_400_000


class RetentionState(msgspec.Struct, frozen=True, array_like=True):
    """A shard's bookkeeping for deleting contexts that have been idle for too long.

    An outage or a clock jump can make active contexts look idle. The timestamps here are used to
    notice such events and pause deletion.
    """

    default: str = ""
    """How long idle contexts are kept if neither they nor their policy say so, such as `30d`. Empty
    if the cluster has no default."""
    watched_at_ms: int = 0
    """The latest of the clock readings that the shard's leader records periodically, or 0 if no
    context is set to expire.

    A long gap between readings reveals an outage or a clock jump, which could make active contexts
    look idle.
    """
    held_at_ms: int = 0
    """The time of the last restore, outage or clock jump. These can make active chats look idle, so
    the automatic deletion of idle chats pauses for a while afterwards."""

    def is_plausible(self, now_ms: int) -> bool:
        """Return whether the clock reading `now_ms` is close to the time that the leader last wrote
        to the Raft log.

        A large gap suggests an outage or a clock jump, which could make active contexts expire by
        mistake.
        """
        return abs(now_ms - self.watched_at_ms) <= GAP_MS

    def held_until_ms(self, duration_ms: int) -> int:
        """Return the time at which the automatic deletion of idle chats resumes.

        Deletion pauses after a restore, an outage or a clock jump, which can make active chats look
        idle. The pause lasts for the retention period (`duration_ms`), but at most a day.
        """
        return self.held_at_ms + min(duration_ms, HOLD_MS)


class WatchRetention(msgspec.Struct, frozen=True, array_like=True, tag="retention/1"):
    """A periodic Raft command with which a shard detects that it has been down.

    Idle chats can be deleted automatically, but an outage makes every chat look idle. So deletion
    is postponed after a long gap between these commands.

    `default` is the cluster's retention period, such as `30d`. `is_used` says whether any chat can
    expire.
    """

    at_ms: int
    default: str
    is_used: bool


class ForgetKeys(msgspec.Struct, frozen=True, array_like=True, tag="forget-keys/1"):
    """A Raft command that expires all of a shard's idempotency keys older than `before_ms`.

    Each command deletes their rows for one batch of contexts: those with primary keys from `first`
    to `last`.
    """

    at_ms: int
    before_ms: int
    first: int
    last: int


def watched(state: RetentionState, command: WatchRetention) -> RetentionState:
    """Record the leader's current time in a shard's retention state, and return the new state.

    The leader reports its time regularly, so a large gap means an outage or a clock jump. Either
    could make active contexts look idle, so expiry is then paused for a while.
    """
    # Use the leader's time, because the shard's clock stays ahead once a wrong clock has advanced
    # it.
    now_ms = command.at_ms
    has_gap = state.watched_at_ms and not state.is_plausible(now_ms)
    held_at_ms = now_ms if has_gap else min(state.held_at_ms, now_ms)
    return RetentionState(command.default, now_ms if command.is_used else 0, held_at_ms)


def held(state: RetentionState, now_ms: int) -> RetentionState:
    """Return a copy of `state` that pauses the automatic deletion of idle chats, starting at
    `now_ms`. This is used after a restore, when old chats would look idle and be deleted at
    once."""
    return RetentionState(state.default, state.watched_at_ms, max(state.held_at_ms, now_ms))


@lru_cache(maxsize=1024)
def retention_ms(retention: str) -> int | None:
    """Convert a retention period such as "30d" to milliseconds. Return None, meaning no expiry, for
    "forever" and for any invalid value."""
    if not re.fullmatch(STORED_RETENTION_PATTERN, retention):
        return None
    total_ms = 1000 * parse_duration_s(retention)
    return total_ms if 0 < total_ms <= RETENTION_MS_MAX else None
