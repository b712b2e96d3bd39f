"""Types for an answer that is being streamed: its draft, its writer's lease and its unsaved text.

A *draft* is a message that can still be updated and has `"unfinished": true` in its metadata. Its
last revision has an `ending` there instead. Both are ordinary metadata, so every format, the
archive and backups carry them. Leases and unsaved text exist only in memory, and never reach the
state machine.
"""

from collections.abc import Mapping
from typing import Annotated, Any, Final, Literal

import msgspec

from context_node.state.api.fields import Count, Seq

UNFINISHED: Final = "unfinished"
ENDING: Final = "ending"
LEASE: Final = "lease"
"""The metadata field in which an unfinished answer names its writer's lease."""

Ending = Literal["completed", "stopped", "length", "failed", "abandoned"]
Interruption = Literal["stopped", "failed", "abandoned"]
"""The endings of an answer that the model did not finish."""

LEASE_LEVEL: Final = 3
"""The cluster feature level from which all nodes support writer leases and streaming of unsaved
text."""

LEASE_S: Final = 12
"""Time without a renewal or a save after which a lease expires."""

RENEW_S: Final = LEASE_S // 2
"""How often the writer of an answer renews its lease. This is also the longest that a renewal
request waits."""

PIECE_CHARS_MAX: Final = 8192
"""The maximum length of an answer's unsaved text that is streamed. Any more appears with the next
save."""


class Piece(msgspec.Struct, frozen=True, forbid_unknown_fields=True, gc=False):
    """The text that the unfinished answer `seq` has gained since its last save. Each piece replaces
    the previous one, so a lost piece leaves no gap."""

    seq: Seq
    offset: Count
    """The length of the part's saved text, in Unicode code points."""
    text: Annotated[str, msgspec.Meta(max_length=PIECE_CHARS_MAX)]
    part: Count = 0
    """The index of the text or reasoning in the stored message's `parts`."""


class Renewal(msgspec.Struct, frozen=True, forbid_unknown_fields=True, gc=False):
    """Renews the lease on an answer, with the state that its writer last saw. The response waits up
    to `wait_s` seconds for the lease to end, or for `followed` or `draft_seq` to change."""

    wait_s: Annotated[float, msgspec.Meta(ge=0, le=RENEW_S)] = 0
    followed: bool = False
    draft_seq: Count = 0
    seq: Count = 0
    """The newest message of the current turn. The writer sends it because a new leader does not
    know it."""


LeaseStatus = Literal["held", "stopped", "lost"]


class LeaseView(msgspec.Struct, frozen=True, gc=False):
    """The state of a lease."""

    status: LeaseStatus
    """`stopped`: a user wants the answer to end. `lost`: the lease has expired or was released, or
    another worker has it."""
    followed: bool = False
    """Whether anyone is streaming the answer, so that unsaved text is worth sending."""
    draft_seq: Count = 0
    """The seq of the unfinished answer, or 0 if there is none or it has been finalized or
    erased."""


def with_piece(message: dict[str, Any], piece: Piece) -> dict[str, Any] | None:
    """Return a copy of a stored message extended by streamed text, or None if the piece adds
    nothing.

    Streamed text and saves can arrive in any order, so the message may already have some of the
    piece's text, or still lack the text before it.
    """
    parts = message["parts"]
    text = parts[piece.part].get("text") if piece.part < len(parts) else None
    if type(text) is not str or not piece.offset <= len(text) < piece.offset + len(piece.text):
        return None
    if not piece.text.startswith(text[piece.offset :]):
        return None  # The writer has replaced the text since.
    grown = {**parts[piece.part], "text": text[: piece.offset] + piece.text}
    return {**message, "parts": [*parts[: piece.part], grown, *parts[piece.part + 1 :]]}


def is_empty_answer(message: Mapping[str, Any]) -> bool:
    """Whether a stored message is an answer that was interrupted before its first word."""
    beside_answer = "step-start", "data-", "source-", "reasoning"
    return message["metadata"].get(ENDING, "completed") != "completed" and all(
        part["type"].startswith(beside_answer) or part.get("text") == ""
        for part in message["parts"]
    )
