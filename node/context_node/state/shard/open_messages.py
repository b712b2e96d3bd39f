"""The open messages of a context: those that a save with the same id replaces.

A message stays open wherever it stands, until a save seals it or it times out. The newest message
of a context does not time out, because a person may take days to approve a call in it.

Invariant: a context has the rows from its first open message on in memory (`Context.tail`), and
archives and backups copy them with its record. So their number and their size have limits.
"""

import msgspec

from context_windows.formats.reading.usage import TokenUsage

OPEN_MS = 600_000
"""Time after its last save at which a message is sealed if a newer one exists, revision 1."""

FOLLOWERS_MAX, FOLLOWER_BYTES_MAX = 100, 4 << 20
"""Number and size of the newer messages above which a message is sealed, revision 1."""


class OpenMessage(msgspec.Struct, array_like=True):
    """What is needed to replace a message, besides its row."""

    seq: int
    id: str
    saved_at_ms: int
    revision: int = 0
    """How often it was replaced."""
    usage: TokenUsage | None = None
    """Its share of the history's usage."""
    is_late: bool = False
    """Whether it stands before a newer question; see `Info.precedes`."""
    is_recorded: bool = False
    """Whether the record of the last rewrite has it in its window."""
    has_cut_bounds: bool = False
    """Whether it has upper bounds for the costs of its cuts, as deltas leave it."""

    def has_timed_out(self, last_seq: int, now_ms: int) -> bool:
        return self.seq < last_seq and now_ms >= self.saved_at_ms + OPEN_MS
