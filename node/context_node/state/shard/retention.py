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

RETENTION_MS_MAX: Final = 100 * 365 * 86_400_000
"""The longest finite time for which idle contexts can be kept: 100 years. A longer setting means
forever."""

WATCH_MS: Final = 10 * 60_000
"""How often a shard's leader records the time in the Raft log, if idle chats are set to expire.

A long gap between these records reveals an outage. Expiry is then postponed, so that no chat is
deleted just because its user could not reach it.
"""

GAP_MS: Final = 3 * WATCH_MS
"""How long a shard's leader may go without writing its time to the Raft log before we assume an
outage or a clock jump. Either makes active chats look idle, so the deletion of idle chats is then
paused."""

HOLD_MS: Final = 86_400_000


class RetentionState(msgspec.Struct, frozen=True, array_like=True):
    """A shard's state for deleting contexts that have been idle for too long.

    Its timestamps detect outages and clock jumps, after which contexts that are still in use could
    look idle.
    """

    default: str = ""
    """How long idle contexts are kept if neither they nor their policy say so, such as `30d`. Empty
    if the cluster has no default."""
    watched_at_ms: int = 0
    """The time that the shard's leader last recorded, in order to detect outages and clock jumps
    before it deletes idle contexts. 0 if no context is set to expire."""
    held_at_ms: int = 0
    """The time of the last restore, outage or clock jump. These can make active chats look idle, so
    the automatic deletion of idle chats pauses for a while afterwards."""

    def is_plausible(self, now_ms: int) -> bool:
        """Return whether the time `now_ms` can be trusted for expiring idle contexts.

        The leader regularly writes its time to the Raft log. A time far from the last one suggests
        an outage or a clock jump.
        """
        return abs(now_ms - self.watched_at_ms) <= GAP_MS

    def held_until_ms(self, duration_ms: int) -> int:
        """Return the time until which idle contexts are protected from expiring.

        A restore, an outage or a clock jump makes contexts look idle, so expiry pauses after such
        an event. The pause lasts for the retention period `duration_ms`, but at most a day.
        """
        return self.held_at_ms + min(duration_ms, HOLD_MS)


class WatchRetention(msgspec.Struct, frozen=True, array_like=True, tag="retention/1"):
    """A periodic Raft log entry that keeps an outage from expiring chats.

    Chats can be set to expire when idle, and during an outage all of them look idle. A long gap
    between these entries reveals the outage, and postpones expiry.

    `default` is the cluster's retention period, such as `30d`. `is_used` says whether any chat can
    expire.
    """

    at_ms: int
    default: str
    is_used: bool


class ForgetKeys(msgspec.Struct, frozen=True, array_like=True, tag="forget-keys/1"):
    """A Raft command that expires a shard's idempotency keys older than `before_ms`.

    To limit its work, it deletes expired keys only for the contexts whose database ids are `first`
    to `last`.
    """

    at_ms: int
    before_ms: int
    first: int
    last: int


def watched(state: RetentionState, command: WatchRetention) -> RetentionState:
    """Return a shard's retention state, updated with the clock reading that the leader sends
    periodically.

    A large gap between two readings pauses the expiry of idle contexts for a while. Such a gap
    means an outage or a clock jump, which could make active contexts look idle.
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
