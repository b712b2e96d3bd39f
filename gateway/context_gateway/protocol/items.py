"""Validates and hashes the input items of the Responses API: messages, tool calls and so on.

The library does the full parsing. The checks here cover only the fields that the gateway reads
itself, and the features that it must reject.
"""

from collections.abc import Sequence
from hashlib import blake2b
from typing import Any

import msgspec

from context_gateway.protocol.errors import Json, invalid, object_or_empty, unsupported
from context_gateway.protocol.ids import Hasher
from context_windows import InvalidInputError
from context_windows.responses import checked_item, has_envelope, is_known_item

FORMAT = "openai-responses"
TOOL_SEARCH_CALL = "tool_search_call"
CALLS = ("function_call", "custom_tool_call", TOOL_SEARCH_CALL)
RESULTS = ("function_call_output", "custom_tool_call_output", "tool_search_output")
REFERENCE, COMPACTION = "item_reference", "compaction"
ADDITIONAL_TOOLS = "additional_tools"
LOADERS = (ADDITIONAL_TOOLS, "tool_search_output")
"""The types of Responses API input items that contain tool definitions, which the model may use in
addition to the request's `tools`."""
ROLES = ("user", "assistant", "system", "developer")
CIPHERTEXT_START = "gAAAA"
"""The start of every text that OpenAI has encrypted, which is a Fernet token."""

_NEEDED = {
    REFERENCE: "id",
    COMPACTION: "encrypted_content",
    "function_call": "call_id",
    "custom_tool_call": "call_id",
    "custom_tool_call_output": "call_id",
}
"""Maps the type of an input item to the name of a string field that it must have. A request with an
item that lacks this field is rejected."""

_canonical = msgspec.json.Encoder(order="sorted").encode


def parse_items(given: str | Sequence[Any] | None, param: str) -> list[Json]:
    """Validate a request's input, and return it as a list of items that each have a `type`. A
    string becomes one user message. Raises `ApiError`, which names the input as `param`."""
    if isinstance(given, str):
        return [{"type": "message", "role": "user", "content": given}]
    return [_parse_item(each, f"{param}[{at}]") for at, each in enumerate(given or ())]


def _parse_item(item: Any, param: str) -> Json:
    if not isinstance(item, dict):
        raise invalid(f"{param} must be an object, such as a message with role and content.", param)
    kind = item.get("type") or ("message" if "role" in item or "id" not in item else REFERENCE)
    try:
        kept = checked_item({**item, "type": kind})
    except InvalidInputError as error:
        raise invalid(f"{param}: {error}", f"{param}.{error.details['field']}") from None
    if kind == "agent_message" and isinstance(kept.get("content"), list):
        kept = kept | {"content": [_as_text_if_plain(part) for part in kept["content"]]}
    _check(kept, param)
    # The item's tools are merged into the request's tools. Hide it so that they do not count twice.
    return kept | {"hidden": True} if kind == ADDITIONAL_TOOLS else kept


def _as_text_if_plain(part: Any) -> Any:
    """Convert a part that is labelled as encrypted, but holds plain text, into a text part. Codex
    labels a message to another agent as encrypted even if the model wrote plain text."""
    match part:
        case {"type": "encrypted_content", "encrypted_content": str(text)}:
            if not text.startswith(CIPHERTEXT_START):
                return {"type": "input_text", "text": text}
    return part


def _check(item: Json, param: str) -> None:
    kind = item["type"]
    if (name := _NEEDED.get(kind)) and not isinstance(item.get(name), str):
        raise invalid(f"{param}.{name} must be a string.", f"{param}.{name}")
    if kind == "message" and item["role"] not in ROLES:
        raise invalid(f"{param}.role must be one of {', '.join(ROLES)}.", f"{param}.role")
    if kind == "function_call_output" and not isinstance(item.get("output"), str | list):
        raise invalid(f"{param}.output must be a string or a list of parts.", f"{param}.output")
    if kind in LOADERS and not isinstance(item.get("tools"), list):
        raise invalid(f"{param}.tools must be a list.", f"{param}.tools")
    if not _is_supported(item):
        what = f"items of the type {kind[:50]!r}"
        raise unsupported(what, "Send messages, and the calls of your own tools.", param)
    _check_parts(item, param)


def _is_supported(item: Json) -> bool:
    kind = item["type"]
    # These items ask the provider to do something, and the gateway must not silently ignore that.
    if kind == "compaction_trigger":
        return False
    if kind == "configuration_update" and item.keys() & {"tools", "text"}:
        return False
    return kind in ("message", *CALLS, *RESULTS) or is_known_item(item)


def _check_parts(item: Json, param: str) -> None:
    """Raise `ApiError` if the item contains a file id or encrypted content. Only OpenAI can read
    either."""
    for name in ("content", "output"):
        parts = item[name] if isinstance(item.get(name), list) else ()
        for part in map(object_or_empty, parts):
            if part.get("file_id"):
                advice = "Send the file itself, as a data URL."
                raise unsupported("file ids", advice, f"{param}.{name}")
            if part.get("type") == "encrypted_content":
                advice = "Only OpenAI can read it. Begin a new chat."
                raise unsupported("encrypted messages", advice, f"{param}.{name}")


def loaded_tools(items: Sequence[Json]) -> list[Any]:
    return [tool for item in items if item["type"] in LOADERS for tool in item.get("tools", ())]


def envelopes_first(items: Sequence[Json]) -> list[Json]:
    """Reorder items so that a provider's signature comes before the model output that it signs.

    A signature is carried by a reasoning item without text, which a stream may deliver after the
    output. The library expects reasoning to come first.
    """
    ordered: list[Json] = []
    start = 0  # The index at which the trailing run of assistant messages and tool calls begins.
    for item in items:
        if has_envelope(item) and not item.get("summary"):
            ordered.insert(start, item)
            start += 1
        else:
            ordered.append(item)
            if item["type"] not in CALLS and item.get("role") != "assistant":
                start = len(ordered)
    return ordered


def prefix_digests(seed: object, items: Sequence[Json]) -> list[bytes]:
    """Return a hash for every prefix of `items`: entry n covers `seed` and the first n items. Do
    not store these hashes: they use no secret, so anyone could check a guess of the text against
    them."""
    running = blake2b(_canonical(seed), digest_size=16)
    digests = [running.digest()]
    for item in items:
        running.update(_canonical(item))
        digests.append(running.digest())
    return digests


def output_digest(hasher: Hasher, item: Json) -> str:
    """Hash the content of an output item, to detect later whether a client has changed it.

    The hash ignores differences in formatting, such as whitespace in JSON arguments. Reasoning
    items get an empty string, because clients may drop them.
    """
    if item["type"] == "reasoning":
        return ""
    if item["type"] not in (*CALLS, "message"):
        return hasher.short(_canonical(item))
    if item["type"] == "message":
        return hasher.short(content_text(item.get("content") or "").encode())
    given = item.get("arguments", item.get("input"))
    try:
        given = msgspec.json.decode(given or "{}") if isinstance(given, str) else given
    except msgspec.DecodeError, RecursionError:
        pass  # Clients cannot reformat invalid JSON, so hash the text as it is.
    return hasher.short(_canonical([item.get("namespace"), item.get("name"), given]))


def content_text(content: str | list[Json]) -> str:
    """Return the text of a message's `content`, in the format of either API."""
    if isinstance(content, str):
        return content
    parts = map(object_or_empty, content)
    return "".join([str(part.get("text") or part.get("refusal") or "") for part in parts])


def as_listed(item: Json) -> Json:
    """Convert a stored item for an API response, adding the default fields that the API
    requires."""
    if item["type"] == "reasoning":
        return {"summary": [], **item}
    if item["type"] == ADDITIONAL_TOOLS:
        return {name: value for name, value in item.items() if name != "hidden"}
    if item["type"] != "message":
        return {"status": "completed", **item}
    is_output, content = item["role"] == "assistant", item["content"]
    if isinstance(content, str):
        content = [{"type": "output_text" if is_output else "input_text", "text": content}]
    defaults: dict[str, Json] = {"output_text": {"annotations": [], "logprobs": []}}
    content = [{**defaults.get(part.get("type", ""), {}), **part} for part in content]
    return {"status": "completed", **item, "content": content}


def without_logprobs(item: Json) -> Json:
    """Return an output item with empty `logprobs`, for storing. Log probabilities can be a thousand
    times as large as the text."""
    if item["type"] != "message":
        return item
    parts = [{**part, "logprobs": []} if "logprobs" in part else part for part in item["content"]]
    return {**item, "content": parts}
