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
"""How often the leader writes its current time to the Raft log, while any context can expire. A gap
in these entries reveals an outage, after which expiry is suspended."""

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
    """The time in the leader's last periodic log entry, by which outages and clock jumps are
    detected. 0 while no context can expire."""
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
    """A periodic log entry with the leader's time and the cluster's default retention. A gap
    between these entries reveals an outage, which must not make contexts expire. `is_used` says
    whether any context can expire."""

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
    """Return a shard's retention state after the leader's periodic time entry. If the previous
    entry is too far off, as after an outage or a clock jump, the expiry of contexts is
    suspended."""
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
