"""Types for a model's answer while it is being streamed.

The answer is saved repeatedly as it grows, with `"unfinished": true` in its metadata. The final
save replaces that field with an `ending`, such as `completed`. Between saves, the node keeps the
newest text only in memory.
"""

from typing import Annotated, Any, Final, Literal

import msgspec

from context_node.state.api.fields import Count, Seq

Ending = Literal["completed", "stopped", "length", "step_limit", "failed", "abandoned"]
Interruption = Literal["stopped", "failed", "abandoned"]
"""The reasons why a streamed answer can end before the model has finished it."""

LEASE_S: Final = 12
"""How many seconds an app that is streaming an answer may go without a save or a heartbeat. After
that it is presumed dead, and loses its right to write the answer."""

PIECE_CHARS_MAX: Final = 8192
"""The maximum number of unsaved characters that readers of a streaming answer see live. Any further
text appears when the answer is next saved."""


class Piece(msgspec.Struct, frozen=True, forbid_unknown_fields=True, gc=False):
    """Text of a streaming answer that is sent to readers before it has been saved. `seq` identifies
    the answer.

    Each piece holds all the text since the last save, so it does no harm if an earlier piece was
    lost.
    """

    seq: Seq
    offset: Count
    """The position at which `text` begins within its `part` of the answer, in Unicode code points.
    Everything before it has already been saved."""
    text: Annotated[str, msgspec.Meta(max_length=PIECE_CHARS_MAX)]
    part: Count = 0
    """An answer is a list of content blocks, its `parts`. This is the index of the block to which
    `text` is added."""


def with_piece(message: dict[str, Any], piece: Piece) -> dict[str, Any] | None:
    """Return a copy of an unfinished answer (`message`), extended with newly streamed text
    (`piece`).

    Returns None if the piece adds nothing new, or does not follow on from the answer's text.
    """
    parts = message["parts"]
    text = parts[piece.part].get("text") if piece.part < len(parts) else None
    # Pieces and saves can arrive in any order, so the message may already have the piece's text, or
    # still lack the text before it.
    if type(text) is not str or not piece.offset <= len(text) < piece.offset + len(piece.text):
        return None
    if not piece.text.startswith(text[piece.offset :]):
        return None  # The writer has replaced the text since.
    grown = {**parts[piece.part], "text": text[: piece.offset] + piece.text}
    return {**message, "parts": [*parts[: piece.part], grown, *parts[piece.part + 1 :]]}
