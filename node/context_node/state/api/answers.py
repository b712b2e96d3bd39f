"""The terms of an answer in progress: its draft, its writer's lease, its live text and its ending.

A *draft* is an open message whose metadata has `"unfinished": true`. Its last revision has an
`ending` there instead. Both are ordinary metadata, so every format, the archive and a backup carry
them. Leases and live text exist only in memory, and never reach the state machine.
"""

from collections.abc import Mapping
from typing import Annotated, Any, Final, Literal

import msgspec

from context_node.state.api.fields import Count, Seq

UNFINISHED: Final = "unfinished"
ENDING: Final = "ending"
LEASE: Final = "lease"
"""The field of a draft's metadata that has the id of its writer's lease."""

Ending = Literal["completed", "stopped", "length", "failed", "abandoned"]
Interruption = Literal["stopped", "failed", "abandoned"]
"""The endings of an answer that the model did not finish."""

LEASE_LEVEL: Final = 3
"""The feature level from which all nodes know the calls for leases and live text."""

LEASE_S: Final = 12
"""Time without a renewal or a save after which a lease expires."""

RENEW_S: Final = LEASE_S // 2
"""Interval at which a writer renews its lease, and so the longest time that a renewal waits."""

PIECE_CHARS_MAX: Final = 8192
"""Maximum length of a draft's live text. More text is shown when it is saved."""


class Piece(msgspec.Struct, frozen=True, forbid_unknown_fields=True, gc=False):
    """Live text of the draft `seq`: all that was written since its last save. A piece replaces the
    one before it, so a lost piece leaves no hole."""

    seq: Seq
    offset: Count
    """The length of the part's saved text, in Unicode code points."""
    text: Annotated[str, msgspec.Meta(max_length=PIECE_CHARS_MAX)]
    part: Count = 0
    """The index of the text or reasoning in the stored message's `parts`."""


class Renewal(msgspec.Struct, frozen=True, forbid_unknown_fields=True, gc=False):
    """What the holder of a lease knows. The response waits for at most `wait_s` seconds, until the
    lease is no longer held, or `followed` or `draft_seq` differs."""

    wait_s: Annotated[float, msgspec.Meta(ge=0, le=RENEW_S)] = 0
    followed: bool = False
    draft_seq: Count = 0
    seq: Count = 0
    """The newest message of the turn, which a new leader does not know."""


LeaseStatus = Literal["held", "stopped", "lost"]


class LeaseView(msgspec.Struct, frozen=True, gc=False):
    """The state of a lease."""

    status: LeaseStatus
    """`stopped`: a user wants the answer to end. `lost`: the lease has expired or was released, or
    another worker has it."""
    followed: bool = False
    """Whether a stream follows its draft, so that live text is worth sending."""
    draft_seq: Count = 0
    """Its draft; 0 if it has none, or if the draft was sealed or erased."""


def with_piece(message: dict[str, Any], piece: Piece) -> dict[str, Any] | None:
    """Return a copy of a stored message with the live text, or None if the piece adds nothing.

    Pieces and saves travel apart. So the message may already have some or all of the piece's text,
    or still lack the text before it.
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
