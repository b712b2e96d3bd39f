"""Turns, the intermediate form between stored messages and a request, and helpers to write them.

`grouping` builds the turns, in which each tool call holds its results. The dialects write them.

A window can be split at a boundary between two messages, so that each side is written separately.
The messages before the boundary are then finalized: their output is reused as the window grows. A
`Boundary` records the few facts about them that later messages depend on.

Invariant: a step that would change any output before the boundary raises `CrossesBoundary`. So
`find_boundaries` only has to guess well: a bad guess costs time, but never gives a wrong request.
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
"""A placeholder user message for a conversation that the model begins. Some providers require the
user to speak first, and all require a user message before a tool call."""

RECEIVED_TEXT = "[results received]"
"""A placeholder assistant message between tool results and the user's next message, for models that
do not accept both in one message."""


CACHE_BREAKPOINTS_MAX = 4
"""Maximum number of cache breakpoints in a request. Anthropic rejects more `cache_control` fields,
and Bedrock more cache points."""


class Turn(msgspec.Struct, gc=False):
    """Consecutive content from one speaker: the system, the user or the assistant. Tool results
    belong to the turn that contains their calls."""

    speaker: str
    message: Message
    """The stored message with which the turn begins."""
    pieces: list[Piece]
    """The turn's content, in order. When a history is written for display, a tool result whose call
    is on another page gets a turn without pieces, and `calls` holds a placeholder call."""
    calls: list[Piece] = []
    """The tool calls among the turn's `pieces`."""
    results: list[Piece] = []
    """The results of the turn's tool calls, in order of arrival."""


class GroupedTurns(msgspec.Struct):
    """Messages grouped into turns, ready for a dialect to write them in its format."""

    turns: list[Turn]
    boundary: "Boundary"
    """The state carried over from earlier messages. The fields that dialects own (`role`, `names`
    and `of_dialect`) still describe the position before `turns`; the dialect advances them."""
    waiting: Sequence[Piece] = ()
    """The tool calls at the end of the window that have no result yet."""
    breakpoint_blocks: list["BreakpointBlock"] = []
    """The request's blocks that have cache breakpoints, in order. The dialect fills this list."""


def left_out(pieces: Sequence[Piece]) -> str:
    """Return a placeholder such as "[image left out]" for content that cannot be sent. Without it,
    a user's message could be empty, and the model would have no question to answer."""
    return f"[{', '.join(piece.part['type'] for piece in pieces)} left out]"


# --- messages that are sent in their original form ----------------------------------------------

STORE_FIELDS = frozenset(
    {
        *("id", "metadata", "model", "seq", "token_count", "pinned", "open", "inserted_at"),
        "hidden",
        *("adk_event", "adk_state"),  # of the Python client's sessions for Google's ADK
    }
)
"""Fields of a client's message that are meant for the store, and are never sent to a model."""

RESPONSE_FIELDS = frozenset(
    {
        *("parsed", "parsed_arguments", "parsed_output", "logprobs", "created_by", "token_id"),
        *("stop_reason", "stop_sequence", "stop_details", "usage", "container", "channel"),
        *("context_management", "usage_metadata", "response_metadata"),
    }
)
"""Fields that providers and SDKs add to a response, and that do not belong in a request."""

_DATA = frozenset(
    {
        *("arguments", "args", "input", "response", "parameters", "input_schema", "output_schema"),
        *("annotations", "reasoning_details", "extra_content"),
    }
)
"""Fields that contain arbitrary data, in which a null is a real value and must be kept."""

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
"""Fields that are never reported as lost when a message is converted to another format: they are
either translated, or mean nothing to a model."""

OPTIONS = ("providerOptions", "providerMetadata", "callProviderMetadata", "extras")
"""Fields in which the AI SDK and LangChain keep provider-specific options."""


def has_foreign_media(result: Piece, is_own: Callable[[Part], bool]) -> bool:
    """Whether a tool result contains media in a foreign shape, such as MCP's. `is_own` recognises a
    media item that has the shape of the request's format."""
    found = contents(result)
    if isinstance(found, str):
        return False
    given = result.value if isinstance(result.value, list) else ()
    native_count = sum(1 for item in given if isinstance(item, dict) and is_own(item))
    return native_count < sum(1 for piece in found if piece.kind == MEDIA)


def message_fields(message: dict[str, Any]) -> dict[str, Any]:
    """Return the object that holds a message's fields. That is usually the message itself, but
    LangChain nests them in `data`, or in `kwargs` after `dumpd` or `JSON.stringify`."""
    found = (message.get(name) for name in ("data", "kwargs"))
    return next((each for each in found if isinstance(each, dict)), message)


def request_fields(message: dict[str, Any], *written: str) -> dict[str, Any]:
    """Return the fields of a client's message that can be copied into a request. Excludes nulls,
    `STORE_FIELDS`, `RESPONSE_FIELDS`, and the `written` fields, which the caller sets itself."""
    return {
        name: value
        for name, value in message.items()
        if name not in written
        and value is not None
        and name not in STORE_FIELDS
        and name not in RESPONSE_FIELDS
    }


def without_nulls(value: dict[str, Any], nullable: Collection[str] = ()) -> dict[str, Any]:
    """Return a copy of a response object without null fields, except those named in `nullable`. The
    SDKs serialize absent fields as null, but their request types reject null."""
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
    """Return the non-empty fields of a client's message that the store does not interpret, and so
    keeps outside the message's parts."""
    source = message.get("source")
    if not source or len(source) == 1:
        return {}
    found = added_fields(source, RESPONSE_FIELDS)
    return {name: value for name, value in found if value and name not in TRANSLATED}


def counted_fields(message: Message) -> Iterator[tuple[int, dict[str, Any]]]:
    """Yield a message's unknown fields that a model may read, so that their tokens can be counted.

    Each group of fields comes with the index of the part that is charged for it. Of the parts, only
    text and tool calls are searched, because all others are counted in full anyway.
    """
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
"""Name prefixes of fields that are meant for the provider or the SDK, so that no model reads
them."""


def sole_original(pieces: Sequence[Piece]) -> dict[str, Any] | None:
    """Return the client's original message if all pieces come from that one message, and it has the
    request's format. Otherwise return None."""
    is_sole = len(pieces) == 1 or (pieces and are_of_one_message(pieces))
    return pieces[0].original if is_sole else None


def are_of_one_message(pieces: Sequence[Piece]) -> bool:
    return all(piece.message is pieces[0].message for piece in pieces)


# --- boundaries ---------------------------------------------------------------------------------


class CrossesBoundary(Exception):
    """Raised when a new message would change the output for messages that are already finalized."""


class ChangesWindow(CrossesBoundary):
    """Raised when a new message may change the output for any earlier message. Retrying from an
    earlier boundary does not help, so the whole window must be written again."""


class Counts(msgspec.Struct, frozen=True, array_like=True):
    """An immutable multiset of strings that stores an 8-byte hash for each occurrence.

    An ordinary set of a window's tool call ids would need ten times the memory, and would have to
    be copied at each boundary.
    """

    _buckets: tuple[bytes, ...] = ()
    """The concatenated hashes, divided into buckets by their first byte."""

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
        """Return a checksum of the strings that does not depend on the order in which they were
        added."""
        return sum(array("Q", b"".join(self._buckets))) % 2**64

    @property
    def size_bytes(self) -> int:
        return sum(map(len, self._buckets)) + 50 * len(self._buckets)


_BUCKETS = 16


def _digest(name: str) -> bytes:
    return blake2b(name.encode(errors="surrogatepass"), digest_size=8).digest()


class LastTurn(NamedTuple):
    """The speaker of the last turn before a boundary, and whether that turn has tool calls."""

    speaker: str = ""
    """The last turn's speaker; empty at the start of a window."""
    has_calls: bool = False


class Boundary(msgspec.Struct, array_like=True):
    """The facts about already written messages that are needed to write the messages after them.

    Each run of the writer works on a shallow copy, and advances it past the messages that it
    writes. So the values of the fields must be replaced, never mutated.
    """

    has_begun: bool = False
    """Whether the user or the model has spoken. True at every boundary but the window's start."""
    is_firm: bool = True
    """Whether the messages can be finalized here. False if another message could still change how
    the last ones are written."""
    newest_seq: int = 0
    """The highest sequence number among the messages so far."""
    has_unread_summary: bool = False
    """Whether a provider's summary was replaced because the model cannot read it. A newer summary
    undoes that replacement, so the window must then be written again."""
    turn: LastTurn = LastTurn()
    """The last turn before the boundary."""
    template_turn: LastTurn = LastTurn()
    """The last turn before the boundary, after the turns were reshaped for a chat template."""
    ends_with: str = ""
    """The last speaker so far. `ProviderWindow.ends_with` lists the values."""
    calls: Counts = Counts()
    """The ids of all tool calls so far, before any renaming."""
    unanswered_calls: Counts = Counts()
    """The ids of the tool calls that have no result, before any renaming."""
    running_calls: Mapping[str, tuple[str, str]] = {}
    """The tool calls that are still running and accept further results. Maps each call's stored id
    to the id and tool name in the request."""
    approvals: Counts = Counts()
    """The ids of the AI SDK's requests for approval of a tool call."""
    role: str = ""
    """The role of the request's last message so far. Only the dialects that need it set it."""
    names: Counts = Counts()
    """Names or ids that the dialect has used and must not repeat, such as the ids of UI
    messages."""
    of_dialect: Any = None
    """Any other small state that the dialect needs, usually a tuple. After `Writer.restored`, a
    tuple has become a list."""

    @property
    def size_bytes(self) -> int:
        tallies = (self.calls, self.unanswered_calls, self.approvals, self.names)
        return sum([each.size_bytes for each in tallies]) + 300 * len(self.running_calls)


def find_boundaries(messages: Sequence[Message], last: int) -> Iterator[int]:
    """Yield up to three indexes in `[1, last]`, latest first, before which the messages can
    probably be finalized.

    Most formats allow a boundary where the model starts or stops speaking. Some also allow one
    between two messages of the same side. At least two messages must follow such a boundary,
    because a tool call is merged with the text before it.
    """
    newest = list(accumulate([message["seq"] or 0 for message in messages[:last]], max))
    changes, has_tried_run = 0, False
    for position in range(last, 0, -1):
        before, after = messages[position - 1], messages[position]
        # A late tool result is placed before older messages but announced after them, so no
        # boundary may lie in between.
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


# --- cache breakpoints --------------------------------------------------------------------------

HELD_MESSAGES_MAX = 64
"""A message with a cache breakpoint is not finalized until this many messages follow it, or until
newer breakpoints have used up the limit."""


class BreakpointBlock(NamedTuple):
    """A content block of a request that has at least one cache breakpoint."""

    breakpoints: int
    is_system: bool
    remove_breakpoints: Callable[[], None]
    """Removes the block's breakpoints from the request, and reports that in `omitted`."""


class Room(NamedTuple):
    """The number of cache breakpoints that are available to a request's messages."""

    total: int
    """The provider's limit, minus the breakpoints in the tools, and minus those in the system
    prompt once it is finalized."""
    least: int = 0
    """The number of breakpoints that the finalized messages have kept."""
    most: int = CACHE_BREAKPOINTS_MAX
    """The finalized messages stay valid while later messages leave them between `least` and `most`
    breakpoints, inclusive. With more, a removed breakpoint would have to come back."""


def limit_breakpoints(
    room: Room, finalizing: Sequence[BreakpointBlock], rest: Sequence[BreakpointBlock]
) -> Room:
    """Remove the cache breakpoints that exceed the provider's limit.

    An app typically adds a breakpoint to its newest message in each turn, and these accumulate in
    the history. A request keeps the system prompt's breakpoints first, and then the newest.

    `finalizing` are the blocks that are being finalized, and `rest` the blocks after them. Returns
    the `Room` after `finalizing`. Raises `ChangesWindow` if a block that was finalized earlier
    would lose or regain its breakpoints.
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
    """Keep the newest breakpoints, up to `total`, and remove the others. The result's `least` and
    `most` are the range of limits for which the same breakpoints would be kept."""
    kept, most = 0, CACHE_BREAKPOINTS_MAX
    for block in reversed(blocks):
        if kept + block.breakpoints <= total:
            kept += block.breakpoints
        else:
            block.remove_breakpoints()
            most = min(most, kept + block.breakpoints - 1)
    return Room(total, kept, most)


def first_held(messages: Sequence[Message], room: Room) -> int:
    """Return the index of the first message that must not be finalized yet, because newer cache
    breakpoints may soon displace its breakpoint. Returns `len(messages)` if there is none."""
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
    """Count the `cache_control` fields in an Anthropic content block, including nested blocks."""
    if not isinstance(block, dict):
        return 0
    inner = block.get("content")
    nested = sum(map(count_controls, inner)) if isinstance(inner, list) else 0
    return nested if block.get("cache_control") is None else nested + 1
