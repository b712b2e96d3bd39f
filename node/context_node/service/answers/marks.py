"""Reads and writes what a message's metadata says about its turn."""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

from msgspec.structs import replace

from context_node.service.answers import calls
from context_node.state.api.answers import ENDING, JOINED, LEASE, REGENERATE, TURN, UNFINISHED
from context_node.state.shard.turns import Turn
from context_windows import formats
from context_windows.messages import parts as kinds
from context_windows.messages.parts import describe_part, part_kind
from context_windows.preparation.new_messages import NewMessage, Part

BLANK: Final = NewMessage("assistant", [{"type": "text", "text": ""}])
"""An answer without content. No window contains it."""

OF_TURN: Final = TURN, JOINED, REGENERATE

_OWN_FIELDS = *OF_TURN, ENDING, UNFINISHED, LEASE


def marks_of(turn: Turn) -> dict[str, Any]:
    """Return the metadata that ties a message to this turn."""
    marks = {TURN: turn.first.id}
    if turn.last != turn.first:
        marks[JOINED] = turn.last.id
    if turn.regenerate:
        marks[REGENERATE] = turn.regenerate
    return marks


def marks_in(metadata: Mapping[str, Any]) -> dict[str, Any]:
    """Return the fields of a message's metadata that tie it to its turn."""
    return {name: value for name, value in metadata.items() if name in OF_TURN}


def as_draft(message: NewMessage, turn: Turn) -> NewMessage:
    """Return a message as the open, unfinished answer of this turn."""
    marks = marks_of(turn) | {UNFINISHED: True, LEASE: turn.token}
    return replace(with_marks(message, marks), open=True)


def with_marks(message: NewMessage, marks: Mapping[str, Any]) -> NewMessage:
    """Return a message that has these marks in its metadata, and none of its earlier ones."""
    return with_fields(message, dict.fromkeys(_OWN_FIELDS) | dict(marks))


def with_fields(message: NewMessage, fields: Mapping[str, Any]) -> NewMessage:
    """Return a message with these fields in its metadata. A field that is None is removed."""
    metadata = {name: value for name, value in message.metadata.items() if name not in fields}
    metadata |= {name: value for name, value in fields.items() if value is not None}
    stored: dict[str, Any] = {
        "role": message.role,
        "parts": message.parts,
        "metadata": message.metadata,
    }
    if message.id is not None:
        stored["id"] = message.id
    if message.source is not None:
        stored["source"] = message.source
    changed = formats.with_metadata(stored, metadata)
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


def id_of(stored: Mapping[str, Any]) -> str:
    """Return the name by which an answer refers to this question."""
    return str(stored.get("id") or f"seq-{stored['seq']}")


def has_content(parts: Sequence[Part]) -> bool:
    """Whether a model could see anything of these parts."""
    return not all(describe_part(part, 0).is_unseen() for part in parts)


def has_text(parts: Sequence[Part]) -> bool:
    """Whether these parts have words for the user."""
    return any(part["type"] == "text" and part["text"].strip() for part in parts)


def is_empty_answer(message: Mapping[str, Any]) -> bool:
    """Whether a stored message is an answer that was interrupted before its first word."""
    if message["metadata"].get(ENDING, "completed") == "completed":
        return False
    wordless = kinds.WORDLESS_TYPES
    return all(
        part["type"].startswith(wordless) or part.get("text") == "" for part in message["parts"]
    )


def stays_open(message: NewMessage) -> bool:
    """Whether the writer will send this message again, as the AI SDK does with each tool result."""
    return message.open or bool(message.id and calls.waiting_tool_parts(message.parts))


def answer_text(messages: Iterable[Mapping[str, Any]]) -> str:
    """Return the text that the model wrote after its last tool call. If several speakers have each
    finished a text, these are paragraphs."""
    texts = [""]
    for message in messages:
        for part in message["parts"]:
            if part_kind(part) in (kinds.CALL, kinds.RESULT, kinds.CALL_AND_RESULT):
                texts = [""]
            elif message["role"] == "assistant" and part["type"] == "text":
                texts[-1] += part["text"]
        if message["parts"] and message["parts"][-1]["type"] == "text":
            texts.append("")
    return "\n\n".join(filter(None, texts))
