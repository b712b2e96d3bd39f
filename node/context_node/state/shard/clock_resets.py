"""Repairs timestamps that lie in the future because a node's clock once ran ahead.

An administrator must request the repair, since a node cannot tell whether its clock was ahead then
or is behind now. The creation times of messages and contexts are never changed.
"""

from typing import Final

import msgspec

from context_node.state.shard.compactor_runs import HOUR_MS
from context_node.state.shard.context import ContextMeta

SKEW_MS: Final = 30_000
"""How far a timestamp may lie in the future before we conclude that a clock was wrong. Smaller
differences are tolerated, because network delay can explain them."""


def is_ahead(meta: ContextMeta, now_ms: int) -> bool:
    """Return whether any of a context's timestamps lies in the future, as happens after a node's
    clock was wrong."""
    times = [meta.updated_at_ms, meta.last_message_at_ms, meta.keys.since_ms]
    if (run := meta.window.run) is not None:
        times += [
            run.since_ms,
            max(run.until_ms, run.retry_at_ms) - 2 * HOUR_MS,
        ]  # A run may last 1 h.
    return max(times) > now_ms + SKEW_MS


def reset_times(meta: ContextMeta, now_ms: int) -> None:
    """Repair a context's timestamps after a clock has run ahead. Those in the future are set to
    `now_ms`. The timers that schedule its summaries are reset too."""
    meta.updated_at_ms = min(meta.updated_at_ms, now_ms)
    meta.last_message_at_ms = min(meta.last_message_at_ms, now_ms)
    meta.tombstoned_at_ms = meta.tombstoned_at_ms and min(meta.tombstoned_at_ms, now_ms)
    meta.keys.since_ms = 0
    if (run := meta.window.run) is not None:
        meta.window.run = msgspec.structs.replace(
            run, until_ms=0, since_ms=now_ms, count=0, retry_at_ms=0
        )
    meta.revision += 1
