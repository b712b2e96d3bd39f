"""Tracks open messages, such as streaming answers, which an append with the same id replaces.

A message stays open until a save seals (finalizes) it or it times out. The newest message of a
context does not time out, because a person may take days to approve a tool call in it.

Invariant: all rows from a context's first open message on are in memory (`Context.tail`), and
archives and backups copy them with its record. So their number and size are limited.
"""

import msgspec

from context_windows.formats.reading.usage import TokenUsage

OPEN_MS = 600_000
"""How long after its last save an unfinished message becomes final, if a newer message exists. Part
of revision 1 of the state machine."""

FOLLOWERS_MAX, FOLLOWER_BYTES_MAX = 100, 4 << 20
"""An unfinished message becomes final once more than this many messages or bytes follow it. Part of
revision 1 of the state machine."""


class OpenMessage(msgspec.Struct, array_like=True):
    """The state of a message that can still be updated, such as a streaming answer."""

    seq: int
    id: str
    saved_at_ms: int
    revision: int = 0
    """The number of times that the message has been updated."""
    usage: TokenUsage | None = None
    """The token usage that this message has added to the context's totals."""
    is_late: bool = False
    """Whether this answer arrived after the user's next message, and was placed before it in the
    window."""
    is_recorded: bool = False
    """Whether the most recently recorded window includes this message."""
    has_cut_bounds: bool = False
    """Whether the token counts of the message's truncated forms are only upper bounds, as they are
    after a delta."""

    def has_timed_out(self, last_seq: int, now_ms: int) -> bool:
        return self.seq < last_seq and now_ms >= self.saved_at_ms + OPEN_MS
