"""Collects the entries of `omitted`, the report of how a request differs from the stored messages.

Every message is either sent unchanged, or has an entry that explains what was changed.

The report also affects the request. If a client sent a message in the request's format, its parts
are copied from what the client sent, unless `Omissions.add` was called for them. So code that
changes a part must report the change, or the change is not sent.
"""

from collections.abc import Collection, Sequence
from typing import Literal, NamedTuple

from context_windows.formats.senders import SAID_BY
from context_windows.formats.turns import OPTIONS, TRANSLATED, are_of_one_message, unknown_fields
from context_windows.messages.outputs import contents
from context_windows.messages.parts import CALL, MEDIA, REASONING, RESULT, TEXT, Piece
from context_windows.messages.shapes import Message

OmissionCode = Literal[
    # Content that the model does not receive.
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
    # Content that the model receives in another form.
    "truncated",
    "citation_changed",
    "cache_mark_changed",
    "role_changed",
    "renamed",
    "moved",
    "joined",
    "converted",
    # Content that was added, and is in no stored message.
    "result_missing",
    "placeholder_added",
]
"""The machine-readable kind of an entry in `omitted`. The section "Codes of omissions" of
docs/reference/http.md defines each code."""


class Reason(NamedTuple):
    """Why content was dropped or changed: a code for programs, and a short explanation for
    people."""

    code: OmissionCode
    why: str


Entry = tuple[int | None, int | None, OmissionCode, str, str]
"""One entry of `omitted`, the report of changes to a request, as `(seq, part, code, why, setting)`.

`seq` is the message's sequence number, `part` the index of the affected part, and `why` an
explanation. `setting` is "tools" or "instructions" if the entry concerns that setting, else "".
"""

POSITIONS = "positions"
"""The field of a message that has got additional parts. It has the former index of each part, or
None for an added one."""

AS_USER = "system text sent as a user's"
NAMES_CHARS_MAX = 200
SIGNATURE_LOST = "a signature left out"
_UNSIGNED_CALLS = ("anthropic", "bedrock", "openai-responses")
"""Formats that have no field for the signature of a tool call."""
_UNSIGNED_TEXTS = (*_UNSIGNED_CALLS, "openai")
"""Formats that have no field for the signature of a text part."""


class Omissions:
    """Records everything that is dropped, changed or added while a request is written. Duplicate
    entries are recorded once."""

    def __init__(self) -> None:
        self._entries: dict[Entry, None] = {}
        self._parts: set[tuple[int, int, bool]] = set()

    def add(self, piece: Piece, code: OmissionCode, why: str) -> None:
        """Report that one part of a message was dropped, or that its content was changed.

        The part then counts as changed, so the client's version of it is not copied into the
        request.
        """
        self._parts.add((id(piece.message["parts"]), piece.position, piece.kind == RESULT))
        self.add_message(piece.message, code, why, piece.position)

    def add_dropped(self, piece: Piece, why: str) -> None:
        """Report that one part of a message was dropped because the request cannot contain it. The
        entry's code shows whether the part was a file, reasoning or other content."""
        if piece.kind == MEDIA:
            self.add(piece, "media_unsupported", why)
        else:
            self.add(piece, "reasoning_dropped" if piece.kind == REASONING else "part_dropped", why)

    def add_message(
        self, message: Message, code: OmissionCode, why: str, part: int | None = None
    ) -> None:
        """Report a change to a message, or to its part at index `part`, such as a new role,
        position or id.

        Unlike `add`, this only adds an entry to the report, and does not affect what is sent.
        """
        if part is not None and POSITIONS in message:
            part = message[POSITIONS][part]
        self._entries[message["seq"], part, code, why, message.get("setting", "")] = None

    def add_tool(self, position: int, code: OmissionCode, why: str) -> None:
        """Report a change to the tool definition at index `position` of the `tools` setting."""
        self._entries[None, position, code, why, "tools"] = None

    def add_joined(self, pieces: Sequence[Piece]) -> None:
        """Report that several stored messages were merged into one message of the request. `pieces`
        is the content of the merged message."""
        # A merge that only reflects a difference between formats is not reported. For example, one
        # format keeps all tool results in one message, and another has a message for each.
        if len(pieces) < 2 or are_of_one_message(pieces):
            return
        speakers = {id(piece.message) for piece in pieces if piece.kind in (TEXT, MEDIA)}
        for piece in pieces:
            if piece.original is not None or (len(speakers) > 1 and id(piece.message) in speakers):
                self.add_message(piece.message, "joined", "joined with a neighbour")

    def add_lost_fields(self, message: Message, pieces: Sequence[Piece], format: str) -> None:
        """Report the fields that a message loses when it is converted to `format`, such as fields
        that the app added. `pieces` are the message's parsed parts."""
        lost = unknown_fields(message)
        if "name" in lost and (SAID_BY in message or _keeps_name(pieces, format)):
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
        """Whether a part of a message, or any content inside that part, was reported as dropped or
        changed by a call of `add`."""
        if not self._parts:
            return False
        key = (id(piece.message["parts"]), piece.position)
        return (*key, False) in self._parts or (
            piece.kind == RESULT and (*key, True) in self._parts
        )

    def is_as_it_came(self, piece: Piece) -> bool:
        """Whether a part of a message can be copied into the request as the client sent it. That
        requires that the part arrived in the request's format, and has not been changed since."""
        if piece.original is None or self.has(piece):
            return False
        if piece.kind == TEXT and piece.part.get("text") != piece.text:
            return False
        # Media that is embedded in a result's string or object must be sent as separate parts.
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
"""Maps each format to the optional fields of a message part that survive a conversion into that
format, and so are not reported as lost."""

_NEVER_LOST = TRANSLATED | {"name"}
