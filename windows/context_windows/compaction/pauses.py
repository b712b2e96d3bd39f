"""Tells from the messages' own times whether a provider's prompt cache has expired.

A compaction normally makes the provider read the whole window again, at a higher price. After a
pause it must do that anyway, so a compaction costs nothing then.
"""

import re
from datetime import UTC, datetime, timedelta
from typing import NamedTuple

from context_windows.window.items import Item

CACHE_LIFETIME_MS = 300_000
"""Claude's default (platform.claude.com, "prompt-caching"). OpenAI's is five to ten minutes."""

_TIME = re.compile(rb'"inserted_at":"([0-9T:.-]{23}Z)"}')
_EPOCH, _MILLISECOND = datetime(1970, 1, 1, tzinfo=UTC), timedelta(milliseconds=1)


class Arrival(NamedTuple):
    """The message that has just joined a window."""

    item: Item
    pause_ms: int
    """The time since the message before it. It is 0 if either time is unknown, and for an answer,
    whose call has just renewed the cache."""


def arrival(item: Item, at_ms: int, earlier_ms: int) -> Arrival:
    """For a message that was written at `at_ms`. `earlier_ms` is the latest time of the messages
    before it. Both count from the Unix epoch, and are 0 if they are unknown."""
    is_known = at_ms and earlier_ms and item.role != "assistant"
    return Arrival(item, max(0, at_ms - earlier_ms) if is_known else 0)


def written_ms(item: Item) -> int:
    """When a message was written, in Unix milliseconds; 0 if it does not say."""
    found = _TIME.fullmatch(item.unedited_body()[-41:])
    return (datetime.fromisoformat(found[1].decode()) - _EPOCH) // _MILLISECOND if found else 0
