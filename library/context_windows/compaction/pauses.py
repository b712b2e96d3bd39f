"""Uses the timestamps of messages to detect that a provider's prompt cache has expired.

A compaction normally makes the provider read the whole window again, at a higher price. After a
long pause, the provider must do that anyway, so a compaction costs nothing extra.
"""

import re
from datetime import UTC, datetime, timedelta
from typing import NamedTuple

from context_windows.window.items import Item

_TIME = re.compile(rb'"inserted_at":"([0-9T:.-]{23}Z)"}')
_EPOCH, _MILLISECOND = datetime(1970, 1, 1, tzinfo=UTC), timedelta(milliseconds=1)


class Arrival(NamedTuple):
    """A message that was just appended to a window, and the length of the pause before it."""

    item: Item
    pause_ms: int
    """The time since the previous message. It is 0 if either timestamp is unknown. It is also 0 for
    an assistant message, because generating that message has just renewed the prompt cache."""


def arrival(item: Item, at_ms: int, earlier_ms: int) -> Arrival:
    """Create the `Arrival` of a message that was written at `at_ms`. `earlier_ms` is the latest
    timestamp of the earlier messages. Both are Unix milliseconds, or 0 if unknown."""
    is_known = at_ms and earlier_ms and item.role != "assistant"
    return Arrival(item, max(0, at_ms - earlier_ms) if is_known else 0)


def written_ms(item: Item) -> int:
    """Return a message's `inserted_at` time in Unix milliseconds, or 0 if it has no timestamp."""
    found = _TIME.fullmatch(item.unedited_body()[-41:])
    return (datetime.fromisoformat(found[1].decode()) - _EPOCH) // _MILLISECOND if found else 0
