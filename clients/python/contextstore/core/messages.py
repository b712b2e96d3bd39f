"""Converts the objects that model SDKs return into JSON messages, without importing any SDK.

It only unwraps them, for example by taking the message out of a whole response. The server
interprets each provider's message format.
"""

import dataclasses
import json
import re
from base64 import b64decode, b64encode
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Any, Literal
from uuid import UUID

JsonObject = dict[str, Any]

Branch = Literal["active", "visible", "all"]
Media = Literal["inline", "reference"]

_REFERENCE = re.compile(r"/v1/contexts/[^/]+/files/[0-9a-f]{64}")

_BLANK_ITEM = {"type": "message", "role": "assistant", "content": ""}
_NOT_REST = re.compile(
    "^(choices|message|candidates|content|output|parsed|instructions|tools)$"
    "|^(automatic|sdk)|logprobs|token_ids"
)
"""The fields of a response that have its message, repeat its request, or may be very large."""


def extract_messages(given: Iterable[Any]) -> list[JsonObject]:
    """Extract messages as JSON from SDK objects, dictionaries, lists of them, or whole responses.
    Raises `TypeError` for anything else, or if there is no message."""
    found = _messages_in(given)
    if not found:
        raise TypeError("There is no message to append.")
    return found


def _messages_in(given: Iterable[Any]) -> list[JsonObject]:
    found: list[JsonObject] = []
    for each in given:
        if isinstance(each, list | tuple):
            found += _messages_in(each)
        elif isinstance(each, str):
            raise TypeError(
                'A text has no role; append {"role": "user", "content": text} for a question.'
            )
        elif hasattr(each, "__await__"):
            raise TypeError("Await the message, then append it.")
        elif hasattr(each, "__next__") or hasattr(each, "__anext__"):
            raise TypeError("Read the stream to its end, then append the whole answer.")
        else:
            value = each if isinstance(each, dict) else json_value(each)
            if not isinstance(value, dict):
                raise TypeError(
                    f"Expected a message such as a dict, but got {type(each).__name__}."
                )
            found += _in_response(value)
    return found


def _in_response(value: JsonObject) -> list[JsonObject]:
    """Extract the messages from an LLM provider's response, using the first choice if there are
    several. Returns `[value]` if `value` is not a recognised response."""
    if "choices" in value and "role" not in value:  # OpenAI Chat Completions
        choice = _first(value["choices"])
        # Azure's filter leaves the message out.
        blank = {"content": ""} if choice.get("finish_reason") == "content_filter" else None
        if not isinstance(message := json_value(choice.get("message")) or blank, dict):
            raise _no_message(value)
        # Some providers name the role in each chunk, and OpenAI's SDK joins these names.
        message = _with_rest({**message, "role": "assistant"}, {**value, **choice})
        return [with_usage(_with_model(message, value.get("model")), value.get("usage"))]
    if value.keys() & {"candidates", "promptFeedback", "prompt_feedback"} and "role" not in value:
        candidate = _first(value.get("candidates"))
        # Gemini. A blocked answer has no role or parts, and a blocked question has no candidate.
        parts = (json_value(candidate.get("content")) or {}).get("parts") or [{"text": ""}]
        message = _with_rest({"role": "model", "parts": parts}, {**value, **candidate})
        message = _with_model(message, value.get("model_version") or value.get("modelVersion"))
        usage = value.get("usage_metadata") or value.get("usageMetadata")
        return [*_automatic_calls(value), with_usage(message, usage)]
    if "stopReason" in value and isinstance(value.get("output"), dict):  # Bedrock
        message = value["output"]["message"]
        message = {**message, "content": message["content"] or [{"text": ""}]}
        return [with_usage(message, value.get("usage"))]
    if value.get("object") == "response" and isinstance(value.get("output"), list):
        items = _messages_in(value["output"])
        if not items and value.get("status") != "incomplete":
            raise _no_message(value)
        # The limit on output, or a filter, may end a response before its first item.
        items = items or [_BLANK_ITEM]
        # Most of the rest repeats the request, but xAI lists its sources there.
        last = _with_rest(items[-1], value) if value.get("citations") else items[-1]
        return [*items[:-1], with_usage(last, value.get("usage"), value.get("model"))]
    return [value]


def _first(choices: Any) -> JsonObject:
    return json_value(choices[0]) if choices else {}


def _no_message(response: JsonObject) -> TypeError:
    if error := response.get("error"):
        return TypeError(f"The response has no message, but an error: {error}")
    return TypeError("The response has no message. If it was streamed, append what the stream had.")


def _with_rest(message: JsonObject, response: JsonObject) -> JsonObject:
    """Add the response's other lists and objects to its message. The node keeps their sources."""
    rest = {
        name: value
        for name, value in response.items()
        if isinstance(value, list | dict) and not _NOT_REST.search(name)
    }
    if fingerprint := response.get("system_fingerprint"):  # The node learns a budget from it.
        rest["system_fingerprint"] = fingerprint
    return {**message, "response_metadata": {"rest": rest}}


def _automatic_calls(response: JsonObject) -> list[JsonObject]:
    """Return the tool calls that Gemini's SDK has run automatically, each followed by its
    result."""
    turns = [*map(json_value, response.get("automatic_function_calling_history") or ())]
    # The SDK's list begins with the request's messages, so take only the pairs at its end.
    start = len(turns)
    while start >= 2 and any(p.get("function_response") for p in turns[start - 1]["parts"] or ()):
        start -= 2
    return turns[start:]


def _with_model(message: JsonObject, model: Any) -> JsonObject:
    """Record in a message's metadata which model wrote it. The server needs this to avoid sending
    one model's signed reasoning blocks to another model."""
    return with_metadata(message, {"model": model}) if isinstance(model, str) else message


def with_usage(message: JsonObject, usage: Any, model: Any = None) -> JsonObject:
    """Return the message with the provider's token counts added as its `usage` field, without
    changing the original. `model` optionally names the model that used the tokens."""
    counts = json_value(usage)
    if not counts or not isinstance(counts, dict):
        return message
    # Without a model here, the node takes it from the message's metadata or the context.
    return {**message, "usage": {**counts, "model": model} if model else counts}


def with_metadata(message: JsonObject, metadata: Mapping[str, Any]) -> JsonObject:
    """Return a copy of the message with `metadata` merged into its own metadata. If both have a
    field, the message's value is kept."""
    if isinstance(data := message.get("data"), dict):  # LangChain
        return {**message, "data": with_metadata(data, metadata)}
    return {**message, "metadata": {**metadata, **(message.get("metadata") or {})}}


def with_bytes(body: JsonObject, format: str) -> JsonObject:
    """Decode the base64-encoded files in a node's response to bytes if `format` is `bedrock`,
    because boto3 expects bytes. For other formats, return `body` unchanged."""
    if format != "bedrock":
        return body
    return {
        **body,
        **{name: _decoded(body[name]) for name in ("system", "messages") if name in body},
    }


def _decoded(value: Any, name: str = "") -> Any:
    if name in ("input", "json", "metadata"):  # These are the app's own.
        return value
    if isinstance(value, dict):
        return {member: _decoded(each, member) for member, each in value.items()}
    if isinstance(value, list):
        return [_decoded(each) for each in value]
    if name in ("bytes", "redactedContent") and isinstance(value, str):
        if _REFERENCE.fullmatch(value):
            return value
        with suppress(ValueError):
            # Either alphabet may come. Python 3.15 deprecates "+" and "/" beside `altchars`.
            return b64decode(value.replace("-", "+").replace("_", "/") + "==")
    return value


def json_value(value: Any) -> Any:
    """Convert an SDK's object to a JSON value. Raises `TypeError` if that is not possible."""
    if value is None or isinstance(value, str | int | float | bool | list | dict):
        return value
    if isinstance(value, bytes | bytearray):
        return b64encode(value).decode()
    if isinstance(value, tuple | set | frozenset):
        return list(value)
    if isinstance(value, Mapping):
        return dict(value)
    if callable(dump := getattr(value, "model_dump", None)):
        if hasattr(value, "response_metadata") or hasattr(value, "additional_kwargs"):
            return {"type": value.type, "data": dump()}  # LangChain's `message_to_dict`
        # Anthropic's SDK calls the field `from` of a block `from_`. Gemini's aliases are optional.
        is_renamed = type(value).__module__.startswith("anthropic.")
        return dump(mode="json", by_alias=True) if is_renamed else dump(mode="json")
    for name in ("to_dict", "dict", "as_dict"):
        if callable(dump := getattr(value, name, None)):
            return dump()
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        return dataclasses.asdict(value)
    if hasattr(value, "isoformat"):
        return value.isoformat()
    if isinstance(value, UUID):
        return str(value)
    raise TypeError(f"{type(value).__name__} cannot be stored as JSON.")


def encode(value: Any) -> bytes:
    """Encode a request body as JSON, including any SDK objects in it. Raises `TypeError` or
    `ValueError`."""
    text = json.dumps(
        value, default=json_value, ensure_ascii=False, allow_nan=False, separators=(",", ":")
    )
    try:
        return text.encode()
    except UnicodeEncodeError:
        # Half a surrogate pair, where a tool has cut its output. The server repairs it.
        return json.dumps(value, default=json_value, allow_nan=False).encode()


def is_list(message: Mapping[str, Any]) -> bool:
    """Return whether this is a message that Context Store has added to the window to list details
    from dropped messages, such as ids and paths.

    `message` must be in Context Store's own format, not a provider's.
    """
    is_own = message["seq"] is None and "covers" not in message
    return is_own and not {"identifiers", "notes"}.isdisjoint(message["metadata"])


def is_compressed(explained: Mapping[str, Any]) -> bool:
    """Return whether an entry of `Window.explanation` reports that tool results were compressed to
    save tokens, for example by minifying their JSON."""
    return "saved_tokens" in explained


def is_recalled(message: Mapping[str, Any]) -> bool:
    """Return whether recall added this message to the window, to show the model earlier messages
    that match a question.

    `message` must be in the store's native format, as returned by `chat.window("parts")`.
    """
    return message["seq"] is None and "covers" not in message and "recalled" in message["metadata"]
