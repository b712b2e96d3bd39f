"""Converts the objects of any SDK to JSON, without importing the SDKs."""

import json
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any

import msgspec

from context_windows.errors import InvalidInputError
from context_windows.messages.shapes import object_or_empty


class GivenMessage(msgspec.Struct, frozen=True, gc=False):
    """One message that the caller passed in, encoded as JSON."""

    json: bytes
    position: int
    """The index in the caller's list of the element that this message came from. One element, such
    as a whole response, may contain several messages."""


def list_elements(messages: Iterable[Any]) -> list[Any]:
    """Collect the caller's messages into a list, converting database rows to dictionaries. Raises
    `InvalidInputError` if `messages` is a single message or is not iterable."""
    is_single = isinstance(messages, str | bytes | Mapping) or hasattr(messages, "model_dump")
    if is_single or not isinstance(messages, Iterable):
        raise InvalidInputError(
            f"messages must be a list, not {type(messages).__name__}; for example"
            ' [{"role": "user", "content": "Hello"}].',
            field="messages",
        )
    return [each if type(each) is dict else _as_row(each) for each in messages]


def given_messages(elements: Sequence[Any]) -> list[GivenMessage]:
    """Extract the messages from the result of `list_elements`, and encode each as JSON.

    An element may be a dictionary, a message or a whole response of any SDK, or a list of these.
    Raises `InvalidInputError`.
    """
    if all(type(each) is dict and ("role" in each or "call_id" in each) for each in elements):
        with suppress(TypeError, ValueError, OverflowError, RecursionError):  # Reported below.
            return list(
                map(GivenMessage, map(_encode, elements), range(len(elements)), strict=False)
            )
    return [
        GivenMessage(to_json(message, field), position)
        for position, element in enumerate(elements)
        for field in [f"messages[{position}]"]
        for message in _messages_in(element, field)
    ]


def tool_definitions(tools: Any) -> Any:
    """Replace the OpenAI Agents SDK's tool objects in a list by their definitions. They are
    dataclasses, so `to_json` would try to encode all their attributes."""
    if not isinstance(tools, list | tuple):
        return tools
    return [_agents_tool(each) if _is_from("agents", each) else each for each in tools]


def to_json(value: Any, field: str) -> bytes:
    """Encode a value as JSON, including any SDK objects inside it.

    A lone surrogate, which appears when a tool truncates its output mid-character, becomes U+FFFD.
    Raises `InvalidInputError` that names `field` if the value cannot be encoded.
    """
    try:
        try:
            return _encode(value)
        except UnicodeEncodeError:
            text = json.dumps(msgspec.to_builtins(value, enc_hook=_encodable), ensure_ascii=False)
            return text.encode("utf-16", "surrogatepass").decode("utf-16", "replace").encode()
    except (TypeError, ValueError, OverflowError, RecursionError) as error:
        raise InvalidInputError(
            f"{field} cannot be written as JSON: {error}.", field=field
        ) from None


def _as_row(element: Any) -> Any:
    if callable(as_dict := getattr(element, "_asdict", None)):
        return as_dict()
    return dict(element) if callable(getattr(element, "keys", None)) else element


def _messages_in(element: Any, field: str) -> Iterator[Any]:
    if isinstance(element, list | tuple) and not any(isinstance(each, str) for each in element):
        for each in element:
            yield from _messages_in(each, field)
        return
    if _is_from("pydantic_ai", element):
        raise InvalidInputError(
            f"{field} is a message of Pydantic AI. Give its agent the capability WindowCapability"
            " from context_windows.frameworks.pydantic_ai, which calls fit for you.",
            field=field,
        )
    try:
        value = element if isinstance(element, dict) else _encodable(element)
    except TypeError:
        value = None
    if not isinstance(value, dict):
        raise InvalidInputError(
            f"{field} is of type {type(element).__name__}, which is no message; give a message of"
            ' an SDK, or a dictionary such as {"role": "user", "content": "Hello"}.',
            field=field,
        )
    if "role" in value:
        yield value
    else:
        flags = {name: value[name] for name in ("pinned", "hidden") if name in value}
        yield from (message | flags for message in _response_messages(value, field))


def _response_messages(value: dict[str, Any], field: str) -> Iterator[Any]:
    """Yield the messages in a provider's whole response. Any other value is yielded as a single
    message."""
    if "choices" in value:  # OpenAI Chat Completions
        # Reset the role: some providers repeat it in every chunk, and OpenAI's SDK concatenates it.
        message = {**_first_choice(value, "choices", "message", field), "role": "assistant"}
        yield _with_model(message, value.get("model"))
    elif "candidates" in value:  # Gemini, whose empty or blocked response has no parts
        yield from _automatic_calls(value, field)
        message = _first_choice(value, "candidates", "content", field)
        message = {"role": "model", **message, "parts": message.get("parts") or [{"text": ""}]}
        yield _with_model(message, value.get("model_version") or value.get("modelVersion"))
    elif "stopReason" in value:  # Bedrock
        message = object_or_empty(object_or_empty(value.get("output")).get("message"))
        yield {**message, "content": message.get("content") or [{"text": ""}]}
    elif value.get("object") == "response":  # OpenAI Responses
        yield from _messages_in(value.get("output"), field)
    else:
        yield value


def _first_choice(response: dict[str, Any], options: str, key: str, field: str) -> dict[str, Any]:
    """The message of a response's first choice."""
    match msgspec.json.decode(to_json(response[options], field)):
        case [dict(chosen), *_] if isinstance(message := chosen.get(key), dict):
            return message
        case [dict(), *_] if options == "candidates":
            return {}
    raise InvalidInputError(f"{field} has no message in {options}[0].{key}.", field=field)


def _automatic_calls(response: dict[str, Any], field: str) -> list[Any]:
    """The tool calls that Gemini's SDK ran automatically, each followed by its result. The SDK's
    history of them starts with the original request, which is skipped."""
    turns = response.get("automatic_function_calling_history") or []
    turns = msgspec.json.decode(to_json(turns, field))
    start = len(turns) if isinstance(turns, list) else 0
    while start >= 2:
        match turns[start - 1]:
            case {"parts": [{"function_response": dict()}, *_]}:
                start -= 2
            case _:
                break
    return turns[start:] if isinstance(turns, list) else []


def _with_model(message: dict[str, Any], model: Any) -> dict[str, Any]:
    """Record in a message's metadata which model wrote it, because its signatures are valid only
    for that model."""
    if not isinstance(model, str):
        return message
    return {**message, "metadata": {"model": model, **object_or_empty(message.get("metadata"))}}


def _encodable(value: Any) -> Any:
    """Convert an SDK object to a value that msgspec can encode. Raises `TypeError` if that is not
    possible."""
    if type(value).__name__ in ("NotGiven", "Omit"):
        return None
    if isinstance(value, type) and hasattr(value, "model_json_schema"):  # a Pydantic class
        return _tool(value.__name__, value.__doc__, value)
    if hasattr(value, "tool_call_schema"):  # a LangChain tool
        return _tool(value.name, value.description, value.tool_call_schema)
    if callable(dump := getattr(value, "model_dump", None)):
        if hasattr(value, "response_metadata"):
            # Like LangChain's `message_to_dict`. The artifact can be any object, and is never sent.
            return {"type": value.type, "data": dump(exclude={"artifact"})}
        # Anthropic's SDK calls the field `from` of a block `from_`. Gemini's aliases are optional.
        is_renamed = type(value).__module__.startswith("anthropic.")
        return dump(mode="json", by_alias=True) if is_renamed else dump(mode="json")
    if isinstance(value, Mapping):
        return dict(value)
    if isinstance(value, str):  # A subclass, such as LangChain's `text`.
        return str.__str__(value)
    for name in ("to_dict", "dict", "as_dict"):
        if callable(dump := getattr(value, name, None)):
            return dump()
    return msgspec.to_builtins(value)


def _tool(name: str, description: str | None, schema: Any) -> dict[str, Any]:
    schema = schema if isinstance(schema, dict) else schema.model_json_schema()
    parameters = {key: schema[key] for key in schema if key not in ("title", "description")}
    function = {"name": name, "description": description or "", "parameters": parameters}
    return {"type": "function", "function": function}


def _is_from(package: str, value: Any) -> bool:
    """Whether a value's class, or one of its base classes, is defined in this package."""
    return any(each.__module__.startswith(f"{package}.") for each in type(value).__mro__)


def _agents_tool(tool: Any) -> dict[str, Any]:
    """Return the Responses API's definition for a tool or a handoff of the OpenAI Agents SDK.
    Raises `InvalidInputError` for any other object of that SDK."""
    if hasattr(tool, "on_invoke_handoff"):
        fields = {"name": tool.tool_name, "description": tool.tool_description}
        fields |= {"parameters": tool.input_json_schema, "strict": tool.strict_json_schema}
        return {"type": "function", **fields}
    if hasattr(tool, "params_json_schema"):
        fields = {"type": "function", "name": tool.name, "description": tool.description}
        fields |= {"parameters": tool.params_json_schema, "strict": tool.strict_json_schema}
        if getattr(tool, "defer_loading", False):
            fields["defer_loading"] = True
        if namespace := getattr(tool, "_tool_namespace", None):
            description = tool._tool_namespace_description or ""
            group = {"type": "namespace", "name": namespace, "description": description}
            return {**group, "tools": [fields]}
        return fields
    if hasattr(tool, "tool_config"):
        return dict(tool.tool_config)
    if not any(each.__name__.endswith("Tool") for each in type(tool).__mro__):
        raise InvalidInputError(
            f"tools has an object of type {type(tool).__name__}, which is no tool. For an agent,"
            " give handoff(agent) or agent.as_tool(...).",
            field="tools",
        )
    given = {name: getattr(tool, name, None) for name in _HOSTED_TOOL_FIELDS}
    kind = "computer" if hasattr(tool, "computer") else getattr(tool, "type", tool.name)
    return {"type": kind, **{name: value for name, value in given.items() if value is not None}}


_HOSTED_TOOL_FIELDS = (
    *("vector_store_ids", "max_num_results", "ranking_options", "filters", "user_location"),
    *("search_context_size", "external_web_access", "search_content_types", "image_settings"),
    *("environment", "execution", "description", "parameters", "allowed_callers"),
)
"""The attributes of the Agents SDK's built-in tools that are also fields of their definitions."""

_encode = msgspec.json.Encoder(enc_hook=_encodable).encode
