"""Reads and writes what a message says about its turn: its metadata, and its tool calls."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Final

from msgspec.structs import replace

from context_node.state.api.answers import ENDING, LEASE, UNFINISHED, Ending
from context_node.state.api.turns import ToolCall
from context_node.state.messages.interrupted import CANCELLED, ended_part
from context_node.state.shard.turns import Turn
from context_windows import formats
from context_windows.messages import parts as kinds
from context_windows.messages.parts import describe_part, part_kind
from context_windows.preparation.new_messages import NewMessage, Part

TURN: Final = "turn"
"""The metadata field with the id of the first question that a message answers."""
JOINED: Final = "joined"
"""The metadata field with the id of the last question that it answers, if there are several."""
REGENERATE: Final = "regenerate"
"""The metadata field with the caller's name for a regenerated answer."""

BLANK: Final = NewMessage("assistant", [{"type": "text", "text": ""}])
"""An answer without content. No window contains it."""

OF_TURN: Final = TURN, JOINED, REGENERATE

_OWN_FIELDS = *OF_TURN, ENDING, UNFINISHED, LEASE
_APPROVALS = kinds.APPROVAL_REQUEST, kinds.APPROVAL_RESPONSE
# The finish reasons of OpenAI, Anthropic, Gemini, Bedrock and the AI SDK, in lower case.
_CUT = {"length", "max_tokens", "max_output_tokens", "model_context_window_exceeded"}
_FAILED = {
    "error",
    "failed",
    "content_filter",
    "content_filtered",
    "safety",
    "recitation",
    "refusal",
}


def marks_of(turn: Turn) -> dict[str, Any]:
    """Return the metadata that ties a message to this turn."""
    marks = {TURN: turn.first.id}
    if turn.last != turn.first:
        marks[JOINED] = turn.last.id
    return marks | ({REGENERATE: turn.regenerate} if turn.regenerate else {})


def as_draft(message: NewMessage, turn: Turn) -> NewMessage:
    """Return a message as the open, unfinished answer of this turn."""
    marks = marks_of(turn) | {UNFINISHED: True, LEASE: turn.token}
    return replace(with_marks(message, marks), open=True)


def with_marks(message: NewMessage, marks: Mapping[str, Any]) -> NewMessage:
    """Return a message that has these marks in its metadata, and none of its earlier ones."""
    metadata = {name: value for name, value in message.metadata.items() if name not in _OWN_FIELDS}
    fields = {
        name: getattr(message, name) for name in ("role", "parts", "metadata", "id", "source")
    }
    present = {name: value for name, value in fields.items() if value is not None}
    changed = formats.with_metadata(present, metadata | dict(marks))
    return replace(message, metadata=changed["metadata"], source=changed.get("source"))


def as_new(stored: dict[str, Any]) -> NewMessage:
    """Return a stored message in the form in which it can be saved again."""
    return NewMessage(
        stored["role"],
        stored["parts"],
        stored["metadata"],
        id=stored.get("id"),
        source=stored["source"] if "source" in stored and formats.has_source(stored) else None,
        file_key=stored.get("file_key", ""),
    )


def interrupted(message: NewMessage) -> NewMessage:
    """Return a message without parts that still wait for something."""
    return replace(message, parts=[ended_part(dict(part)) for part in message.parts])


def id_of(stored: Mapping[str, Any]) -> str:
    """Return the name by which an answer refers to this question."""
    return str(stored.get("id") or f"seq-{stored['seq']}")


def has_content(parts: Sequence[Part]) -> bool:
    """Whether a model could see anything of these parts."""
    return not all(describe_part(part, 0).is_unseen() for part in parts)


def stays_open(message: NewMessage) -> bool:
    """Whether the writer will send this message again, as the AI SDK does with each tool result."""
    return message.open or bool(message.id and has_running_call(message))


def has_running_call(message: NewMessage) -> bool:
    """Whether a message has a call whose result belongs in the same part, and is still missing."""
    tools = (part for part in message.parts if part_kind(part) == kinds.CALL_AND_RESULT)
    return any(not describe_part(at, 0).ended for at in tools)


def open_calls(calls: Iterable[str], parts: Iterable[Part]) -> tuple[str, ...]:
    """Return the ids of the calls that the app still has to run, given those before `parts`."""
    waiting = list(calls)
    for part in parts:
        if part_kind(part) not in (kinds.CALL, kinds.RESULT) or part["type"] in _APPROVALS:
            continue
        info = describe_part(part, 0)
        if kinds.is_run_by_app(part):
            waiting.append(info.call_id)
        elif info.kind == kinds.RESULT and info.ended and info.call_id in waiting:
            waiting.remove(info.call_id)
    return tuple(waiting)


def tool_calls(parts: Sequence[Part]) -> Iterator[ToolCall]:
    """Yield the calls among these parts."""
    for part in parts:
        if part_kind(part) == kinds.CALL:
            info = describe_part(part, 0)
            yield ToolCall(info.call_id, info.name, part.get("input"))


def result_ids(parts: Sequence[Part]) -> list[str]:
    """Return the ids of the calls that these parts answer."""
    return [describe_part(part, 0).call_id for part in parts if part_kind(part) == kinds.RESULT]


def stopped_result(call_id: str) -> NewMessage:
    """Return the result that tells the model that a call was stopped."""
    return NewMessage("tool", [kinds.marker_part(call_id, CANCELLED)], open=True)


def ending_of(message: NewMessage, finish_reason: str | None) -> Ending | None:
    """Return how a message ends its turn, if no call is open. None if the model has more to say."""
    reason = (finish_reason or "").lower().replace("-", "_")
    if message.role != "assistant" or stays_open(message):
        return None
    if reason in _CUT or reason in _FAILED:
        return "length" if reason in _CUT else "failed"
    return None if message.parts and kinds.is_interim(message.parts[-1]) else "completed"


def answer_text(messages: Iterable[Mapping[str, Any]]) -> str:
    """Return the text that the model wrote after its last tool call."""
    texts: list[str] = []
    for message in messages:
        for part in message["parts"]:
            if part_kind(part) in (kinds.CALL, kinds.RESULT, kinds.CALL_AND_RESULT):
                texts.clear()
            elif message["role"] == "assistant" and part["type"] == "text":
                texts.append(part["text"])
    return "".join(texts)
