"""Puts a model's response together from the chunks of its stream, without importing any SDK.

The shapes are those of the providers' pages on streaming: OpenAI's Chat Completions and Responses,
and Anthropic's Messages. The `stream()` helpers of their SDKs work too. For any other SDK, the app
yields the text as strings, and then the whole response.

Invariant: text, reasoning and calls that have arrived are in the response, or `BrokenStream` is
raised. A call that is cut stays as it is, because the node decides whether it may run.
"""

import json
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import takewhile
from typing import Any

from contextstore.core.endings import reasons_in
from contextstore.core.messages import JsonObject, json_value
from contextstore.core.raw_streams import MoreText, with_text

STREAM_ADVICE = "Yield the text of each chunk instead, and then the whole response, once."

_ANTHROPIC_EVENTS = frozenset(
    {"message_start", "content_block_start", "content_block_delta", "message_delta"}
)
_ANTHROPIC_TEXTS = {
    "text_delta": "text",
    "thinking_delta": "thinking",
    "compaction_delta": "content",
}
_APP_CALLS = "function_call", "custom_tool_call"
_OF_RESPONSES = "choices", "candidates", "output"
_OF_MESSAGES = "role", "response_metadata"
"""A whole response has one of the first fields, and a whole message one of these."""

REPORTED = "The model has reported an error"


class BrokenStream(Exception):
    """The model's stream has reported an error or ended early, or its pieces do not fit."""

    def __str__(self) -> str:
        """Only the first argument is stored. The others are the provider's words."""
        return ": ".join(map(str, self.args))


class Chunks:
    """Collects one streamed response. Pass each chunk to `add`, and then call `response`."""

    def __init__(self) -> None:
        self.reasoning = ""
        """The readable reasoning so far, for display."""
        self._texts: list[str] = []
        """What `add` has returned."""
        self._is_only_text = True
        self._completion: JsonObject | None = None
        self._repeated: JsonObject = {}
        """The newest whole message that a chunk of that completion has besides its delta."""
        self._ends_with_usage = False
        self._message: JsonObject | None = None
        """Anthropic's message."""
        self._blocks: dict[int, JsonObject] = {}
        """Its content, by the index that the events use."""
        self._items: list[JsonObject] = []
        """The finished items of the Responses API."""
        self._calls: dict[int, JsonObject] = {}
        """Its calls of functions so far, by their index in the output."""
        self._begun: Counter[str] = Counter()
        """How many items of each type that API has announced."""
        self._is_refusal = False
        """Whether that API has streamed its text as a refusal."""
        self._created: Any = None
        """Its response as the first event has it."""
        self._whole: Any = None
        self._last: Any = None
        self._more: list[str] = []
        """The last chunk, and the texts of those that have differed from it only in their text."""

    def add(self, chunk: Any) -> str:
        """Take a chunk, a string or the whole response, and return the text that it adds for the
        user. Raises `TypeError` for anything else, and `BrokenStream`."""
        if type(chunk) is MoreText:
            self._more.append(chunk)
            return chunk
        self._add_more()
        self._last = chunk
        self._is_only_text &= isinstance(chunk, str)
        text = chunk if isinstance(chunk, str) else self._add_object(chunk)
        self._texts.append(text)
        return text

    def _add_more(self) -> None:
        """Add the pieces of text that have come alone, as one chunk."""
        if self._more:
            more, self._more = "".join(self._more), []
            self._texts.append(self._add_object(with_text(self._last, more)))

    def cut(self) -> None:
        """Note that the model has reached its limit on output."""
        if self._completion is not None:
            self._completion["choices"][0]["finish_reason"] = "length"

    def response(self) -> Any:
        """Return the response as the SDK would have given it without streaming. Raises
        `BrokenStream` if the last chunk is missing, or if the response lacks streamed text."""
        self._add_more()
        text = "".join(self._texts)
        if self._texts and self._is_only_text:
            return {"role": "assistant", "content": text}
        response = self._ended_response()
        if response is None and self._whole is not None:
            raise BrokenStream(
                "The response has no finish reason, so its stream has ended before its answer did,"
                f" or it is only a chunk. {STREAM_ADVICE}"
            )
        if response is None:
            raise BrokenStream("The model's stream has ended before its answer did.")
        check_has_text(response, text)
        return response

    def input_usage(self, window_tokens: int) -> JsonObject | None:
        """Return what the request has used, if its model has begun. Only Claude reports that in
        its first event, so for other models it is the size of the window."""
        if (begun := self._message or self._completion or self._created) is None:
            return None
        reported = _field(self._message, "usage") or {}
        read = reported.get("cache_read_input_tokens") or 0
        written = reported.get("cache_creation_input_tokens") or 0
        input_tokens = (reported.get("input_tokens") or 0) + read + written
        usage = {"input_tokens": input_tokens or window_tokens, "output_tokens": 0}
        usage |= {"cache_read_tokens": read, "cache_write_tokens": written}
        return {**usage, "model": model} if (model := _field(begun, "model")) else usage

    def unfinished_calls(self) -> list[JsonObject]:
        """Return the calls of a response that has not ended, as tool parts that cannot run."""
        if self._ended_response() is not None:
            return []
        return [
            {"type": f"tool-{name}", "toolCallId": id, "state": "input-streaming", "rawInput": text}
            for id, name, text in self._calls_so_far()
            if id and name and isinstance(text, str)
        ]

    def _calls_so_far(self) -> Iterator[tuple[Any, Any, Any]]:
        """Yield the id, the tool and the text of the arguments of each call."""
        message = self._completion["choices"][0]["message"] if self._completion else {}
        for call in message.get("tool_calls") or ():
            function = _field(call, "function")
            yield _field(call, "id"), _field(function, "name"), _field(function, "arguments") or ""
        for block in self._blocks.values():
            if block["type"] == "tool_use":
                yield block.get("id"), block.get("name"), block.get("partial_json", "")
        for item in self._calls.values():
            yield item.get("call_id"), item.get("name"), item.get("arguments") or ""

    def _ended_response(self) -> Any:
        if self._whole is not None:
            # The first chunk of Gemini looks like a response, but it has no finish reason.
            has_ended = _has_any(self._whole, _OF_MESSAGES) or reasons_in(self._whole)
            return self._whole if has_ended else None
        if self._message is not None and self._message.get("stop_reason"):
            return _whole_message(self._message)
        if self._completion is None:
            return None
        # Snowflake's endpoint sends no finish reason before its last chunk, which has the usage.
        if self._completion["choices"][0]["finish_reason"] or self._ends_with_usage:
            return _whole_completion(self._completion, self._repeated)
        return None

    def _add_object(self, chunk: Any) -> str:
        kind = _field(chunk, "type")
        if kind == "chunk":  # OpenAI's helper wraps each chunk.
            return self._add_object(_field(chunk, "chunk"))
        if error := _field(chunk, "error") or (kind == "error" and chunk):
            raise BrokenStream(REPORTED, json_value(error))
        if kind == "content_block_stop" and _field(chunk, "incomplete"):
            self._set_aside(_field(chunk, "index"))
            return ""
        if kind in _ANTHROPIC_EVENTS:
            return self._add_event(json_value(chunk))
        if isinstance(kind, str) and kind.startswith("response."):
            return self._add_response_event(kind, chunk)
        if _has_any(chunk, ["choices"]) and not self._is_whole_completion(chunk):
            return self._add_choice(json_value(chunk))
        if self._whole is None and _has_any(chunk, _OF_RESPONSES + _OF_MESSAGES):
            self._whole = chunk
        elif not (isinstance(kind, str) and self._repeats(kind)):
            raise TypeError(
                f"A {type(chunk).__name__} is no chunk of OpenAI's or Anthropic's SDK."
                f" {STREAM_ADVICE}"
            )
        return ""

    def _is_whole_completion(self, chunk: Any) -> bool:
        """Perplexity's chunks and responses both have a message and a delta. A response is the one
        that comes after strings."""
        if self._completion is not None or not (choices := _field(chunk, "choices")):
            return False
        has_no_delta = _field(choices[0], "delta") is None
        return bool(_field(choices[0], "message")) and (has_no_delta or bool(self._texts))

    def _repeats(self, kind: str) -> bool:
        """Whether an event says only what others say too, as those that the helpers add."""
        has_begun = self._completion is not None or self._message is not None
        return has_begun or kind in ("ping", "keepalive")

    def _add_choice(self, chunk: JsonObject) -> str:
        if self._completion is None:
            self._completion = {"choices": [{"message": {"content": None}, "finish_reason": None}]}
        _update(self._completion, chunk, "choices")
        (whole,) = self._completion["choices"]
        is_usage_alone = bool(chunk.get("usage")) and not chunk["choices"]
        self._ends_with_usage = is_usage_alone and "role" in whole["message"]
        # Azure's first chunk and the one with the usage have no choice.
        for choice in (each for each in chunk["choices"] or () if not each.get("index")):
            if error := choice.get("error"):
                raise BrokenStream(REPORTED, error)
            self._repeated = choice.get("message") or self._repeated
            delta = choice.get("delta") or {}
            if not isinstance(delta.get("content"), str | list | None):
                # Cloudflare decodes text that is valid JSON, such as a number.
                delta = {**delta, "content": json.dumps(delta["content"], ensure_ascii=False)}
            # A proxy may close each stream with `stop`, whatever the model's own reason was.
            if whole["finish_reason"] and choice.get("finish_reason") == "stop":
                choice = {**choice, "finish_reason": None}
            _update(whole, choice, "delta", "message", "logprobs")
            _merge(whole["message"], delta)
            self.reasoning += _reasoning_in(delta)
            parts = _as_parts(delta.get("content") or delta.get("refusal"))
            return "".join(part["text"] for part in parts if part.get("type") == "text")
        return ""

    def _add_response_event(self, kind: str, event: Any) -> str:
        match kind.removeprefix("response."):
            case "created":
                self._created = _field(event, "response")
            case "output_text.delta" | "refusal.delta":
                self._is_refusal = kind == "response.refusal.delta"
                return str(_field(event, "delta"))
            case "reasoning_text.delta" | "reasoning_summary_text.delta":
                self.reasoning += _field(event, "delta")
            case "reasoning_summary_part.added" if self.reasoning:
                self.reasoning += "\n\n"
            case "output_item.added":
                item = _field(event, "item")
                self._begun[_field(item, "type")] += 1
                if _field(item, "type") == "function_call":
                    self._calls[_field(event, "output_index")] = dict(json_value(item))
            case "function_call_arguments.delta":
                call = self._calls.get(_field(event, "output_index"), {})
                call["arguments"] = (call.get("arguments") or "") + (_field(event, "delta") or "")
            case "output_item.done":
                self._items.append(json_value(_field(event, "item")))
            case "completed" | "incomplete" | "failed":
                self._whole = self._with_items(json_value(_field(event, "response")))
        return ""

    def _with_items(self, response: JsonObject) -> JsonObject:
        if error := response.get("error"):
            raise BrokenStream(REPORTED, error)
        # ChatGPT's backend for Codex does not repeat the items in its last event.
        output = max(response.get("output") or [], self._items, key=len)
        lacking = (self._begun | _types(self._items)) - _types(output)
        del lacking["message"]  # A server may join messages, so only their text is checked.
        if lacking and response["status"] == "completed":
            raise BrokenStream(f"The whole response lacks a {min(lacking)} that was streamed.")
        output = _with_text(output, "".join(self._texts), self._is_refusal)
        output = _with_reasoning(output, self.reasoning)
        return {**response, "object": "response", "output": output}

    def _add_event(self, event: JsonObject) -> str:
        if event["type"] == "message_start":
            if self._blocks:
                raise BrokenStream("The model's stream has begun a second message in its first.")
            self._message = {**event["message"], "content": []}
            # The calls that Claude's own program makes arrive whole, in this event.
            blocks = enumerate(event["message"].get("content") or ())
            return "".join(self._begin_block(self._message, *each) for each in blocks)
        if self._message is None:
            raise BrokenStream("The model's stream lacks its beginning.")
        if event["type"] == "content_block_start":
            return self._begin_block(self._message, event["index"], event["content_block"])
        if event["type"] == "content_block_delta":
            return self._add_to_block(event["index"], event["delta"])
        usage = dict(self._message.get("usage") or {})
        _update(usage, event.get("usage") or {})
        _update(self._message, {**event["delta"], "usage": usage})
        return ""

    def _begin_block(self, message: JsonObject, index: int, block: JsonObject) -> str:
        self._blocks[index] = dict(block)
        if dropped := message.get("incomplete_content"):  # Another model writes it again.
            self._take_back("".join(texts_in(dropped, "text")))
            message["incomplete_content"] = []
        if block["type"] == "fallback" and (model := _field(block.get("to"), "model")):
            message["model"] = model
        message["content"].append(self._blocks[index])
        self.reasoning += block.get("thinking") or ""
        return str(block.get("text") or "")

    def _set_aside(self, index: int) -> None:
        """Move a block that has broken off to `incomplete_content`, as the SDK does."""
        if self._message is None or (block := self._blocks.pop(index, None)) is None:
            raise BrokenStream(f"The model's stream lacks the beginning of its block {index}.")
        content = self._message["content"]
        self._message["content"] = [other for other in content if other is not block]
        self._message["incomplete_content"] = [{**block, "type": f"incomplete_{block['type']}"}]

    def _take_back(self, text: str) -> None:
        self._texts[:] = ["".join(self._texts).removesuffix(text)]

    def _add_to_block(self, index: int, delta: JsonObject) -> str:
        if (block := self._blocks.get(index)) is None:
            raise BrokenStream(f"The model's stream lacks the beginning of its block {index}.")
        if delta["type"] == "input_json_delta":
            block["partial_json"] = block.get("partial_json", "") + delta["partial_json"]
        elif delta["type"] == "citations_delta":
            block["citations"] = [*(block.get("citations") or ()), delta["citation"]]
        else:
            if name := _ANTHROPIC_TEXTS.get(delta["type"]):
                block[name] = (block.get(name) or "") + (delta.get(name) or "")
            _update(block, delta, "type", name or "")
        self.reasoning += delta.get("thinking") or ""
        return str(delta["text"]) if delta["type"] == "text_delta" else ""


def check_has_text(response: Any, streamed: str) -> None:
    """Raise `BrokenStream` unless a response has each streamed character, in order. It may have
    more between them, such as reasoning, and other white space."""
    stored = iter("".join(texts_in(json_value(response), "text", "content", "refusal")))
    if not all(character in stored for character in "".join(streamed.split())):
        raise BrokenStream(
            "The whole response lacks text that was streamed before it. If you make the response"
            " yourself, put it together from all chunks."
        )


def _field(chunk: Any, name: str) -> Any:
    return chunk.get(name) if isinstance(chunk, dict) else getattr(chunk, name, None)


def _has_any(chunk: Any, names: Iterable[str]) -> bool:
    return any(name in chunk if isinstance(chunk, dict) else hasattr(chunk, name) for name in names)


def _types(items: list[JsonObject]) -> Counter[str]:
    return Counter(_field(item, "type") for item in items)


def _with_text(items: list[JsonObject], streamed: str, is_refusal: bool) -> list[JsonObject]:
    """Return the items of the Responses API with the text that only their deltas have had. Some
    proxies and local servers repeat it neither in its finished item nor in their last event."""
    messages = [item for item in items if _field(item, "type") == "message"]
    if not streamed.strip() or any(texts_in(messages, "text", "content", "refusal")):
        return items
    text = {"type": "output_text", "text": streamed, "annotations": []}
    part = {"type": "refusal", "refusal": streamed} if is_refusal else text
    said = {"type": "message", "role": "assistant", "content": [part]}
    if messages:
        return [item | said if item is messages[0] else item for item in items]
    # A model speaks before the calls that the app has to run.
    before = [*takewhile(lambda item: _field(item, "type") not in _APP_CALLS, items)]
    return [*before, said, *items[len(before) :]]


def _with_reasoning(items: list[JsonObject], streamed: str) -> list[JsonObject]:
    """Return the items of the Responses API with the reasoning that only their deltas have had."""
    thoughts = [item for item in items if _field(item, "type") == "reasoning"]
    if not streamed.strip() or any(texts_in(thoughts, "text")):
        return items
    summary = [{"type": "summary_text", "text": streamed}]
    if not thoughts:
        return [{"type": "reasoning", "summary": summary}, *items]
    return [{**item, "summary": summary} if item is thoughts[0] else item for item in items]


def texts_in(value: Any, *names: str) -> Iterator[str]:
    """Yield the strings that fields with these names have, at any depth."""
    if hasattr(value, "model_dump"):  # An app may put a response together from its SDK's parts.
        value = json_value(value)
    if isinstance(value, list):
        for each in value:
            yield from texts_in(each, *names)
    elif isinstance(value, dict):
        for name, each in value.items():
            if name in names and isinstance(each, str):
                yield each
            else:
                yield from texts_in(each, *names)


def _reasoning_in(delta: JsonObject) -> str:
    """Return a delta's reasoning once. OpenRouter repeats it in `reasoning_details`."""
    text = delta.get("reasoning_content") or delta.get("reasoning")
    if isinstance(text, str) and text:
        return text
    thoughts = [part for part in _as_parts(delta.get("content")) if part.get("type") != "text"]
    return "".join(texts_in(thoughts or delta.get("reasoning_details"), "text", "summary"))


def _as_parts(content: Any) -> list[JsonObject]:
    if isinstance(content, list):
        return content
    return [{"type": "text", "text": content}] if content else []


def _update(whole: JsonObject, chunk: JsonObject, *skipped: str) -> None:
    """Take over the fields that come whole, such as the usage. The newest value counts, but a list
    keeps its earlier items, because some providers send each source only once."""
    for name, value in chunk.items():
        old = whole.get(name)
        if name in skipped or value == old or value in (None, "", {}):
            continue
        if isinstance(value, list) and isinstance(old, list):
            value = [each for each in old if each not in value] + value
        whole[name] = value


_NAMES = frozenset({"role", "type", "id", "name", "format", "index"})
"""Fields that some servers repeat in each chunk. The others are pieces of a text."""


def _merge(whole: JsonObject, delta: JsonObject) -> None:
    """Add a delta of Chat Completions to a message, or to one of its parts or tool calls."""
    for name, value in delta.items():
        old = whole.get(name)
        if value is None or (value in ("", [], {}) and old is not None):
            continue
        if name == "arguments" and value and isinstance(value, dict):
            value = json.dumps(value, ensure_ascii=False)  # The rules below are not for their data.
        if name == "content" and isinstance(old, list) != isinstance(value, list):
            # Mistral sends parts while it thinks, and then strings.
            old, value = _as_parts(old), _as_parts(value)
        if old and isinstance(old, str | list | dict) and type(old) is not type(value):
            raise BrokenStream(f"The model's stream has changed the type of its field {name}.")
        if isinstance(value, dict):
            whole[name] = old or {}
            _merge(whole[name], value)
        elif isinstance(value, list):
            whole[name] = old or []
            for item in value:
                _merge_item(whole[name], item)
        elif isinstance(value, str) and isinstance(old, str):
            whole[name] = _joined(name, old, value)
        else:
            whole[name] = value


def _joined(name: str, old: str, new: str) -> str:
    if name == "name" and not new.startswith(old):
        raise BrokenStream(f"The model's stream has given one call the names {old} and {new}.")
    # Groq repeats the arguments of its own tools with their result.
    is_whole = name == "signature" or (name == "arguments" and _is_object(old))
    return new if name in _NAMES or (is_whole and new.startswith(old)) else old + new


def _is_object(text: Any) -> bool:
    with suppress(ValueError, TypeError, AttributeError):
        return text.endswith("}") and isinstance(json.loads(text), dict)
    return False


def _merge_item(items: list[Any], item: Any) -> None:
    """Add an item of a delta's list to the earlier item that it continues, or else to the list."""
    if not isinstance(item, dict):
        return items.append(item)
    is_named = "index" in item or "function" in item
    is_text = item.get("type") in ("text", "thinking")
    candidates = reversed(items) if is_named else items[-1:] if is_text else ()
    old = next((each for each in candidates if _is_same(each, item)), None)
    if old is None or _is_finished(old, item):
        items.append(old := {})
    return _merge(old, item)


def _is_same(old: JsonObject, item: JsonObject) -> bool:
    """Gemini's endpoint gives all calls one index, so a new id begins a new call."""
    has_same_id = not item.get("id") or not old.get("id") or item["id"] == old["id"]
    has_same_type = not item.get("type") or not old.get("type") or item["type"] == old["type"]
    return has_same_id and has_same_type and old.get("index") == item.get("index")


def _is_finished(old: JsonObject, item: JsonObject) -> bool:
    """Whether an item is the next one, although it has the index of `old` and no id of its own."""
    if item.get("id"):
        return False
    if "image_url" in item:  # A picture comes whole.
        return True
    if "function" in item:
        function, earlier = item["function"] or {}, old.get("function") or {}
        is_begun = function.get("name") and function.get("arguments")
        return bool(is_begun) and _is_object(earlier.get("arguments"))
    # A signature, or encrypted reasoning, is valid only for the text that came before it.
    is_signed = old.get("signature") or old.get("data")
    return bool(is_signed and (item.get("text") or item.get("thinking") or item.get("data")))


def _whole_message(message: JsonObject) -> JsonObject:
    blocks = [dict(block) for block in message["content"]]
    for block in blocks:
        if text := block.pop("partial_json", ""):
            try:
                block["input"] = json.loads(text)
            except ValueError:
                block["input"] = text
    return {**message, "content": blocks or [{"type": "text", "text": ""}]}


def _whole_completion(completion: JsonObject, repeated: JsonObject) -> JsonObject:
    """`repeated` is a whole message from a chunk. It gives the content that no delta has had."""
    (choice,) = completion["choices"]
    message = {**choice["message"], "role": "assistant"}
    for name in "content", "reasoning", "reasoning_content", "tool_calls":
        if repeated.get(name) and not message.get(name):
            message[name] = repeated[name]
    if calls := message.pop("tool_calls", None):
        message["tool_calls"] = [
            {"type": "function"} | {name: each for name, each in call.items() if name != "index"}
            for call in calls
        ]
    elif message["content"] is None and not message.get("refusal"):
        message["content"] = ""
    reason = choice["finish_reason"] or "stop"
    return {**completion, "choices": [{**choice, "message": message, "finish_reason": reason}]}
