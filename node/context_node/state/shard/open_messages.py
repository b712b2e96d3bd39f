"""Tracks open messages, such as streaming answers, which an append with the same id replaces.

A message stays open until a save seals (finalizes) it or it times out. The newest message of a
context does not time out, because a person may take days to approve a tool call in it.

Invariant: all rows from a context's first open message on are in memory (`Context.tail`), and
archives and backups copy them with its record. So their number and size are limited.
"""

import msgspec

from context_windows.formats.reading.usage import TokenUsage

# Replicas must agree on these limits, which are part of revision 1 of the state machine.
OPEN_MS = 600_000
"""How long a streaming message can still be updated after its last save. A chat's newest message
has no such time limit."""

FOLLOWERS_MAX, FOLLOWER_BYTES_MAX = 100, 4 << 20
"""A streaming message can no longer be updated once more than this many messages, or bytes, have
been appended after it."""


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
    """Whether a snapshot of the window has been stored since this streaming message was last saved.
    If so, its next update must store a new snapshot."""
    has_cut_bounds: bool = False
    """Whether the message has only upper bounds for the tokens that it would take if compaction
    truncated it. This is the case after a save that sent only the new text."""

    def has_timed_out(self, last_seq: int, now_ms: int) -> bool:
        return self.seq < last_seq and now_ms >= self.saved_at_ms + OPEN_MS
