"""What the arrangement makes and the dialects write: turns, in which each call has its results."""

from collections.abc import Collection, Sequence
from typing import Any

import msgspec

from context_node.formats.cache_marks import Marked
from context_node.formats.seams import CrossesSeam, Seam
from context_node.messages.parts import RESULT, Piece
from context_node.messages.shapes import Message

SYSTEM, USER, ASSISTANT = "system", "user", "assistant"

OPENING_TEXT = "[start]"
"""The question before a model's first words if the conversation has none: some providers require
that a user speaks first, and all require it before a call."""

RECEIVED_TEXT = "[results received]"
"""The model's turn between results and a user's words, where one message cannot have both."""


class Turn(msgspec.Struct, gc=False):
    """What one speaker says without a break. Results stand in their calls, not here."""

    speaker: str
    message: Message
    """The message with which it began."""
    pieces: list[Piece]
    """Empty in a history, for a result whose call is elsewhere. `calls` then has a stand-in."""
    calls: list[Piece] = []
    """Those of the pieces that are calls."""
    results: list[Piece] = []
    """Those of the calls, as they arrived."""


class Arrangement(msgspec.Struct):
    """The turns behind a seam, for a dialect to write."""

    turns: list[Turn]
    seam: Seam
    """Its members for dialects stand before the turns. The dialect moves them."""
    waiting: Sequence[Piece] = ()
    """Calls at the end without a result."""
    marked: list[Marked] = []
    """The dialect adds its blocks that have cache marks, in their order."""


Entry = tuple[int | None, int | None, str, str]
"""Of `omitted`: seq, part, why, and the setting or ""."""


class Omissions:
    """How a request differs from its messages: all that is left out, changed or added.

    `why` is a few words. An entry is there once, however often it is added.
    """

    def __init__(self) -> None:
        self._entries: dict[Entry, None] = {}
        self._parts: set[tuple[int, int, bool]] = set()

    def add(self, piece: Piece, why: str) -> None:
        """Report that a piece is left out, or that its content is changed."""
        self._parts.add((id(piece.message["parts"]), piece.position, piece.kind == RESULT))
        self.add_message(piece.message, why, piece.position)

    def add_message(self, message: Message, why: str, part: int | None = None) -> None:
        """Report a change of a message, or of the part at a position, that leaves the content as
        it is: another role, place or id."""
        self._entries[message["seq"], part, why, message.get("setting", "")] = None

    def add_tool(self, position: int, why: str) -> None:
        """Report a change of an element of the setting `tools`."""
        self._entries[None, position, why, "tools"] = None

    def has(self, piece: Piece) -> bool:
        """Whether `add` has reported the piece, or something inside it."""
        if not self._parts:
            return False
        key = (id(piece.message["parts"]), piece.position)
        return (*key, False) in self._parts or (
            piece.kind == RESULT and (*key, True) in self._parts
        )

    def entries(self) -> Collection[Entry]:
        return self._entries.keys()


AS_USER = "system text sent as a user's"


def system_before_user(
    messages: list[dict[str, Any]], systems: Sequence[Message], seam: Seam, omitted: Omissions
) -> list[dict[str, Any]]:
    """Messages where system text must have an answer behind it, or nothing: the text is a user's if
    the answer was left out. `systems` are the stored messages of those with the role `system`."""
    # The app goes on with a user's message if the answer that was left out is the last message.
    user_goes_on = seam.ends_with == ASSISTANT
    roles = [message["role"] for message in messages] + [USER if user_goes_on else ""]
    if seam.role == SYSTEM and roles[0] == USER:
        raise CrossesSeam
    if user_goes_on and roles[-2:] == [SYSTEM, USER]:
        seam.is_firm = False
    stored = iter(systems)
    has_begun = bool(seam.role)
    settled = []
    for message, after in zip(messages, roles[1:], strict=True):
        origin = next(stored) if message["role"] == SYSTEM else None
        if has_begun and origin is not None and after == USER:
            message = {**message, "role": USER}
            omitted.add_message(origin, AS_USER)
        has_begun = has_begun or message["role"] != SYSTEM
        settled.append(message)
    return settled


def left_out(pieces: Sequence[Piece]) -> str:
    """The text in place of a user's message of which nothing can be sent. Without it the model
    would have no question to answer."""
    return f"[{', '.join(piece.part['type'] for piece in pieces)} left out]"
