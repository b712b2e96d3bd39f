"""Puts a model's response together from the chunks of its stream, without importing any SDK.

The shapes are those of the providers' pages on streaming: OpenAI's Chat Completions and Responses,
and Anthropic's Messages. The `stream()` helpers of their SDKs work too.
"""

import json
from typing import Any

from contextstore.core.messages import JsonObject, json_value

_ANTHROPIC_EVENTS = frozenset(
    {"message_start", "content_block_start", "content_block_delta", "message_delta"}
)
_RESPONSE_ENDS = frozenset({"response.completed", "response.incomplete", "response.failed"})
_ANTHROPIC_TEXTS = {
    "text_delta": "text",
    "thinking_delta": "thinking",
    "compaction_delta": "content",
}


class BrokenStream(Exception):
    """The model's stream has ended before the model said that it was done."""


class Chunks:
    """Collects one streamed response. Pass each chunk to `add`, and then call `response`."""

    def __init__(self) -> None:
        self._texts: list[str] | None = None
        """The chunks, if they are plain strings."""
        self._completion: JsonObject | None = None
        self._message: JsonObject | None = None
        """Anthropic's message."""
        self._inputs: dict[int, str] = {}
        """The JSON text of each of its tool calls, by the index of the block."""
        self._response: JsonObject | None = None

    def add(self, chunk: Any) -> str:
        """Take a chunk, and return the text that it adds for the user. Raises `TypeError` for a
        chunk of an unknown shape."""
        if isinstance(chunk, str):
            self._texts = self._texts or []
            self._texts.append(chunk)
            return chunk
        kind = _field(chunk, "type")
        if kind == "chunk":  # OpenAI's helper wraps each chunk.
            return self.add(_field(chunk, "chunk"))
        if kind in _ANTHROPIC_EVENTS:
            return self._add_event(json_value(chunk))
        if kind in _RESPONSE_ENDS:
            self._response = json_value(_field(chunk, "response"))
        elif kind in ("response.output_text.delta", "response.refusal.delta"):
            return str(_field(chunk, "delta"))
        elif kind == "error":
            raise BrokenStream(f"The model has reported an error: {json_value(chunk)}")
        elif _field(chunk, "choices") is not None:
            return self._add_choice(json_value(chunk))
        elif not (isinstance(kind, str) and self._repeats(kind)):
            raise TypeError(
                f"A {type(chunk).__name__} is no chunk of OpenAI's or Anthropic's SDK. Yield its"
                " text instead, or return the whole response."
            )
        return ""

    def cut(self) -> None:
        """Note that the model has reached its limit on output."""
        if self._completion is not None:
            self._completion["choices"][0]["finish_reason"] = "length"

    def response(self) -> JsonObject:
        """Return the response as the SDK would have given it without streaming. Raises
        `BrokenStream` if the last chunk is missing."""
        if self._response is not None:
            return self._response
        if self._message is not None and self._message.get("stop_reason"):
            return self._whole_message(self._message)
        if self._completion is not None and self._completion["choices"][0]["finish_reason"]:
            return _whole_completion(self._completion)
        if self._texts is not None and self._completion is self._message is None:
            return {"role": "assistant", "content": "".join(self._texts)}
        raise BrokenStream("The model's stream has ended before its answer did.")

    def _repeats(self, kind: str) -> bool:
        """Whether an event says only what others say too, as those that the helpers add."""
        has_begun = self._completion is not None or self._message is not None
        return has_begun or kind == "ping" or kind.startswith("response.") or kind == "keepalive"

    def _add_choice(self, chunk: JsonObject) -> str:
        if self._completion is None:
            self._completion = {"choices": [{"message": {"content": None}, "finish_reason": None}]}
        self._completion |= {name: chunk[name] for name in ("model", "usage") if chunk.get(name)}
        (whole,) = self._completion["choices"]
        if chunk.get("usage") and not chunk["choices"] and "role" in whole["message"]:
            # Such a chunk is the last. Snowflake's endpoint sends no finish reason before it.
            whole["finish_reason"] = whole["finish_reason"] or "stop"
        # Azure's first chunk and the one with the usage have no choice.
        for choice in (each for each in chunk["choices"] if not each.get("index")):
            whole["finish_reason"] = choice.get("finish_reason") or whole["finish_reason"]
            delta = choice.get("delta") or {}
            _merge(whole["message"], delta)
            text = delta.get("content") or delta.get("refusal")
            return text if isinstance(text, str) else ""
        return ""

    def _add_event(self, event: JsonObject) -> str:
        if event["type"] == "message_start":
            self._message = {**event["message"], "content": []}
        elif self._message is None:
            raise BrokenStream("The model's stream lacks its beginning.")
        elif event["type"] == "content_block_start":
            self._message["content"].append(dict(event["content_block"]))
            return str(event["content_block"].get("text") or "")
        elif event["type"] == "message_delta":
            counted = {name: each for name, each in event["usage"].items() if each is not None}
            self._message |= {**event["delta"], "usage": self._message["usage"] | counted}
        else:
            return self._add_to_block(self._message["content"][event["index"]], event)
        return ""

    def _add_to_block(self, block: JsonObject, event: JsonObject) -> str:
        delta, index = event["delta"], event["index"]
        if name := _ANTHROPIC_TEXTS.get(delta["type"]):
            block[name] = (block.get(name) or "") + (delta.get(name) or "")
        elif delta["type"] == "input_json_delta":
            self._inputs[index] = self._inputs.get(index, "") + delta["partial_json"]
        elif delta["type"] == "citations_delta":
            block["citations"] = [*(block.get("citations") or ()), delta["citation"]]
        if delta["type"] not in ("text_delta", "input_json_delta", "citations_delta"):
            block |= {
                key: each for key, each in delta.items() if key not in ("type", name) and each
            }
        return str(delta["text"]) if delta["type"] == "text_delta" else ""

    def _whole_message(self, message: JsonObject) -> JsonObject:
        blocks = []
        for index, block in enumerate(message["content"]):
            if text := self._inputs.get(index):
                try:
                    block = {**block, "input": json.loads(text)}
                except ValueError:
                    if message["stop_reason"] == "tool_use":
                        raise BrokenStream("The model's tool call is not JSON.") from None
                    continue  # The limit on output has cut the call, so it cannot be run.
            blocks.append(block)
        return {**message, "content": blocks or [{"type": "text", "text": ""}]}


def _field(chunk: Any, name: str) -> Any:
    return chunk.get(name) if isinstance(chunk, dict) else getattr(chunk, name, None)


_NAMES = frozenset({"role", "type", "id", "name", "format", "index"})
"""Fields that some servers repeat in each chunk. The others are pieces of a text."""


def _merge(whole: JsonObject, delta: JsonObject) -> None:
    """Add a delta of Chat Completions to a message, or to one of its tool calls."""
    for name, value in delta.items():
        old = whole.get(name)
        if value is None or (name in _NAMES and not value and old is not None):
            continue
        if isinstance(value, dict):
            _merge(whole.setdefault(name, {}), value)
        elif isinstance(value, list):
            whole[name] = items = old if isinstance(old, list) else []
            for item in value:
                _merge_item(items, item)
        elif isinstance(value, str) and isinstance(old, str) and name not in _NAMES:
            whole[name] = old + value
        else:
            whole[name] = value


def _merge_item(items: list[Any], item: Any) -> None:
    """Add a piece of a tool call to the call with its index. Gemini's endpoint gives all calls one
    index, so a new id begins a new call."""
    if not isinstance(item, dict):
        return items.append(item)
    for old in reversed(items):
        is_same = item.get("id") in (None, "", old.get("id")) or not old.get("id")
        is_same = is_same and item.get("type") in (None, "", old.get("type"))
        if is_same and old.get("index") == item.get("index") and {"index", "function"} & {*item}:
            return _merge(old, item)
    items.append({})
    return _merge(items[-1], item)


def _whole_completion(completion: JsonObject) -> JsonObject:
    (choice,) = completion["choices"]
    message = {**choice["message"], "role": "assistant"}
    calls = message.pop("tool_calls", None)
    if calls and choice["finish_reason"] != "length":  # A call that was cut cannot be run.
        message["tool_calls"] = [
            {"type": "function"} | {name: each for name, each in call.items() if name != "index"}
            for call in calls
        ]
    elif message["content"] is None and not message.get("refusal"):
        message["content"] = ""
    return {**completion, "choices": [{**choice, "message": message}]}
