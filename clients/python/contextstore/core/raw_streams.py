"""Reads the bytes under a stream of OpenAI's or Anthropic's SDK. This module does no I/O.

An SDK builds a tree of objects for each chunk, which takes more CPU than all else in a turn. Most
chunks have only a few more letters. So this gives `Chunks` plain dictionaries, and of a chunk that
differs from the one before only in its text, just that text.
"""

import json
import sys
from collections.abc import Iterator
from functools import cached_property
from types import AsyncGeneratorType, FunctionType, GeneratorType
from typing import Any

from contextstore.core.messages import JsonObject
from contextstore.core.server_sent import Lines

_SDKS = "openai", "anthropic"
_PATHS = "/chat/completions", "/responses", "/messages"
_FUNCTION_IN = {property: "fget", cached_property: "func", staticmethod: "__func__"}
_COUNTERS = "created", "obfuscation", "sequence_number"
"""Fields that differ from chunk to chunk, and that no message keeps."""


class MoreText(str):
    """The text of a chunk that is otherwise the same as the last whole one."""


def is_untouched(stream: Any) -> bool:
    """Whether this is the SDK's own stream of events, which nobody has begun to read. A tracer that
    has wrapped, patched or subclassed it must see each chunk."""
    kind = type(stream)
    sdk = kind.__module__.partition(".")[0]
    if sdk not in _SDKS or kind.__name__ not in ("Stream", "AsyncStream"):
        return False
    own = [each for each in vars(stream).values() if _code_of(each) is not None]
    methods = [each for each in vars(kind).values() if callable(each) or type(each) in _FUNCTION_IN]
    file = getattr(sys.modules.get(f"{sdk}._streaming"), "__file__", None)
    if not all((code := _code_of(each)) and code.co_filename == file for each in (*own, *methods)):
        return False
    iterator, response = vars(stream).get("_iterator"), stream.response
    return (
        (iterator is None or _code_of(iterator) is not None)
        and getattr(stream, "_observer", None) is None  # Anthropic's own tracing
        and not response.is_stream_consumed
        and response.url.path.endswith(_PATHS)
        and response.headers.get("content-type", "").startswith("text/event-stream")
    )


class RawEvents:
    """Turns the bytes of one response into chunks and `MoreText`."""

    def __init__(self, path: str) -> None:
        """`path` is that of the request, which tells the API."""
        self.is_done = False
        """Whether OpenAI's `[DONE]` has come, after which its SDK reads nothing."""
        self._lines = Lines(unnamed="")
        self._is_anthropic = path.endswith("/messages")
        self._is_chat = path.endswith("/chat/completions")
        self._frame: JsonObject | None = None
        """The last chunk without its text, if it had nothing else to say."""

    @classmethod
    def of(cls, stream: Any) -> RawEvents:
        return cls(stream.response.url.path)

    def feed(self, piece: bytes) -> Iterator[JsonObject | MoreText]:
        """Raises `ValueError` for an event that is no JSON."""
        for name, text in self._lines.events(piece):
            data = text.strip()
            if self._is_anthropic and name == "error":
                yield _error(data)
            elif self._is_anthropic and name in ("", "ping"):
                continue
            elif not self._is_anthropic and data.startswith("[DONE]"):
                self.is_done = True
                return
            elif data:
                chunk = json.loads(data)
                if self._is_chat and isinstance(chunk, dict):  # The SDK takes any object.
                    chunk.setdefault("choices", [])
                yield self._item(chunk)

    def _item(self, chunk: JsonObject) -> JsonObject | MoreText:
        last, self._frame = self._frame, None
        if not (text := _only_text(chunk)):
            return chunk
        self._frame = with_text(chunk, "")
        for name in _COUNTERS:
            self._frame.pop(name, None)
        return MoreText(text) if self._frame == last else chunk


def with_text(chunk: JsonObject, text: str) -> JsonObject:
    """Return a copy of a chunk that has only text, with other text."""
    if "choices" in chunk:
        (choice,) = chunk["choices"]
        return {**chunk, "choices": [{**choice, "delta": {**choice["delta"], "content": text}}]}
    is_anthropic = chunk["type"] == "content_block_delta"
    return {**chunk, "delta": {**chunk["delta"], "text": text} if is_anthropic else text}


def _error(data: str) -> JsonObject:
    """Anthropic's SDK takes an event for an error by its name, whatever its data is."""
    try:
        body = json.loads(data)
    except ValueError:
        body = data
    error = body.get("error") if isinstance(body, dict) else None
    return {"type": "error", "error": error or body}


def _only_text(chunk: JsonObject) -> str:
    """Return a chunk's text, or "" if it has anything else that adds up."""
    match chunk:
        case {"choices": [{"delta": {"content": str(text)} as delta} as choice]}:
            others = any(value for name, value in delta.items() if name not in ("content", "role"))
            return "" if others or choice.get("index") or choice.get("finish_reason") else text
        case {"type": "response.output_text.delta", "delta": str(text)}:
            return text
        case {"type": "content_block_delta", "delta": {"type": "text_delta", "text": str(text)}}:
            return text
    return ""


def _code_of(value: object) -> Any:
    """A proxy passes for what it wraps, so only the exact type tells."""
    if type(value) in _FUNCTION_IN:
        return _code_of(getattr(value, _FUNCTION_IN[type(value)]))
    if type(value) is FunctionType:
        return value.__code__
    if type(value) is GeneratorType:
        return value.gi_code
    return value.ag_code if type(value) is AsyncGeneratorType else None
