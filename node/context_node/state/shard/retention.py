"""Decides when an idle context expires.

A retention is a duration such as `30d`, or `forever`. A context uses its own retention, or else its
policy's, or else the cluster's. The time runs from the last write; reads do not count.

After a restore, an outage or a clock jump, contexts look idle although no client could write.
Expiry is then suspended for `HOLD_MS`, or for a context's retention if that is shorter.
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
"""The interval at which a shard's leader writes its current time to the Raft log, if any context
has a retention period. A gap between these entries reveals an outage, which must not cause idle
contexts to be deleted."""

GAP_MS: Final = 3 * WATCH_MS
"""The leader regularly writes its time to the Raft log. If two such times are further apart than
this, an outage or a clock jump is assumed, and the expiry of idle contexts is suspended."""

HOLD_MS: Final = 86_400_000


class RetentionState(msgspec.Struct, frozen=True, array_like=True):
    """A shard's state for expiring idle contexts: the default retention, and the times that reveal
    an outage or a clock jump."""

    default: str = ""
    """How long idle contexts are kept if neither they nor their policy say so, such as `30d`. Empty
    if the cluster has no default."""
    watched_at_ms: int = 0
    """The leader regularly writes its time to the Raft log, so that outages and clock jumps can be
    detected. This is the last time that it wrote, or 0 while no context can expire."""
    held_at_ms: int = 0
    """The time of the last restore, outage or clock jump. Such events make contexts look idle, so
    expiry is suspended for a while afterwards."""

    def is_plausible(self, now_ms: int) -> bool:
        """Return whether `now_ms` is close to the time that the leader last wrote to the Raft log.
        If it is not, there has been an outage or a clock jump."""
        return abs(now_ms - self.watched_at_ms) <= GAP_MS

    def held_until_ms(self, duration_ms: int) -> int:
        """Return the time at which contexts may expire again after the last restore, outage or
        clock jump. The pause lasts for their retention period, `duration_ms`, but no more than a
        day."""
        return self.held_at_ms + min(duration_ms, HOLD_MS)


class WatchRetention(msgspec.Struct, frozen=True, array_like=True, tag="retention/1"):
    """A periodic log entry with the leader's time and the cluster's default retention. A gap
    between these entries reveals an outage, which must not make contexts expire. `is_used` says
    whether any context can expire."""

    at_ms: int
    default: str
    is_used: bool


class ForgetKeys(msgspec.Struct, frozen=True, array_like=True, tag="forget-keys/1"):
    """A command that expires all of a shard's idempotency keys from before `before_ms`. It also
    deletes their rows for one batch of contexts: those whose database keys run from `first` to
    `last`."""

    at_ms: int
    before_ms: int
    first: int
    last: int


def watched(state: RetentionState, command: WatchRetention) -> RetentionState:
    """Apply the heartbeat command with which the leader regularly logs its time, and return the new
    retention state.

    A large gap since the previous heartbeat means an outage or a clock jump. The expiry of idle
    contexts is then suspended for a while.
    """
    # Use the leader's time, because the shard's clock stays ahead once a wrong clock has advanced
    # it.
    now_ms = command.at_ms
    has_gap = state.watched_at_ms and not state.is_plausible(now_ms)
    held_at_ms = now_ms if has_gap else min(state.held_at_ms, now_ms)
    return RetentionState(command.default, now_ms if command.is_used else 0, held_at_ms)


def held(state: RetentionState, now_ms: int) -> RetentionState:
    """Return a copy of `state` in which the expiry of idle contexts is paused, starting at
    `now_ms`. This keeps restored contexts from being deleted as idle straight away."""
    return RetentionState(state.default, state.watched_at_ms, max(state.held_at_ms, now_ms))


@lru_cache(maxsize=1024)
def retention_ms(retention: str) -> int | None:
    """Convert a retention period such as "30d" to milliseconds. Return None, meaning no expiry, for
    "forever" and for any invalid value."""
    if not re.fullmatch(STORED_RETENTION_PATTERN, retention):
        return None
    total_ms = 1000 * parse_duration_s(retention)
    return total_ms if 0 < total_ms <= RETENTION_MS_MAX else None
