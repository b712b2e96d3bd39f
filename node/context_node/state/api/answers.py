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
"""The metadata field in which a streaming answer stores the id of its lease. The app's worker that
writes the answer keeps renewing that lease, to show that it is alive."""

Ending = Literal["completed", "stopped", "length", "failed", "abandoned"]
Interruption = Literal["stopped", "failed", "abandoned"]
"""The endings of an answer that the model did not finish."""

LEASE_LEVEL: Final = 3
"""The feature level (the protocol version that all nodes support) that a cluster needs for two
features of live answers: leases, which detect a dead writer, and streaming text before it is
saved."""

LEASE_S: Final = 12
"""The seconds for which the writer of a streaming answer may stay silent. If it neither saves the
answer nor renews its lease in that time, the lease expires."""

RENEW_S: Final = LEASE_S // 2
"""The seconds between the requests by which the writer of a streaming answer shows that it is
alive. The server holds such a request open for at most this long."""

PIECE_CHARS_MAX: Final = 8192
"""The maximum number of characters that a live answer may stream to its readers between two saves.
Readers get any further text with the next save."""


class Piece(msgspec.Struct, frozen=True, forbid_unknown_fields=True, gc=False):
    """The text that the unfinished answer `seq` has gained since its last save. Each piece replaces
    the previous one, so a lost piece leaves no gap."""

    seq: Seq
    offset: Count
    """Where the new text begins: the number of Unicode code points that are already saved in this
    part of the answer."""
    text: Annotated[str, msgspec.Meta(max_length=PIECE_CHARS_MAX)]
    part: Count = 0
    """Which of the answer's `parts` the new text extends, counted from 0."""


class Renewal(msgspec.Struct, frozen=True, forbid_unknown_fields=True, gc=False):
    """A heartbeat from the writer of a streaming answer, which renews its lease (its right to write
    the answer). `followed` and `draft_seq` repeat the previous response. The server waits up to
    `wait_s` seconds for either to change, or for the lease to end, before it responds."""

    wait_s: Annotated[float, msgspec.Meta(ge=0, le=RENEW_S)] = 0
    followed: bool = False
    draft_seq: Count = 0
    seq: Count = 0
    """The seq of the newest message in the exchange that is being answered. Leases exist only in
    memory, so a newly elected leader learns this number from the writer."""


LeaseStatus = Literal["held", "stopped", "lost"]


class LeaseView(msgspec.Struct, frozen=True, gc=False):
    """Tells the writer of a streaming answer whether it may go on writing, and whether anyone is
    watching."""

    status: LeaseStatus
    """Whether the writer of an answer may go on. `held`: yes. `stopped`: a user wants the answer to
    end. `lost`: the lease has expired or was released, or another worker has it."""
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
