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
"""Difference between two such times that means an outage or a jump of the clock."""

HOLD_MS: Final = 86_400_000


class RetentionState(msgspec.Struct, frozen=True, array_like=True):
    """What a shard needs to decide on expiry."""

    default: str = ""
    """The retention of the cluster; empty without one."""
    watched_at_ms: int = 0
    """The leader's last time; 0 while no context can expire."""
    held_at_ms: int = 0
    """The time of the last restore, outage or jump of the clock."""

    def is_plausible(self, now_ms: int) -> bool:
        """Whether a leader's time follows the last one without a gap."""
        return abs(now_ms - self.watched_at_ms) <= GAP_MS

    def held_until_ms(self, duration_ms: int) -> int:
        """No context with this retention expires earlier."""
        return self.held_at_ms + min(duration_ms, HOLD_MS)


class WatchRetention(msgspec.Struct, frozen=True, array_like=True, tag="retention/1"):
    """Log the leader's time and the cluster's retention. `is_used`: any context can expire."""

    at_ms: int
    default: str
    is_used: bool


class ForgetKeys(msgspec.Struct, frozen=True, array_like=True, tag="forget-keys/1"):
    """Forget all idempotency keys from before `before_ms`, and delete those of the contexts with an
    ordinal in [first, last]."""

    at_ms: int
    before_ms: int
    first: int
    last: int


def watched(state: RetentionState, command: WatchRetention) -> RetentionState:
    """The state after the command. It uses the leader's time, because the shard's clock never
    returns from a wrong time in the future."""
    now_ms = command.at_ms
    has_gap = state.watched_at_ms and not state.is_plausible(now_ms)
    held_at_ms = now_ms if has_gap else min(state.held_at_ms, now_ms)
    return RetentionState(command.default, now_ms if command.is_used else 0, held_at_ms)


def held(state: RetentionState, now_ms: int) -> RetentionState:
    """The state after a restore."""
    return RetentionState(state.default, state.watched_at_ms, max(state.held_at_ms, now_ms))


@lru_cache(maxsize=1024)
def retention_ms(retention: str) -> int | None:
    """The duration of a retention; None for `FOREVER`, and for any text that is no duration."""
    if not re.fullmatch(STORED_RETENTION_PATTERN, retention):
        return None
    total_ms = 1000 * parse_duration_s(retention)
    return total_ms if 0 < total_ms <= RETENTION_MS_MAX else None
