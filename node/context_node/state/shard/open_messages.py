"""Tracks *open* messages: unfinished ones, such as streaming answers, which a client can update by
appending again with the same id.

A message stays open until the client marks it as final or it times out. A chat's newest message
never times out, because a person may take days to approve a tool call in it.

An open message and all messages after it are kept in memory (`Context.tail`). Backups and the
archive also copy them along with the context's settings. That is why only a limited amount may be
appended after an open message.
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
    """The billed token usage reported for this streaming message so far. It is already included in
    the context's totals, so a later save must not count it again."""
    is_late: bool = False
    """Whether this answer arrived after the user's next message, and was placed before it in the
    window."""
    is_recorded: bool = False
    """Whether a snapshot of the window has been stored since this streaming message was last saved.
    If so, its next update must store a new snapshot."""
    has_cut_bounds: bool = False
    """Whether the token counts for truncated forms of this streaming message are only upper bounds.
    Compaction uses those counts when it shortens a long message. A save that sends only the new
    text may skip computing them exactly."""

    def has_timed_out(self, last_seq: int, now_ms: int) -> bool:
        return self.seq < last_seq and now_ms >= self.saved_at_ms + OPEN_MS
