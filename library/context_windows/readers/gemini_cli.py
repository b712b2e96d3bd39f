"""Reads a Gemini CLI session: a file in ~/.gemini/tmp/PROJECT/chats.

Older versions write one JSON object with `messages`. Newer versions write JSON Lines: a header,
followed by messages and updates. A message with a repeated id replaces its earlier version.
"""

from collections import defaultdict
from typing import Any

import msgspec

from context_windows.messages.shapes import compact, object_or_empty, string_or_empty
from context_windows.readers.attachments import Content, File, file_in_base64, with_notes
from context_windows.readers.transcripts import (
    Position,
    Result,
    Transcript,
    objects,
    timestamp,
    walk,
)

_USAGE_NAMES = {
    "input": "promptTokenCount",
    "output": "candidatesTokenCount",
    "cached": "cachedContentTokenCount",
    "thoughts": "thoughtsTokenCount",
    "tool": "toolUsePromptTokenCount",
}


class _Call(msgspec.Struct):
    name: str
    id: str
    args: Any = {}
    result: Any = None
    status: str | None = None
    timestamp: str | None = None


class _Message(msgspec.Struct, rename="camel"):
    id: str
    type: str
    timestamp: str | None = None
    content: Any = None
    model: str | None = None
    thoughts: list[dict[str, Any]] | None = None
    tool_calls: list[_Call] | None = None
    tokens: dict[str, Any] | None = None


def is_line(line: dict[str, Any]) -> bool:
    """Whether the object is a whole Gemini CLI session or the header line of a session."""
    return {"sessionId", "projectHash"} <= line.keys()


def read(lines: list[dict[str, Any]]) -> Transcript:
    """Read the lines of a Gemini CLI session. Pass a session in the older format as a single
    line."""
    header = next(filter(is_line, lines))
    transcript = Transcript(created_at=timestamp(string_or_empty(header.get("startTime"))))
    transcript.id = string_or_empty(header["sessionId"])
    messages: dict[str, _Message] = {}
    parents: dict[str, str | None] = {}
    head = None
    for line in lines:
        settings = object_or_empty(line.get("$set", line))
        if "messages" in settings:  # The line replaces the whole history.
            head = None
            transcript.note_unread(objects(settings["messages"]), _Message, "messages")
            for message in msgspec.convert(settings["messages"], list[_Message]):
                messages[message.id], parents[message.id], head = message, head, message.id
        elif "type" in line:
            message = msgspec.convert(line, _Message)
            transcript.note_unread([line], _Message, "messages")
            if message.id not in messages:
                parents[message.id], head = head, message.id
            messages[message.id] = message
        elif (target := string_or_empty(line.get("$rewindTo"))) in parents:
            head = parents[target]
        elif "$set" not in line and not is_line(line):
            transcript.left_out[f"lines with {next(iter(line))!r:.40}"] += 1
    for key in walk(transcript, parents, {}, head):
        _add_message(transcript, messages[key])
    if head is None:
        transcript.go_to(Position())
    return transcript


def _add_message(transcript: Transcript, message: _Message) -> None:
    transcript.begin(timestamp(message.timestamp), model=message.model)
    if message.type == "gemini":
        _add_answer(transcript, message)
    elif message.type == "user":
        parts = _parts(message.content)
        # A tool result may be logged both here and with its call, so only unanswered calls get it.
        for part in parts:
            if response := object_or_empty(part.get("functionResponse")):
                result = Result(_content(part), timestamp(message.timestamp))
                transcript.add_results({string_or_empty(response.get("id")): [result]})
        words = [part for part in parts if "functionResponse" not in part]
        transcript.add_content("user", _content(words))
    else:
        transcript.left_out[f"notices of Gemini CLI of the type {message.type}"] += 1


def _add_answer(transcript: Transcript, message: _Message) -> None:
    before, results = len(transcript.messages), defaultdict[str, list[Result]](list)
    for thought in message.thoughts or ():
        texts = [string_or_empty(thought.get(name)) for name in ("subject", "description")]
        transcript.add_text("assistant", "\n".join(filter(None, texts)), "reasoning")
    calls = {call.id: call for call in message.tool_calls or ()}
    for part in _parts(message.content):
        if "functionCall" in part:
            call = msgspec.convert(part["functionCall"], _Call)
            calls.setdefault(call.id, call)
        elif part.get("thought"):
            transcript.add_text("assistant", with_notes(_content(part)), "reasoning")
        else:
            transcript.add_content("assistant", _content(part))
    for call in calls.values():
        transcript.add_call(call.name, call.args, call.id)
        if call.result is not None:
            output, time = _content(call.result), timestamp(call.timestamp)
            results[call.id].append(Result(output, time, is_error=call.status == "error"))
    usage = {_USAGE_NAMES.get(name, name): n for name, n in (message.tokens or {}).items()}
    transcript.set_usage(before, usage, message.model)
    transcript.add_results(results)


def _parts(content: Any) -> list[dict[str, Any]]:
    """Normalize Gemini content to a list of parts. Content may be a string, a part, or a list of
    strings and parts."""
    items = content if isinstance(content, list) else [content]
    return objects([{"text": item} if isinstance(item, str) else item for item in items if item])


def _content(given: Any) -> Content:
    content: Content = []
    for part in _parts(given):
        if "functionResponse" in part:
            response = object_or_empty(part["functionResponse"])
            value = object_or_empty(response.get("response"))
            only = next(iter(value.values())) if len(value) == 1 else None  # `output` or `error`
            content.append(only if isinstance(only, str) else compact(value))
            content += map(_file, objects(response.get("parts")))  # Gemini 3 takes files here.
        elif "inlineData" in part or "fileData" in part:
            content.append(_file(part))
        else:
            content.append(string_or_empty(part["text"]) if "text" in part else compact(part))
    return content


def _file(part: dict[str, Any]) -> File:
    inline = object_or_empty(part.get("inlineData"))
    return file_in_base64("an attachment", inline.get("mimeType"), inline.get("data"))
