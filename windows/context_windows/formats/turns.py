"""What the arrangement makes and the dialects write: turns, in which each call has its results.

A window can be cut at a seam between two messages, so that the messages on each side are written by
themselves. The steps of the writer note in a `Boundary` the little that later messages depend on.
Invariant: a step that would change anything before the seam raises `CrossesBoundary`. So
`find_boundaries` only has to guess well: a bad guess costs time, never a wrong request.
"""

from array import array
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from hashlib import blake2b
from itertools import accumulate
from typing import Any, NamedTuple

import msgspec

from context_windows.formats.originals import added_fields
from context_windows.messages.outputs import contents
from context_windows.messages.parts import MEDIA, RESULT, Piece, part_kind
from context_windows.messages.shapes import Message, Part

SYSTEM, USER, ASSISTANT = "system", "user", "assistant"

OPENING_TEXT = "[start]"
"""The question before a model's first words if the conversation has none: some providers require
that a user speaks first, and all require it before a call."""

RECEIVED_TEXT = "[results received]"
"""The model's turn between results and a user's words, where one message cannot have both."""


CACHE_BREAKPOINTS_MAX = 4
"""Anthropic refuses a request with more `cache_control`, and Bedrock one with more cache points."""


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


class GroupedTurns(msgspec.Struct):
    """The turns behind a seam, for a dialect to write."""

    turns: list[Turn]
    boundary: "Boundary"
    """Its members for dialects stand before the turns. The dialect moves them."""
    waiting: Sequence[Piece] = ()
    """Calls at the end without a result."""
    breakpoint_blocks: list["BreakpointBlock"] = []
    """The dialect adds its blocks that have cache marks, in their order."""


def left_out(pieces: Sequence[Piece]) -> str:
    """The text in place of a user's message of which nothing can be sent. Without it the model
    would have no question to answer."""
    return f"[{', '.join(piece.part['type'] for piece in pieces)} left out]"


# --- messages that go back as they came ----------------------------------------------------------

STORE_FIELDS = frozenset(
    {
        *("id", "metadata", "model", "seq", "token_count", "pinned", "open", "inserted_at"),
        "hidden",
        *("adk_event", "adk_state"),  # of the Python client's sessions for Google's ADK
    }
)
"""What a client's message says to the store, not to a model."""

RESPONSE_FIELDS = frozenset(
    {
        *("parsed", "parsed_arguments", "parsed_output", "logprobs", "created_by", "token_id"),
        *("stop_reason", "stop_sequence", "stop_details", "usage", "container", "channel"),
        *("context_management", "usage_metadata", "response_metadata"),
    }
)
"""What providers and SDKs say about an answer. It is no part of a request."""

_DATA = frozenset(
    {
        *("arguments", "args", "input", "response", "parameters", "input_schema", "output_schema"),
        *("annotations", "reasoning_details", "extra_content"),
    }
)
"""Members whose nulls are values."""

TRANSLATED = frozenset(
    {
        *("type", "role", "content", "text", "refusal", "state", "status", "index", "item"),
        *("thinking", "reasoning", "summary", "signature", "thoughtSignature", "encrypted_content"),
        *("tool_call_id", "tool_use_id", "toolCallId", "toolName", "call_id", "custom", "is_error"),
        *("input", "rawInput", "args", "arguments", "output", "result", "errorText", "approval"),
        *("data", "base64", "url", "source", "file", "file_id", "file_data", "file_url", "image"),
        *("image_url", "input_audio", "filename", "mediaType", "mime_type", "transcript"),
        *("tool_calls", "function_call", "tool_call_chunks", "chunk_position", "artifact"),
        *("reasoning_content", "thought_signature", "function_response", "inline_data"),
        *("functionCall", "functionResponse", "inlineData", "fileData", "mimeType", "fileUri"),
        *("file_uri", "providerExecuted", "expires_at", "lc"),
        *STORE_FIELDS,
        *RESPONSE_FIELDS,
    }
)
"""Members that pieces carry into every format, or that mean nothing to a model."""

OPTIONS = ("providerOptions", "providerMetadata", "callProviderMetadata", "extras")


def has_foreign_media(result: Piece, is_own: Callable[[Part], bool]) -> bool:
    """Whether a result has media in another shape than its format's own, such as MCP's."""
    found = contents(result)
    if isinstance(found, str):
        return False
    given = result.value if isinstance(result.value, list) else ()
    native_count = sum(1 for item in given if isinstance(item, dict) and is_own(item))
    return native_count < sum(1 for piece in found if piece.kind == MEDIA)


def message_fields(message: dict[str, Any]) -> dict[str, Any]:
    """The members of a message: in LangChain's `data`, in the `kwargs` that its `dumpd` and
    `JSON.stringify` write, or in the message itself."""
    found = (message.get(name) for name in ("data", "kwargs"))
    return next((each for each in found if isinstance(each, dict)), message)


def request_fields(message: dict[str, Any], *written: str) -> dict[str, Any]:
    """The members of an original that go back beside those that the dialect has `written`."""
    return {
        name: value
        for name, value in message.items()
        if name not in written
        and value is not None
        and name not in STORE_FIELDS
        and name not in RESPONSE_FIELDS
    }


def without_nulls(value: dict[str, Any], nullable: Collection[str] = ()) -> dict[str, Any]:
    """An object of an answer as a request takes it: the SDKs' dumps write null for what was not
    there, and their request types refuse that."""
    return {
        name: each if name in _DATA else _inner_without_nulls(each, nullable)
        for name, each in value.items()
        if each is not None or name in nullable
    }


def _inner_without_nulls(value: Any, nullable: Collection[str]) -> Any:
    if isinstance(value, list):
        return [_inner_without_nulls(each, nullable) for each in value]
    return without_nulls(value, nullable) if isinstance(value, dict) else value


def unknown_fields(message: Message) -> dict[str, Any]:
    """The members with a value that a message has outside its parts."""
    source = message.get("source")
    if not source or len(source) == 1:
        return {}
    found = added_fields(source, RESPONSE_FIELDS)
    return {name: value for name, value in found if value and name not in TRANSLATED}


def counted_fields(message: Message) -> Iterator[tuple[int, dict[str, Any]]]:
    """The members that the store does not know and a model may read, with the position of the part
    that they are counted with. Other parts than texts and calls are counted whole anyway."""
    parts = message["parts"]
    found = [
        (
            position,
            {name: part[name] for name in part if name not in TRANSLATED and name != "name"},
        )
        for position, part in enumerate(parts)
        if len(part) > 2 and part["type"] in ("text", "tool_call", "tool_use", "tool-call")
    ]
    if message["role"] != "tool":
        found.append((len(parts) - 1, unknown_fields(message)))
    for position, fields in found:
        if read := {
            name: each for name, each in fields.items() if each and not name.startswith(_UNREAD)
        }:
            yield position, read


_UNREAD = (
    *("cache_control", "prompt_cache", "citations", "annotations", "executed_tools", "phase"),
    *("caller", "bedrock", "__", *OPTIONS),
)
"""Beginnings of the names of members that are for the provider or the SDK, not for the model."""


def sole_original(pieces: Sequence[Piece]) -> dict[str, Any] | None:
    """The original of the pieces, if they are all of one message."""
    is_sole = len(pieces) == 1 or (pieces and are_of_one_message(pieces))
    return pieces[0].original if is_sole else None


def are_of_one_message(pieces: Sequence[Piece]) -> bool:
    return all(piece.message is pieces[0].message for piece in pieces)


# --- seams --------------------------------------------------------------------------------------


class CrossesBoundary(Exception):
    """A message changes what is written for one before the seam."""


class ChangesWindow(CrossesBoundary):
    """The change may reach every earlier message, so an earlier seam does not help."""


class Counts(msgspec.Struct, frozen=True, array_like=True):
    """How often names have occurred, in 8 bytes each. A set of the call ids of one window would
    take ten times as much, and would be copied at each seam."""

    _buckets: tuple[bytes, ...] = ()
    """Digests, by their first byte."""

    def __bool__(self) -> bool:
        return bool(self._buckets)

    def count(self, name: str) -> int:
        if not self._buckets:
            return 0
        digest = _digest(name)
        return self._buckets[digest[0] % _BUCKETS].count(digest)

    def plus(self, names: Iterable[str]) -> "Counts":
        digests = [_digest(name) for name in names]
        if not digests:
            return self
        buckets = list(self._buckets or (b"",) * _BUCKETS)
        for digest in digests:
            buckets[digest[0] % _BUCKETS] += digest
        return Counts(tuple(buckets))

    def checksum(self) -> int:
        """Equal for the same names in any order."""
        return sum(array("Q", b"".join(self._buckets))) % 2**64

    @property
    def size_bytes(self) -> int:
        return sum(map(len, self._buckets)) + 50 * len(self._buckets)


_BUCKETS = 16


def _digest(name: str) -> bytes:
    return blake2b(name.encode(errors="surrogatepass"), digest_size=8).digest()


class LastTurn(NamedTuple):
    """The last turn before a seam."""

    speaker: str = ""
    """Empty at the beginning of a window."""
    has_calls: bool = False


class Boundary(msgspec.Struct, array_like=True):
    """What the messages before a seam mean for those behind it. The steps get a copy, and move it
    behind the messages that they write. Its values are replaced, never changed."""

    has_begun: bool = False
    """Whether a user or the model has spoken. That is so at every seam but the window's start."""
    is_firm: bool = True
    """False if the end of the messages is written in this way only because nothing follows."""
    newest_seq: int = 0
    has_unread_summary: bool = False
    """Whether a provider's summary was replaced, which a newer one undoes."""
    turn: LastTurn = LastTurn()
    template_turn: LastTurn = LastTurn()
    """The same in the shape of a chat template."""
    ends_with: str = ""
    """As in `ProviderWindow`."""
    calls: Counts = Counts()
    """The ids that the calls came with."""
    unanswered_calls: Counts = Counts()
    running_calls: Mapping[str, tuple[str, str]] = {}
    """Calls that take further results, by the id that they came with: id and name as sent."""
    approvals: Counts = Counts()
    role: str = ""
    """Of the last element of the request, where the dialect needs it."""
    names: Counts = Counts()
    """What the dialect may send once only, such as the ids of UI messages."""
    of_dialect: Any = None
    """Other small facts, in a tuple of the dialect's own. After `Writer.restored` it is a list."""

    @property
    def size_bytes(self) -> int:
        tallies = (self.calls, self.unanswered_calls, self.approvals, self.names)
        return sum([each.size_bytes for each in tallies]) + 300 * len(self.running_calls)


def find_boundaries(messages: Sequence[Message], last: int) -> Iterator[int]:
    """Up to three positions in `[1, last]` before which a seam is likely to hold, latest first.

    Most formats allow one where the model begins or ends to speak. Some allow one between two
    messages of one side. There two messages must follow, because a call joins the text before it.
    """
    newest = list(accumulate([message["seq"] or 0 for message in messages[:last]], max))
    changes, has_tried_run = 0, False
    for position in range(last, 0, -1):
        before, after = messages[position - 1], messages[position]
        # A late result stands before older messages, and is announced behind them.
        if (after["seq"] or 0) <= newest[position - 1] or _is_result(after):
            continue
        if (before["role"] in _MODEL) != (after["role"] in _MODEL):
            yield position
            if (changes := changes + 1) == 2:
                return
        elif not has_tried_run and position < len(messages) - 1:
            has_tried_run = True
            yield position


_MODEL = ("assistant", "model")


def _is_result(message: Message) -> bool:
    parts = message["parts"]
    return message["role"] == "tool" or (bool(parts) and part_kind(parts[0]) == RESULT)


# --- marks for the prompt cache -----------------------------------------------------------------

HELD_MESSAGES_MAX = 64
"""A message with a mark is not settled until so many follow it, or enough newer marks."""


class BreakpointBlock(NamedTuple):
    """A block of a request that has marks."""

    breakpoints: int
    is_system: bool
    remove_breakpoints: Callable[[], None]
    """Takes the marks from the request, and reports that."""


class Room(NamedTuple):
    """How many marks the messages of a request may have."""

    total: int
    """Without those of the tools, and of the system prompt once that is settled."""
    least: int = 0
    most: int = CACHE_BREAKPOINTS_MAX
    """The settled messages stay as they are if later ones leave them `[least, most]`."""


def limit_breakpoints(
    room: Room, finalizing: Sequence[BreakpointBlock], rest: Sequence[BreakpointBlock]
) -> Room:
    """Unmark the blocks that do not fit. Returns the room behind `finalizing`. Raises
    `ChangesWindow` if a block that was settled earlier would lose or regain its marks.

    This keeps the marks for the prompt cache within the provider's limit. An app marks its newest
    message in each turn, and the marks stay in the history. A request keeps those of the system
    prompt, and then the newest.
    """
    system = _keep_newest(
        [each for each in (*finalizing, *rest) if each.is_system], room.total
    ).least
    total = room.total - system
    available = total - _keep_newest([each for each in rest if not each.is_system], total).least
    _, kept, most = _keep_newest([each for each in finalizing if not each.is_system], available)
    if not room.least <= available - kept <= room.most:
        raise ChangesWindow
    return Room(total, room.least + kept, min(most, room.most + kept))


def _keep_newest(blocks: Sequence[BreakpointBlock], total: int) -> Room:
    """Keep the newest marks that fit. Returns the rooms that would keep the same."""
    kept, most = 0, CACHE_BREAKPOINTS_MAX
    for block in reversed(blocks):
        if kept + block.breakpoints <= total:
            kept += block.breakpoints
        else:
            block.remove_breakpoints()
            most = min(most, kept + block.breakpoints - 1)
    return Room(total, kept, most)


def first_held(messages: Sequence[Message], room: Room) -> int:
    """The position of the first message whose mark may soon give way; else their number."""
    first, breakpoints = len(messages), 0
    for position in reversed(range(len(messages))[-HELD_MESSAGES_MAX:]):
        if breakpoints >= room.total:
            break
        found = sum(map(_count_breakpoints, messages[position]["parts"]))
        if found and not all(map(_is_system, messages[: position + 1])):
            first, breakpoints = position, breakpoints + found
    return first


def _is_system(message: Message) -> bool:
    return message["role"] in ("system", "developer")


def _count_breakpoints(part: Any) -> int:
    count = count_controls(part)
    return count + 1 if "cachePoint" in part else count


def count_controls(block: Any) -> int:
    """The `cache_control` of one of Anthropic's blocks, and of those in it."""
    if not isinstance(block, dict):
        return 0
    inner = block.get("content")
    nested = sum(map(count_controls, inner)) if isinstance(inner, list) else 0
    return nested if block.get("cache_control") is None else nested + 1
