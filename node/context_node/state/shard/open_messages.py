"""Tracks *open* messages: unfinished ones, such as streaming answers. A client updates one by
appending again with the same id.

A message stays open until one of these happens:

- The client marks it as final.
- It times out. A chat's newest message never does, because a person may take days to
  approve a tool call in it.
- Too much is appended after it. All those later messages must stay in memory, and be
  backed up and archived repeatedly, for as long as it is open.
"""

import msgspec

from context_windows.formats.reading.usage import TokenUsage

# Replicas must agree on these limits, which are part of revision 1 of the state machine.
OPEN_MS = 600_000
"""How long a streaming message can still be updated after its last save. A chat's newest message
has no such time limit."""

FOLLOWERS_MAX, FOLLOWER_BYTES_MAX = 100, 4 << 20
"""A streaming message stops accepting updates once too many newer messages, or bytes, have been
appended to its chat. These limits bound memory use, because the newer messages stay in memory until
the streaming one is final."""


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
    """Whether the user sent a second message while waiting for this answer. The window then puts
    the answer before that second message, although it was stored later."""
    is_recorded: bool = False
    """Whether this streaming message, as last saved, is part of a snapshot of the window. If so,
    updating the message requires a new snapshot.

    Snapshots let clients look up what a window held in the past.
    """
    has_cut_bounds: bool = False
    """Whether some of this streaming message's token counts are still upper bounds rather than
    exact. This concerns only the counts for its truncated forms, which are used when the whole
    message does not fit a window."""

    def has_timed_out(self, last_seq: int, now_ms: int) -> bool:
        return self.seq < last_seq and now_ms >= self.saved_at_ms + OPEN_MS
