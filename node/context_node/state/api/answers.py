"""Types for a model's answer while it is being streamed.

The app saves the answer repeatedly as it grows, with `"unfinished": true` in its metadata. The
final save replaces that field with an `ending`, such as `completed`.

Between saves, the app can send heartbeats, and new text for clients that are watching. The node
keeps both only in memory.
"""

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
"""The reasons why a streamed answer can end before the model has finished it."""

LEASE_LEVEL: Final = 3
"""The version of the cluster's protocol that introduced leases (the locks that apps hold while they
generate an answer) and the streaming of unsaved text. Both need the whole cluster to be upgraded to
it."""

LEASE_S: Final = 12
"""How many seconds an app that is streaming an answer may go without a save or a heartbeat. After
that it is presumed dead, and loses its right to write the answer."""

RENEW_S: Final = LEASE_S // 2
"""The seconds between the heartbeats that an app sends while it streams an answer. Heartbeats can
be long polls, and this is also their maximum wait."""

PIECE_CHARS_MAX: Final = 8192
"""The maximum number of unsaved characters that readers of a streaming answer see live. Any further
text appears when the app next saves the answer."""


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


class Renewal(msgspec.Struct, frozen=True, forbid_unknown_fields=True, gc=False):
    """A heartbeat that an app sends while it streams an answer. It renews the app's lease, the
    exclusive right to write that answer.

    The server waits up to `wait_s` seconds before it responds. It responds early if the lease ends,
    or if one of these values changes:

    - `followed`: whether anyone is watching the answer.
    - `draft_seq`: the seq of the unfinished answer.

    Copy both values from the previous response.
    """

    wait_s: Annotated[float, msgspec.Meta(ge=0, le=RENEW_S)] = 0
    followed: bool = False
    draft_seq: Count = 0
    seq: Count = 0
    """The seq of the last message that the app has written while answering a question. Before it
    has written any, this is the question's seq.

    The app repeats it in every keep-alive request, so that a newly elected leader learns it too.
    """


LeaseStatus = Literal["held", "stopped", "lost"]


class LeaseView(msgspec.Struct, frozen=True, gc=False):
    """Tells the writer of a streaming answer whether it may go on writing, and whether anyone is
    watching."""

    status: LeaseStatus
    """Whether the app may continue to write its streaming answer.

    - `held`: Yes.
    - `stopped`: No, a user has asked to stop the answer.
    - `lost`: No, the right to write has expired, was released, or has passed to
      another of the app's processes.
    """
    followed: bool = False
    """Whether any client is watching the answer live. If not, your app only needs to save the
    answer, and can skip the live updates."""
    draft_seq: Count = 0
    """The seq of the message in which the streaming answer is being saved. It is 0 if there is no
    such unfinished message."""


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
