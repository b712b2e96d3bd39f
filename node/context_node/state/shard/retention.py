"""Retention: when an idle context expires.

A retention is a text such as `30d` or `forever`. That of the context counts, else that of its named
policy, else the cluster's. A context is idle since its last write; reads do not count.

After a restore, an outage or a jump of the clock, contexts look idle although no client could
write. So a shard then holds back expiry for `HOLD_MS`, or for a context's retention if that is
shorter.
"""

import re
from functools import lru_cache
from typing import Final

import msgspec

from context_node.base.durations import STORED_RETENTION_PATTERN, parse_duration_s

FOREVER: Final = "forever"

RETENTION_MS_MAX: Final = 100 * 365 * 86_400_000
"""A longer retention counts as `FOREVER`."""

WATCH_MS: Final = 10 * 60_000
"""Interval at which the leader logs its time, while contexts of the shard can expire."""

GAP_MS: Final = 3 * WATCH_MS
"""A gap between the leader's logged times above which we assume an outage or a clock jump."""

HOLD_MS: Final = 86_400_000


class RetentionState(msgspec.Struct, frozen=True, array_like=True):
    """What a shard needs to decide on expiry."""

    default: str = ""
    """The retention of the cluster; empty without one."""
    watched_at_ms: int = 0
    """The time that the leader last logged, or 0 while no context can expire."""
    held_at_ms: int = 0
    """The time of the last restore, outage or jump of the clock."""

    def is_plausible(self, now_ms: int) -> bool:
        """Return whether `now_ms` is close enough to the last logged time to rule out an outage or
        a clock jump."""
        return abs(now_ms - self.watched_at_ms) <= GAP_MS

    def held_until_ms(self, duration_ms: int) -> int:
        """Return until when expiry is suspended after a restore, outage or clock jump, for contexts
        with this retention."""
        return self.held_at_ms + min(duration_ms, HOLD_MS)


class WatchRetention(msgspec.Struct, frozen=True, array_like=True, tag="retention/1"):
    """Log the leader's time and the cluster's default retention. `is_used` says whether any context
    can expire."""

    at_ms: int
    default: str
    is_used: bool


class ForgetKeys(msgspec.Struct, frozen=True, array_like=True, tag="forget-keys/1"):
    """Expire all idempotency keys older than `before_ms`, and delete their rows for the contexts
    numbered `first` to `last`."""

    at_ms: int
    before_ms: int
    first: int
    last: int


def watched(state: RetentionState, command: WatchRetention) -> RetentionState:
    """Return the retention state after the leader has logged its time. A gap since the last time
    suspends expiry."""
    # Use the leader's time, because the shard's clock stays ahead once a wrong clock has advanced
    # it.
    now_ms = command.at_ms
    has_gap = state.watched_at_ms and not state.is_plausible(now_ms)
    held_at_ms = now_ms if has_gap else min(state.held_at_ms, now_ms)
    return RetentionState(command.default, now_ms if command.is_used else 0, held_at_ms)


def held(state: RetentionState, now_ms: int) -> RetentionState:
    """Return the retention state with expiry suspended from `now_ms`, as is needed after a
    restore."""
    return RetentionState(state.default, state.watched_at_ms, max(state.held_at_ms, now_ms))


@lru_cache(maxsize=1024)
def retention_ms(retention: str) -> int | None:
    """The duration of a retention; None for `FOREVER`, and for any text that is no duration."""
    if not re.fullmatch(STORED_RETENTION_PATTERN, retention):
        return None
    total_ms = 1000 * parse_duration_s(retention)
    return total_ms if 0 < total_ms <= RETENTION_MS_MAX else None
