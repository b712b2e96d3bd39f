"""Compares the windows of the library with those of a node, before each call of the model."""

from collections.abc import AsyncIterator, Mapping, Sequence
from typing import Any
from uuid import uuid4
from warnings import catch_warnings

import msgspec

from context_windows import FittedWindow, FitWarning, fit
from contextstore import Window
from support.api.http_api import Api

Json = dict[str, Any]

MODELS = {
    "openai": "gpt-5.2",
    "openai-responses": "gpt-5.2",
    "anthropic": "claude-opus-4-5",
    "gemini": "gemini-3-pro-preview",
    "bedrock": "us.anthropic.claude-opus-4-5-20251101-v1:0",
    "ai-sdk": "mistral-large-latest",
    "ai-sdk-model": "deepseek-chat",
    "langchain": "qwen3-32b",
    "parts": "gpt-4o",
}
"""A model for each format."""

POLICIES: list[Json] = [
    {"strategy": "last_n"},
    {"strategy": "auto", "config": {"compress": "toon"}},
    {"strategy": "auto", "config": {"keep_first": 1}},
    {"strategy": "skip_parts", "config": {"kinds": ["tool", "function", "reasoning"]}},
    {"strategy": "manual", "config": {"clear_tool_results": True, "keep_first": 1}},
]
"""Each strategy that needs no model."""


async def compared_windows(
    api: Api, messages: Sequence[Json], calls: Sequence[int], format: str, **settings: Any
) -> AsyncIterator[FittedWindow[Any]]:
    """Append the messages one by one. After each number of them in `calls`, raise AssertionError
    unless `fit` gives the node's window. `settings` are arguments of `fit`."""
    path = f"/v1/contexts/{uuid4()}"
    settings = {"model": MODELS[format], **settings}
    named = {"token_budget" if name == "budget" else name: settings[name] for name in settings}
    assert (response := await api.call("PUT", path, named)).status == 201, response.body
    for count, message in enumerate(messages, 1):
        response = await api.call("POST", f"{path}/messages", {"message": message})
        assert response.status == 201, response.body
        if count in calls:
            served = (await api.get(f"{path}/context?format={format}&explain=true")).json
            with catch_warnings(action="ignore", category=FitWarning):
                window = fit(messages[:count], **settings | {"format": format})
            for each in served.get("messages", ()):  # Only `parts` has times.
                if "inserted_at" in each and not _has_own_time(each, messages):
                    del each["inserted_at"]
            _check(window, served, f"{format}, {settings}, after {count} messages")
            yield window
    await api.call("DELETE", f"{path}?purge=true")


def _has_own_time(served: Json, messages: Sequence[Json]) -> bool:
    """Otherwise the node has set it, and the library has no clock."""
    return isinstance(seq := served.get("seq"), int) and "inserted_at" in messages[seq - 1]


def _check(window: FittedWindow[Any], served: Json, where: str) -> None:
    assert _json(window.request) == _json(Window(served).request), f"another request: {where}"
    facts = served["used_tokens"], served["over_budget"], served.get("waits_for", [])
    assert (window.used_tokens, window.over_budget, window.waits_for) == facts, where
    states = {
        (seq, each["state"])
        for each in served["explanation"]
        for seq in range(each["from_seq"], each["to_seq"] + 1)
        if each["state"] != "here"
    }
    written = {
        (each["seq"], each["code"])
        for each in served.get("omitted", ())
        if (each["code"], each["part"]) not in (("truncated", None), ("blank", None))  # in `states`
    }
    ours = {(each["seq"], each["code"]) for each in window.omitted}
    assert ours == states | written, f"other omissions {ours ^ (states | written)}: {where}"


def _json(arguments: Mapping[str, Any]) -> bytes:
    return msgspec.json.encode(dict(arguments))
