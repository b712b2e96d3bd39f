"""Tracks *open* messages: unfinished ones, such as streaming answers. A client updates one by
appending again with the same id.

A message stays open until the client marks it as final or it times out. A chat's newest message
never times out, because a person may take days to approve a tool call in it.

Only a limited amount may be appended after an open message, because everything from there on is
costly to keep. It stays in memory (`Context.tail`), and is copied whenever the context's settings
are backed up or archived.
"""

import msgspec

from context_windows.formats.reading.usage import TokenUsage

# Replicas must agree on these limits, which are part of revision 1 of the state machine.
OPEN_MS = 600_000
"""How long a streaming message can still be updated after its last save. A chat's newest message
has no such time limit."""

FOLLOWERS_MAX, FOLLOWER_BYTES_MAX = 100, 4 << 20
"""How many messages, and how many bytes, may follow a streaming message before it stops accepting
updates. They are limited because they are all kept in memory until it is final."""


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
    """Whether the user sent another message before this answer arrived. The window then shows the
    answer ahead of that message."""
    is_recorded: bool = False
    """Whether a snapshot of the window was taken after this streaming message was last saved.

    Snapshots let clients look up past windows. The message's next update would make that snapshot
    outdated, so it must take a new one.
    """
    has_cut_bounds: bool = False
    """Whether this streaming message still needs an exact count of the tokens it would take if
    truncated. Until then, only upper bounds are stored."""

    def has_timed_out(self, last_seq: int, now_ms: int) -> bool:
        return self.seq < last_seq and now_ms >= self.saved_at_ms + OPEN_MS
