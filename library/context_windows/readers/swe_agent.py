"""Reads a SWE-agent trajectory: a .traj file whose `history` lists the conversation's messages."""

from typing import Any

import msgspec

from context_windows.formats.dialects.openai import arguments_value
from context_windows.messages.shapes import string_or_empty
from context_windows.readers.attachments import Content, inline_file, split_images
from context_windows.readers.transcripts import Transcript


class _Function(msgspec.Struct):
    name: str
    arguments: Any = {}


class _Call(msgspec.Struct):
    function: _Function
    id: str | None = None


class _Message(msgspec.Struct):
    role: str
    agent: str | None = None
    content: str | list[dict[str, Any]] | None = None
    is_demo: bool = False
    thinking_blocks: list[dict[str, Any]] | None = None
    tool_calls: list[_Call] | None = None
    tool_call_ids: list[str] | None = None


class _Trajectory(msgspec.Struct):
    history: list[_Message]


def is_record(record: dict[str, Any]) -> bool:
    """Whether the object is a SWE-agent trajectory."""
    history = record.get("history")
    first = history[0] if isinstance(history, list) and history else None
    return isinstance(first, dict) and {"role", "agent"} <= first.keys()


def read(record: dict[str, Any]) -> Transcript:
    """Read the main agent's messages from a SWE-agent trajectory. Only the task counts as typed by
    the user. Later user messages are command output, and are marked with `typed: false`."""
    history = msgspec.convert(record, _Trajectory).history
    transcript, has_answered = Transcript(), False
    transcript.note_unread([record], _Trajectory, "trajectories")
    transcript.note_unread(record["history"], _Message, "messages")
    for message in history:
        if message.agent not in (None, history[0].agent):
            transcript.left_out["messages of sub-agents"] += 1
            continue
        is_from_app = message.role == "user" and (has_answered or message.is_demo)
        if message.role == "assistant" and not message.is_demo:
            has_answered = True
        transcript.begin(typed=False if is_from_app else None)
        _add_message(transcript, message)
    return transcript


def _add_message(transcript: Transcript, message: _Message) -> None:
    given = message.content or ""
    content: Content = []
    for block in [{"text": given}] if isinstance(given, str) else given:
        text = string_or_empty(block.get("text"))
        if "text" not in block:
            content.append(inline_file("an image", block))
        elif message.role == "user" and text:  # The store finds the images in a result's text.
            content += split_images(text)
        else:
            content.append(text)
    if message.role == "tool":
        transcript.add_result("tool", content, next(iter(message.tool_call_ids or ()), None))
        return
    for block in message.thinking_blocks or ():
        transcript.add_text(message.role, string_or_empty(block.get("thinking")), "reasoning")
    transcript.add_content(message.role, content)
    for call in message.tool_calls or ():
        transcript.add_call(call.function.name, arguments_value(call.function.arguments), call.id)
