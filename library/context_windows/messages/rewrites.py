"""Tracks changes to earlier messages of a window, to find the reasoning that they invalidate.

Claude rejects its own thinking blocks if anything before them differs from the request that
produced them. Thinking that precedes the first change stays valid, and so does the prompt cache up
to that point.
"""

from collections.abc import Sequence
from typing import NamedTuple

REWRITES_MAX = 8
"""The maximum number of changes to earlier messages that a window records separately. Further
changes are merged with the newest record."""


class Rewrite(NamedTuple):
    """A change to a window other than an append, such as the eviction of old messages."""

    first_seq: int
    """The sequence number of the first message that follows the point at which the window was
    changed."""
    last_seq: int
    """The sequence number of the newest finished message at the time of the change."""
    version: int = 0
    """The version of the context after the change."""


def with_rewrite(rewrites: Sequence[Rewrite], new: Rewrite) -> tuple[Rewrite, ...]:
    """Add a change to a window's list of changes. The new entry replaces those that start at the
    same message or later, because it covers them."""
    earlier = [each for each in rewrites if each.first_seq < new.first_seq]
    if len(earlier) >= REWRITES_MAX:
        new = new._replace(first_seq=earlier.pop().first_seq)
    return *earlier, new


def is_overtaken(rewrites: Sequence[Rewrite], seq: int | None, window_version: int | None) -> bool:
    """Whether anything before the message with sequence number `seq` has changed since the model
    wrote that message. Claude then rejects the message's thinking blocks.

    `rewrites` are the window's past changes. `window_version` is the version of the window that the
    model read, if known. `seq` is None for a summary, which every change affects.
    """
    return any(
        seq is None
        or first_seq <= seq <= last_seq
        or (seq > last_seq and window_version is not None and window_version < version)
        for first_seq, last_seq, version in rewrites
    )


def agree_through(first: Sequence[Rewrite], second: Sequence[Rewrite], seq: int) -> bool:
    """Whether two lists of changes have the same effect on all messages up to `seq`."""

    def reaching(rewrites: Sequence[Rewrite]) -> list[Rewrite]:
        return [each for each in rewrites if each.first_seq <= seq or each.last_seq < seq]

    return reaching(first) == reaching(second)
