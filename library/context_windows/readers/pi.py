"""Reads a session of the coding agent pi: a JSON Lines file in ~/.pi/agent/sessions."""

from typing import Any

import msgspec

from context_windows.messages.shapes import string_or_empty
from context_windows.readers.attachments import Content, File, file_in_base64
from context_windows.readers.rows import InvalidRecord
from context_windows.readers.transcripts import Position, Transcript, timestamp

_BOOKKEEPING = ("model_change", "thinking_level_change", "session_info", "label", "custom")
_USAGE_NAMES = {
    "input": "input_tokens",
    "output": "output_tokens",
    "cacheRead": "cache_read_input_tokens",
    "cacheWrite": "cache_creation_input_tokens",
}
"""Maps pi's usage fields to Anthropic's, because both exclude cached tokens from the input
count."""


class _Message(msgspec.Struct, rename="camel"):
    role: str
    content: str | list[dict[str, Any]] = ""
    model: str | None = None
    tool_name: str = ""
    tool_call_id: str | None = None
    is_error: bool = False
    usage: dict[str, Any] = {}


class _Entry(msgspec.Struct, rename="camel"):
    type: str
    id: str | None = None
    parent_id: str | msgspec.UnsetType | None = msgspec.UNSET
    timestamp: str | None = None
    message: _Message | None = None
    summary: str = ""
    first_kept_entry_id: str | None = None
    first_kept_entry_index: int | None = None


def is_line(line: dict[str, Any]) -> bool:
    """Whether the line is the header of a pi session."""
    return line.get("type") == "session"


def read(entries: list[dict[str, Any]]) -> Transcript:
    """Read the entries of a pi session, header first. Raises `InvalidRecord` if there are
    unsupported entries but no messages.

    The format is described in badlogic/pi-mono, packages/coding-agent/docs/session.md.
    """
    header, *others = msgspec.convert(entries, list[_Entry])
    transcript = Transcript(created_at=timestamp(header.timestamp))
    transcript.id = header.id
    transcript.note_unread(entries, _Entry, "lines", "version")
    transcript.note_unread([each.get("message") for each in entries], _Message, "messages")
    ends: dict[Any, Position] = {None: Position()}
    starts: dict[str | int | None, int] = {}  # Format version 1 uses line numbers instead of ids.
    for number, entry in enumerate(others, 1):
        if entry.id:  # If the parent's line was corrupt, the entry follows the previous entry.
            transcript.go_to(ends.get(entry.parent_id, transcript.position))
        starts[entry.id or number] = transcript.position.seq
        _add_entry(transcript, entry, starts)
        if entry.id:
            ends[entry.id] = transcript.position
    if transcript.left_out and not transcript.messages:
        raise InvalidRecord("It begins like a session of pi, but has none of its messages.")
    return transcript


def _add_entry(transcript: Transcript, entry: _Entry, starts: dict[str | int | None, int]) -> None:
    """Add one entry of the session. `starts` maps each entry so far to the sequence number of the
    message before it, so that a compaction can find the messages that it kept."""
    message, before = entry.message, len(transcript.messages)
    transcript.begin(timestamp(entry.timestamp), model=message and message.model)
    if message and message.role in ("user", "assistant", "toolResult"):
        _add_message(transcript, message)
        usage = {ours: message.usage.get(name, 0) for name, ours in _USAGE_NAMES.items()}
        transcript.set_usage(before, usage, message.model)
    elif entry.type == "compaction":
        start = starts.get(entry.first_kept_entry_id or entry.first_kept_entry_index)
        kept = [] if start is None else transcript.branch(start)
        summary = transcript.summary_message(entry.summary)
        transcript.add_compaction([summary, *kept], entry.summary)
    elif message or entry.type in ("branch_summary", "custom_message"):
        transcript.left_out["summaries and other messages that pi wrote itself"] += 1
    elif entry.type not in _BOOKKEEPING:
        transcript.left_out[f"lines of the type {entry.type}"] += 1


def _add_message(transcript: Transcript, message: _Message) -> None:
    given = message.content
    output: Content = []
    for block in [{"text": given}] if isinstance(given, str) else given:
        item: str | File = string_or_empty(block.get("text"))
        if block.get("type") == "image":
            item = file_in_base64("an image", block.get("mimeType"), block.get("data"))
        if message.role == "toolResult":
            output.append(item)
        elif block.get("type") == "toolCall":
            name, call_id = string_or_empty(block.get("name")), string_or_empty(block.get("id"))
            transcript.add_call(name, block.get("arguments"), call_id)
        else:
            transcript.add_text(message.role, string_or_empty(block.get("thinking")), "reasoning")
            transcript.add_content(message.role, [item])
    if message.role == "toolResult":
        result = message.tool_name, output, message.tool_call_id
        transcript.add_result(*result, is_error=message.is_error)
