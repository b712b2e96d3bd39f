"""The entries of `omitted`: how a request differs from its messages.

A message goes back as it came, or `Omissions` reports why not. A piece of a message that came in
the request's format has that message as its `original`. A dialect writes the piece from there, with
all that the store does not know, unless `Omissions.has` it: so a step that changes a piece must
report it, or the change is not sent.
"""

from collections.abc import Collection, Sequence
from typing import Literal, NamedTuple

from context_windows.formats.turns import OPTIONS, TRANSLATED, are_of_one_message, unknown_fields
from context_windows.messages.outputs import contents
from context_windows.messages.parts import CALL, MEDIA, REASONING, RESULT, TEXT, Piece
from context_windows.messages.shapes import Message

OmissionCode = Literal[
    # The model does not get it.
    "media_unsupported",
    "media_over_limit",
    "media_unreadable",
    "reasoning_dropped",
    "part_dropped",
    "field_dropped",
    "tool_dropped",
    "call_missing",
    "superseded",
    "blank",
    # The model gets it in another form.
    "truncated",
    "citation_changed",
    "cache_mark_changed",
    "role_changed",
    "renamed",
    "moved",
    "joined",
    "converted",
    # The model gets something that no message has.
    "result_missing",
    "placeholder_added",
]
"""The kind of an entry, for programs. docs/using/formats.md, "What was changed", defines each."""


class Reason(NamedTuple):
    """The code of an entry, and a few words for people."""

    code: OmissionCode
    why: str


Entry = tuple[int | None, int | None, OmissionCode, str, str]
"""Of `omitted`: seq, part, code, why, and the setting or ""."""

AS_USER = "system text sent as a user's"
NAMES_CHARS_MAX = 200
SIGNATURE_LOST = "a signature left out"
_UNSIGNED_CALLS = ("anthropic", "bedrock", "openai-responses")
_UNSIGNED_TEXTS = (*_UNSIGNED_CALLS, "openai")
"""Formats without a place for the signature of a call, and for that of a text."""


class Omissions:
    """All that is left out, changed or added. An entry that is added twice is there once."""

    def __init__(self) -> None:
        self._entries: dict[Entry, None] = {}
        self._parts: set[tuple[int, int, bool]] = set()

    def add(self, piece: Piece, code: OmissionCode, why: str) -> None:
        """Report that a piece is left out, or that its content is changed."""
        self._parts.add((id(piece.message["parts"]), piece.position, piece.kind == RESULT))
        self.add_message(piece.message, code, why, piece.position)

    def add_dropped(self, piece: Piece, why: str) -> None:
        """Report a piece of any kind for which the request has no place."""
        if piece.kind == MEDIA:
            self.add(piece, "media_unsupported", why)
        else:
            self.add(piece, "reasoning_dropped" if piece.kind == REASONING else "part_dropped", why)

    def add_message(
        self, message: Message, code: OmissionCode, why: str, part: int | None = None
    ) -> None:
        """Report a change of a message, or of the part at a position, that leaves the content as
        it is: another role, place or id."""
        self._entries[message["seq"], part, code, why, message.get("setting", "")] = None

    def add_tool(self, position: int, code: OmissionCode, why: str) -> None:
        """Report a change of an element of the setting `tools`."""
        self._entries[None, position, code, why, "tools"] = None

    def add_joined(self, pieces: Sequence[Piece]) -> None:
        """Report the messages that have become one with others. `pieces` are those of that one. It
        is no change if a format keeps in one message what another has in several, such as
        results."""
        if len(pieces) < 2 or are_of_one_message(pieces):
            return
        speakers = {id(piece.message) for piece in pieces if piece.kind in (TEXT, MEDIA)}
        for piece in pieces:
            if piece.original is not None or (len(speakers) > 1 and id(piece.message) in speakers):
                self.add_message(piece.message, "joined", "joined with a neighbour")

    def add_lost_fields(self, message: Message, pieces: Sequence[Piece], format: str) -> None:
        """Report the members that a message loses because it is not written from its original."""
        lost = unknown_fields(message)
        if "name" in lost and _keeps_name(pieces, format):
            del lost["name"]
        for piece in pieces:
            if len(piece.part) > 2 and piece.kind in (TEXT, CALL, RESULT, MEDIA):
                if piece.signature and format in (
                    _UNSIGNED_CALLS if piece.kind == CALL else _UNSIGNED_TEXTS
                ):
                    self.add_message(message, "field_dropped", SIGNATURE_LOST, piece.position)
                if not _NEVER_LOST.issuperset(piece.part):
                    lost.update(dict.fromkeys(_lost_part_fields(piece, format)))
        if lost:
            names = ", ".join(lost)[:NAMES_CHARS_MAX]
            self.add_message(message, "field_dropped", f"fields left out: {names}")

    def has(self, piece: Piece) -> bool:
        """Whether `add` has reported the piece, or something inside it."""
        if not self._parts:
            return False
        key = (id(piece.message["parts"]), piece.position)
        return (*key, False) in self._parts or (
            piece.kind == RESULT and (*key, True) in self._parts
        )

    def is_as_it_came(self, piece: Piece) -> bool:
        """Whether the piece is written from its original."""
        if piece.original is None or self.has(piece):
            return False
        if piece.kind == TEXT and piece.part.get("text") != piece.text:
            return False
        # Media that was found inside a text or an object needs parts of its own.
        may_hide_media = piece.kind == RESULT and not isinstance(piece.value, list)
        return not may_hide_media or isinstance(contents(piece), str)

    def entries(self) -> Collection[Entry]:
        return self._entries.keys()


def _keeps_name(pieces: Sequence[Piece], format: str) -> bool:
    """Whether a message's `name` field reaches the model although the message is converted."""
    if all(piece.kind == RESULT for piece in pieces):
        return True  # The name is the tool's, and the tool call contains it too.
    # The OpenAI dialect copies the name from the messages of other models.
    return format == "openai" and any(piece.by_other_model for piece in pieces)


def _lost_part_fields(piece: Piece, format: str) -> list[str]:
    """The names of the part's non-empty fields that a conversion to `format` drops."""
    # These fields carry the signature, whose loss is reported separately.
    signature_fields = (*OPTIONS, "extra_content") if piece.signature else ()
    kept = ("name", *_KEPT.get(format, ()), *signature_fields)
    return [
        name
        for name, value in piece.part.items()
        if value and name not in TRANSLATED and name not in kept
    ]


_KEPT = {
    "anthropic": ("citations", "context", "title", "transformations", "caller", "toolset_name"),
    "openai": ("detail",),
    "openai-responses": ("detail",),
    "ai-sdk-model": OPTIONS,
}
"""Members that a format also takes from the parts of others."""

_NEVER_LOST = TRANSLATED | {"name"}
