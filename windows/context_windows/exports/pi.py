"""Reads a session of the coding agent pi: a file of ~/.pi/agent/sessions, with one entry a line."""

from typing import Any

import msgspec

from context_windows.exports.transcripts import Position, Transcript, timestamp
from context_windows.messages.shapes import string_or_empty


class _PiMessage(msgspec.Struct, rename="camel"):
    role: str
    content: str | list[dict[str, Any]] = ""
    model: str | None = None
    tool_name: str = ""
    tool_call_id: str | None = None
    is_error: bool = False


class _PiEntry(msgspec.Struct, rename="camel"):
    type: str
    id: str | None = None
    parent_id: str | None = None
    timestamp: str | None = None
    message: _PiMessage | None = None


def is_line(line: dict[str, Any]) -> bool:
    """Whether the line is the header of a session."""
    return line.get("type") == "session"


def read(entries: list[dict[str, Any]]) -> Transcript:
    """Source: badlogic/pi-mono, packages/coding-agent/docs/session.md."""
    header, *others = msgspec.convert(entries, list[_PiEntry])
    transcript, ends = Transcript(created_at=timestamp(header.timestamp)), dict[Any, Position]()
    transcript.id = header.id
    for entry in others:
        if entry.id:  # The first version had no branches.
            transcript.go_to(ends.get(entry.parent_id, Position()))
        if (message := entry.message) and message.role in ("user", "assistant", "toolResult"):
            transcript.begin(timestamp(entry.timestamp), model=message.model)
            _add_pi_message(transcript, message)
        elif message or entry.type in ("compaction", "branch_summary", "custom_message"):
            transcript.left_out["summaries and other messages that pi wrote itself"] += 1
        ends[entry.id] = transcript.position
    return transcript


def _add_pi_message(transcript: Transcript, message: _PiMessage) -> None:
    given, output = message.content, []
    for block in [{"text": given}] if isinstance(given, str) else given:
        text = string_or_empty(block.get("text"))
        if block.get("type") == "image":
            text = transcript.missing_file("an image")
        if message.role == "toolResult":
            output.append(text)
        elif block.get("type") == "toolCall":
            name, call_id = string_or_empty(block.get("name")), string_or_empty(block.get("id"))
            transcript.add_call(name, block.get("arguments"), call_id)
        else:
            transcript.add_text(message.role, string_or_empty(block.get("thinking")), "reasoning")
            transcript.add_text(message.role, text)
    if message.role == "toolResult":
        result = message.tool_name, "\n".join(output), message.tool_call_id
        transcript.add_result(*result, is_error=message.is_error)
