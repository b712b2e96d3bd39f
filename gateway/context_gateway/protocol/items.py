"""Checks the items of an input, and compares them with those of earlier requests."""

from collections.abc import Sequence
from hashlib import blake2b
from typing import Any

import msgspec

from context_gateway.protocol.errors import Json, invalid, unsupported
from context_gateway.protocol.ids import digest_text
from context_windows.messages import envelopes

CALLS = ("function_call", "custom_tool_call")
RESULTS = ("function_call_output", "custom_tool_call_output")
REFERENCE, COMPACTION = "item_reference", "compaction"
ROLES = ("user", "assistant", "system", "developer")

_TEXTS = {
    "message": ("role",),
    "reasoning": (),
    "function_call": ("call_id", "name", "arguments"),
    "custom_tool_call": ("call_id", "name", "input"),
    "function_call_output": ("call_id",),
    "custom_tool_call_output": ("call_id",),
    REFERENCE: ("id",),
    COMPACTION: ("encrypted_content",),
}
"""By the type of an item, its members that must be strings."""
_OTHERS = ("type", "id", "content", "summary", "output", "namespace", "phase", "encrypted_content")
"""The other members that are kept. No caller sets what only the store's own messages have."""

_canonical = msgspec.json.Encoder(order="sorted").encode


def parse_items(given: str | Sequence[Any] | None, param: str) -> list[Json]:
    """The items, each with its `type`. Raises `ApiError`."""
    if isinstance(given, str):
        return [{"type": "message", "role": "user", "content": given}]
    return [_parse_item(each, f"{param}[{at}]") for at, each in enumerate(given or ())]


def _parse_item(item: Any, param: str) -> Json:
    if not isinstance(item, dict):
        raise invalid(f"{param} must be an object, such as a message with role and content.", param)
    kind = item.get("type") or ("message" if "role" in item or "id" not in item else REFERENCE)
    if not isinstance(kind, str) or kind not in _TEXTS:
        what = f"items of the type {str(kind)[:50]!r}"
        raise unsupported(what, "Send messages, and the calls of your own tools.", param)
    for name in _TEXTS[kind]:
        if not isinstance(item.get(name), str):
            raise invalid(f"{param}.{name} must be a string.", f"{param}.{name}")
    if kind == "message" and item["role"] not in ROLES:
        raise invalid(f"{param}.role must be one of {', '.join(ROLES)}.", f"{param}.role")
    if kind == "message" or kind in RESULTS:
        name = "content" if kind == "message" else "output"
        _check_content(item.get(name), f"{param}.{name}")
    kept = {name: item[name] for name in (*_TEXTS[kind], *_OTHERS) if item.get(name) is not None}
    return kept | {"type": kind}


def _check_content(content: Any, param: str) -> None:
    if isinstance(content, str):
        return
    if not isinstance(content, list) or not all(isinstance(part, dict) for part in content):
        raise invalid(f"{param} must be a string or a list of parts.", param)
    if any(part.get("file_id") for part in content):
        raise unsupported("file ids", "Send the file itself, as a data URL.", param)


def envelopes_first(items: Sequence[Json]) -> list[Json]:
    """The items, with each envelope that came late before the answer that it signs. A window binds
    reasoning to what follows it."""
    ordered: list[Json] = []
    start = 0  # of the model's texts and calls at the end
    for item in items:
        is_envelope = str(item.get("encrypted_content", "")).startswith(envelopes.PREFIX)
        if is_envelope and not item.get("summary"):
            ordered.insert(start, item)
            start += 1
        else:
            ordered.append(item)
            if item["type"] not in CALLS and item.get("role") != "assistant":
                start = len(ordered)
    return ordered


def prefix_digests(seed: str, items: Sequence[Json]) -> list[bytes]:
    """For each length from 0 on, a hash of that many first items."""
    running = blake2b(seed.encode(), digest_size=16)
    digests = [running.digest()]
    for item in items:
        running.update(_canonical(item))
        digests.append(running.digest())
    return digests


def output_digest(item: Json) -> str:
    """A hash of what a model has said in an item. It stays the same if a client writes the item in
    another way. Empty for reasoning, which clients may drop."""
    if item["type"] == "reasoning":
        return ""
    if item["type"] not in CALLS:
        return digest_text(content_text(item.get("content") or "").encode())
    given = item.get("arguments", item.get("input"))
    try:
        given = msgspec.json.decode(given or "{}")
    except (msgspec.DecodeError, RecursionError):
        pass  # A client can only send such arguments back as they were.
    return digest_text(_canonical([item.get("namespace"), item.get("name"), given]))


def content_text(content: str | list[Json]) -> str:
    """The text of a message, in either API."""
    if isinstance(content, str):
        return content
    return "".join([str(part.get("text") or part.get("refusal") or "") for part in content])


def as_listed(item: Json) -> Json:
    """A stored item with all members that the API's lists have."""
    if item["type"] == "reasoning":
        return {"summary": [], **item}
    if item["type"] != "message":
        return {"status": "completed", **item}
    is_output, content = item["role"] == "assistant", item["content"]
    if isinstance(content, str):
        content = [{"type": "output_text" if is_output else "input_text", "text": content}]
    defaults: dict[str, Json] = {"output_text": {"annotations": [], "logprobs": []}}
    content = [{**defaults.get(part.get("type", ""), {}), **part} for part in content]
    return {"status": "completed", **item, "content": content}


def without_logprobs(item: Json) -> Json:
    """An item of an output as it is stored. They can be a thousand times as large as its text."""
    if item["type"] != "message":
        return item
    parts = [{**part, "logprobs": []} if "logprobs" in part else part for part in item["content"]]
    return {**item, "content": parts}
