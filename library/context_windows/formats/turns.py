"""Defines turns, the intermediate form between stored messages and a request. A turn is consecutive
content from one speaker, together with the results of its tool calls.

To avoid writing a growing window again and again, the window is split between two messages, and the
output for the earlier side is reused. The split point is called a boundary, and the messages before
it are called finalized.

Invariant: a step that would change any output before the boundary raises `CrossesBoundary`. So a
badly chosen boundary costs time, but never gives a wrong request.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from hashlib import blake2b
from itertools import accumulate
from typing import Any, NamedTuple

import msgspec

from context_windows.formats.originals import added_fields
from context_windows.messages.outputs import contents
from context_windows.messages.parts import MEDIA, RESULT, TEXT, Piece, part_kind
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
    # In a page of history, a tool result whose call is on another page gets a turn without pieces,
    # and `calls` holds a placeholder call.
    pieces: list[Piece]
    """The turn's content, in order: its texts, files, reasoning and tool calls."""
    calls: list[Piece] = []
    """The tool calls among the turn's `pieces`."""
    results: list[Piece] = []
    """The results of the turn's tool calls, in order of arrival."""


class GroupedTurns(msgspec.Struct):
    """Messages grouped into turns (consecutive content from one speaker), ready to be written in an
    SDK's format."""

    turns: list[Turn]
    # The fields `role`, `names` and `of_dialect` still describe the position before `turns`. The
    # dialect advances them.
    boundary: Boundary
    """The state that passes from one batch of messages to the next when a request is written
    incrementally, such as the tool call ids used so far."""
    waiting: Sequence[Piece] = ()
    """The tool calls at the end of the window that have no result yet."""
    breakpoint_blocks: list[BreakpointBlock] = []
    """The request's content blocks that have cache breakpoints, in order. The list is filled while
    the turns are written, so that breakpoints over the provider's limit can be removed later."""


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
        *("context_management", "usage_metadata", "response_metadata", "provider_metadata"),
    }
)
"""Fields that providers and SDKs add to a response, and that do not belong in a request."""

_DATA = frozenset(
    {
        *("arguments", "args", "input", "response", "parameters", "input_schema", "output_schema"),
        *("annotations", "reasoning_details", "extra_content"),
    }
)
"""Names of the fields that contain arbitrary data, such as tool arguments. When nulls are removed
from a message, those inside these fields are kept, because they are real values."""

TRANSLATED = frozenset(
    {
        *("type", "role", "content", "text", "refusal", "state", "status", "index", "item"),
        *("thinking", "reasoning", "summary", "signature", "thoughtSignature", "encrypted_content"),
        *("tool_call_id", "tool_use_id", "toolCallId", "toolName", "call_id", "custom", "is_error"),
        *("input", "rawInput", "args", "arguments", "output", "result", "errorText", "approval"),
        *("data", "base64", "url", "source", "file", "file_id", "file_data", "file_url", "image"),
        *("image_url", "audio", "input_audio", "filename", "mediaType", "mime_type", "transcript"),
        *("tool_calls", "function_call", "tool_call_chunks", "chunk_position", "artifact"),
        *("reasoning_content", "thought_signature", "function_response", "inline_data"),
        *("functionCall", "functionResponse", "inlineData", "fileData", "mimeType", "fileUri"),
        *("file_uri", "providerExecuted", "expires_at", "lc", "modelOutput"),
        *STORE_FIELDS,
        *RESPONSE_FIELDS,
    }
)
"""Fields that are never reported as lost when a message is converted to another format: they are
either translated, or mean nothing to a model."""

OPTIONS = ("providerOptions", "providerMetadata", "callProviderMetadata", "extras")
"""Fields in which the AI SDK and LangChain keep provider-specific options."""


def has_foreign_media(result: Piece, is_own: Callable[[Part], bool]) -> bool:
    """Whether a tool result contains an image or file that must be converted to the request's
    format, such as an MCP image. `is_own` returns True for a media item that is in that format
    already."""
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


def sets_output_config(message: Message) -> bool:
    """Whether this is a system message for Claude that changes a setting such as the effort. It
    needs no text, and is then valid in any position."""
    return message["role"] == SYSTEM and "output_config" in unknown_fields(message)


def is_bare_setting(turn: Turn) -> bool:
    """Whether the turn is such a message without any text."""
    if turn.speaker != SYSTEM or not sets_output_config(turn.message):
        return False
    return all(piece.kind == TEXT and not piece.text.strip() for piece in turn.pieces)


def counted_fields(message: Message) -> Iterator[tuple[int, dict[str, Any]]]:
    """Yield the extra fields of a message that a model may read, such as fields that the app added,
    so that their tokens can be counted.

    Each item is `(index, fields)`. The tokens of `fields` count toward the part at that index.
    """
    # Only text and tool calls are searched, because all other parts are counted in full anyway.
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
        found.append((len(parts) - 1, _without_repeated_reasoning(unknown_fields(message), parts)))
    for position, fields in found:
        if read := {
            name: each for name, each in fields.items() if each and not name.startswith(_UNREAD)
        }:
            yield position, read


def _without_repeated_reasoning(fields: dict[str, Any], parts: Sequence[Part]) -> dict[str, Any]:
    """Gateways repeat reasoning in its provider's shape, such as LiteLLM's `thinking_blocks`. The
    model reads it once, and the part has counted it."""
    if not fields or all(part["type"] != "reasoning" for part in parts):
        return fields
    return {name: fields[name] for name in fields if not name.startswith(("thinking", "reasoning"))}


_UNREAD = (
    *("cache_control", "prompt_cache", "citations", "annotations", "executed_tools", "phase"),
    *("caller", "bedrock", "__", *OPTIONS),
    *("search_results", "extra_content", "provider_specific_fields"),
)
"""Name prefixes of fields that are meant for the provider or the SDK, so that no model reads
them."""


def sole_original(pieces: Sequence[Piece]) -> dict[str, Any] | None:
    """Return the message from which all `pieces` were parsed, as the client sent it. Returns None
    if they come from several messages, or if the message was not sent in the request's format."""
    is_sole = len(pieces) == 1 or (pieces and are_of_one_message(pieces))
    return pieces[0].original if is_sole else None


def are_of_one_message(pieces: Sequence[Piece]) -> bool:
    return all(piece.message is pieces[0].message for piece in pieces)


# --- boundaries ---------------------------------------------------------------------------------


class CrossesBoundary(Exception):
    """Raised while a request is written incrementally, if a new message would change earlier output
    that was meant to be reused. The caller must write again from an earlier message."""


class ChangesWindow(CrossesBoundary):
    """Raised while a request is written incrementally, if a new message may change any of the
    earlier output. The whole window must then be written again from its start."""


class Counts(msgspec.Struct, frozen=True):
    """An immutable multiset of strings, used to count how often each tool call id or name occurs in
    a window.

    It stores only an 8-byte hash for each occurrence, which needs a tenth of the memory of an
    ordinary set and is cheaper to copy.
    """

    _buckets: tuple[bytes, ...] = ()
    """An 8-byte hash for each time that a name was added. A count searches only the bucket that
    the first byte of the name's hash selects."""

    def __bool__(self) -> bool:
        return bool(self._buckets)

    def count(self, name: str) -> int:
        if not self._buckets:
            return 0
        digest = _digest(name)
        return self._buckets[digest[0] % _BUCKETS].count(digest)

    def plus(self, names: Iterable[str]) -> Counts:
        digests = [_digest(name) for name in names]
        if not digests:
            return self
        buckets = list(self._buckets or (b"",) * _BUCKETS)
        for digest in digests:
            buckets[digest[0] % _BUCKETS] += digest
        return Counts(tuple(buckets))

    @property
    def size_bytes(self) -> int:
        return sum(map(len, self._buckets)) + 50 * len(self._buckets)


_BUCKETS = 16


def _digest(name: str) -> bytes:
    return blake2b(name.encode(errors="surrogatepass"), digest_size=8).digest()


class LastTurn(NamedTuple):
    """Who spoke last in the messages written so far, and whether that turn has tool calls."""

    speaker: str = ""
    """The last turn's speaker; empty at the start of a window."""
    has_calls: bool = False


class Boundary(msgspec.Struct):
    """The facts about already written messages that are needed to write the messages after them,
    such as the last speaker and the tool call ids in use.

    Instances are copied shallowly, so the values of the fields must be replaced, never mutated.
    """

    has_begun: bool = False
    """Whether the messages so far include one from the user or the model, and not only system
    text."""
    is_firm: bool = True
    """Whether the output for the messages so far can be reused when more messages follow. False if
    a further message could still change it, as when a tool call is waiting for its result."""
    newest_seq: int = 0
    """The highest sequence number among the messages so far."""
    # A newer summary undoes the replacement of an unreadable one, so the window must then be
    # written again.
    has_unread_summary: bool = False
    """Whether the messages so far include a summary from a provider's own compaction that this
    model cannot read, and that was therefore converted to text or dropped."""
    has_labels: bool = False
    """Whether the request says who wrote each user message (see `writing.labels`)."""
    turn: LastTurn = LastTurn()
    """Who spoke last in the messages so far, and whether that turn has tool calls."""
    template_turn: LastTurn = LastTurn()
    """Who spoke last so far, and whether with tool calls, after messages were merged or split to
    suit an open model's chat template."""
    ends_with: str = ""
    """Who spoke last, ignoring trailing system text: "user" (which includes tool results) or
    "assistant". It is "system" if there is only system text, and "" if there are no messages."""
    calls: Counts = Counts()
    """The stored ids of all tool calls so far. The request may use other ids for the same calls."""
    unanswered_calls: Counts = Counts()
    """The stored ids of the tool calls so far that have no result."""
    running_calls: Mapping[str, tuple[str, str]] = {}
    """The tool calls whose result has `status: "running"`, so that more results may follow. Maps
    each call's stored id to `(id, tool name)` as written in the request."""
    approvals: Counts = Counts()
    """The ids of the AI SDK's requests for approval of a tool call."""
    role: str = ""
    """The role of the last message written to the request so far. It stays empty for formats that
    do not need it."""
    names: Counts = Counts()
    """The names or ids that are already used in the request and must not be repeated, such as
    Bedrock's document names or the AI SDK's message ids."""
    of_dialect: Any = None
    """Extra state that one format's module keeps about the messages written so far, usually a small
    tuple."""

    @property
    def size_bytes(self) -> int:
        tallies = (self.calls, self.unanswered_calls, self.approvals, self.names)
        return sum([each.size_bytes for each in tallies]) + 300 * len(self.running_calls)


def find_boundaries(messages: Sequence[Message], last: int) -> Iterator[int]:
    """Yield up to three indexes at which to try splitting `messages`, so that the output for the
    earlier messages can be reused as the window grows.

    The indexes lie in `[1, last]`, highest first. They are guesses, which the caller must verify.
    """
    # Most formats allow a split where the model starts or stops speaking. Some also allow one
    # between two messages of the same side. At least two messages must follow such a split, because
    # a tool call is merged with the text before it.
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
"""How many messages at the end of a window are searched for cache breakpoints that the app set.

Newer breakpoints may soon push such a breakpoint over the provider's limit, so its message is
written again for each request instead of being reused.
"""


class BreakpointBlock(NamedTuple):
    """A content block of a request that has at least one cache breakpoint."""

    breakpoints: int
    is_system: bool
    remove_breakpoints: Callable[[], None]
    """Removes the block's breakpoints from the request, and reports that in `omitted`."""


class Room(NamedTuple):
    """The budget of cache breakpoints for a request's messages, and how much of it the already
    written messages use."""

    total: int
    """The number of cache breakpoints that the messages may have: the provider's limit, minus the
    breakpoints in the tool definitions and in the system prompt, once that is written."""
    least: int = 0
    """The number of cache breakpoints that the already written messages contain."""
    most: int = CACHE_BREAKPOINTS_MAX
    """The highest number of cache breakpoints that can be free for the already written messages
    without changing them. With more, a breakpoint that was removed would have to be put back."""


def limit_breakpoints(
    room: Room, finalizing: Sequence[BreakpointBlock], rest: Sequence[BreakpointBlock]
) -> Room:
    """Remove the cache breakpoints that exceed the provider's limit. Those in the system prompt are
    kept first, and then the newest.

    A request has three sections: blocks reused from earlier requests, whose breakpoints `room`
    counts; new blocks that later requests will reuse (`finalizing`); and the `rest`. Returns `room`
    with `finalizing` counted too. Raises `ChangesWindow` if the first section would have to change.
    """
    # An app typically adds a breakpoint to its newest message in each turn, and these accumulate in
    # the history.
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
    """Keep the newest cache breakpoints in `blocks`, up to `total`, and remove the rest.

    In the result, `least` is the number kept, and `most` is the highest limit that would have kept
    the same breakpoints.
    """
    kept, most = 0, CACHE_BREAKPOINTS_MAX
    for block in reversed(blocks):
        if kept + block.breakpoints <= total:
            kept += block.breakpoints
        else:
            block.remove_breakpoints()
            most = min(most, kept + block.breakpoints - 1)
    return Room(total, kept, most)


def first_held(messages: Sequence[Message], room: Room) -> int:
    """Return the index of the first recent message whose cache breakpoint may soon be removed to
    make room for newer ones, or `len(messages)` if there is none.

    The output from that message onward may still change, so it must not be saved for reuse.
    """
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
