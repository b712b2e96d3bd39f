"""Tracks *open* messages: unfinished ones, such as streaming answers. A client updates one by
appending again with the same id.

A message stays open until one of these happens:

- The client marks it as final.
- It times out. The timeout applies only once a newer message exists, because a chat
  may wait for days until a person approves a tool call.
- Too much is appended after it. This limits memory use, because everything after an
  open message is kept in memory.
"""

import msgspec

from context_node.state.shard.accounts import Tab
from context_windows.formats.reading.usage import TokenUsage

# Replicas must agree on these limits, which are part of revision 1 of the state machine.
OPEN_MS = 600_000
"""How long a streaming message can still be updated after its last save. A chat's newest message
has no such time limit."""

FOLLOWERS_MAX, FOLLOWER_BYTES_MAX = 100, 4 << 20
"""How many messages, and how many bytes, may be appended after an answer that is still streaming.
Beyond either limit, the answer can no longer be updated.

This bounds memory use, because those later messages stay in memory until the answer is finished.
"""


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
    """Whether the user sent another message while waiting for this answer. If so, the window shows
    the answer first, because the model had not seen that message."""
    is_recorded: bool = False
    """Whether a snapshot of the window was taken since this streaming message was last saved. If
    so, the message's next update must take another, to keep the window's history accurate."""
    has_cut_bounds: bool = False
    """Unused. Stored records have it at this position."""
    tab: Tab | None = None

    def has_timed_out(self, last_seq: int, now_ms: int) -> bool:
        return self.seq < last_seq and now_ms >= self.saved_at_ms + OPEN_MS
