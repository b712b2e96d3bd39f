"""Turns what an SDK returns into JSON, without importing any SDK.

The server reads the message formats. This module only opens the objects around them.
"""

import dataclasses
import json
import re
from base64 import b64decode, b64encode
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Any, Literal

JsonObject = dict[str, Any]

Branch = Literal["active", "visible", "all"]
Media = Literal["inline", "reference"]

_REFERENCE = re.compile(r"/v1/contexts/[^/]+/files/[0-9a-f]{64}")


def extract_messages(given: Iterable[Any]) -> list[JsonObject]:
    """The messages in these objects: messages and items of any SDK, dictionaries, lists of them,
    and whole responses. Raises `TypeError` for anything else, and if there is no message."""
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
                raise TypeError(f"{type(each).__name__} is no message.")
            found += _in_response(value)
    return found


def _in_response(value: JsonObject) -> list[JsonObject]:
    """The messages of a whole response, or the message itself. A choice of answers has one: the
    first."""
    if "choices" in value and "role" not in value:  # OpenAI Chat Completions
        # Some providers name the role in each chunk, and OpenAI's SDK joins these names.
        message = {**_first(value, "choices", "message"), "role": "assistant"}
        return [with_usage(_signed(message, value.get("model")), value.get("usage"))]
    if "candidates" in value and "role" not in value:  # Gemini
        model = value.get("model_version") or value.get("modelVersion")
        message = _first(value, "candidates", "content")
        # Without a word, there are no parts.
        message = _signed({**message, "parts": message.get("parts") or [{"text": ""}]}, model)
        usage = value.get("usage_metadata") or value.get("usageMetadata")
        return [*_automatic_calls(value), with_usage(message, usage)]
    if "stopReason" in value and isinstance(value.get("output"), dict):  # Bedrock
        message = value["output"]["message"]
        message = {**message, "content": message["content"] or [{"text": ""}]}
        return [with_usage(message, value.get("usage"))]
    if value.get("object") == "response" and isinstance(value.get("output"), list):
        items = _messages_in(value["output"])
        last = [with_usage(item, value.get("usage"), value.get("model")) for item in items[-1:]]
        return items[:-1] + last
    return [value]


def _first(response: JsonObject, choices: str, message: str) -> JsonObject:
    options = response[choices]
    chosen = json_value(options[0]) if options else {}
    found = json_value(chosen.get(message)) if isinstance(chosen, dict) else None
    if not isinstance(found, dict):
        raise TypeError(f"The response has no message in {choices}[0].{message}.")
    return found


def _automatic_calls(response: JsonObject) -> list[JsonObject]:
    """The calls that Gemini's SDK has run itself, each with its result. Its list of them begins
    with the request."""
    turns = [*map(json_value, response.get("automatic_function_calling_history") or ())]
    start = len(turns)
    while start >= 2 and any(p.get("function_response") for p in turns[start - 1]["parts"] or ()):
        start -= 2
    return turns[start:]


def _signed(message: JsonObject, model: Any) -> JsonObject:
    """The message with the model that wrote it: signatures are only valid for that one."""
    return with_metadata(message, {"model": model}) if isinstance(model, str) else message


def with_usage(message: JsonObject, usage: Any, model: Any = None) -> JsonObject:
    """The message with the usage of its response, if that has any. Without a `model`, the server
    takes that of the message's metadata, or of the context."""
    counts = json_value(usage)
    if not counts or not isinstance(counts, dict):
        return message
    return {**message, "usage": {**counts, "model": model} if model else counts}


def with_metadata(message: JsonObject, metadata: Mapping[str, Any]) -> JsonObject:
    """The message with more metadata. What it has already stays."""
    if isinstance(data := message.get("data"), dict):  # LangChain
        return {**message, "data": with_metadata(data, metadata)}
    return {**message, "metadata": {**metadata, **(message.get("metadata") or {})}}


def with_bytes(body: JsonObject, format: str) -> JsonObject:
    """A response with the files in its messages as the format's SDK takes them: boto3 wants bytes
    where JSON has base64."""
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
    """An SDK's object as JSON. Raises `TypeError` if it has no such form."""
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
        return dump(mode="json")
    for name in ("to_dict", "dict", "as_dict"):
        if callable(dump := getattr(value, name, None)):
            return dump()
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        return dataclasses.asdict(value)
    if hasattr(value, "isoformat"):
        return value.isoformat()
    raise TypeError(f"{type(value).__name__} cannot be stored as JSON.")


def encode(value: Any) -> bytes:
    """The JSON of a request. SDK objects may be anywhere in it. Raises `TypeError` or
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
    """Whether a message of a window in the format `parts` is its list of identifiers or notes."""
    is_own = message["seq"] is None and "covers" not in message
    return is_own and not {"identifiers", "notes"}.isdisjoint(message["metadata"])


def is_compressed(explained: Mapping[str, Any]) -> bool:
    """Whether a range of an explanation has results that the window has compressed."""
    return "saved_tokens" in explained


def is_recalled(message: Mapping[str, Any]) -> bool:
    """Whether a message of a window in the format `parts` is a block of recalled messages."""
    return message["seq"] is None and "covers" not in message and "recalled" in message["metadata"]
