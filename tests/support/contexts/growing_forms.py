"""Answers as the SDKs write them while they stream."""

import json
from collections.abc import Callable
from typing import Any

Form = Callable[[str, str], dict[str, Any]]
"""Makes a message from two texts that grow, such as reasoning and what follows it."""


def _call(arguments: str) -> dict[str, Any]:
    return {"id": "c1", "type": "function", "function": {"name": "write", "arguments": arguments}}


def _assistant(**members: Any) -> dict[str, Any]:
    return {"role": "assistant", **members}


FORMS: dict[str, tuple[str | None, Form]] = {
    "text": (None, lambda a, b: _assistant(content=a + b)),
    "parts": (None, lambda a, b: _assistant(parts=[{"type": "text", "text": x} for x in (a, b)])),
    "openai": ("openai", lambda a, b: _assistant(content=b, reasoning_content=a, refusal=None)),
    "openai, unknown member": ("openai", lambda a, b: _assistant(content=a, notes=b)),
    "openai, arguments": (
        None,
        lambda a, b: _assistant(content=a, tool_calls=[_call(json.dumps({"text": b})[:-2])]),
    ),
    "responses": (
        "openai-responses",
        lambda a, b: _assistant(
            type="message", content=[{"type": "output_text", "text": a + b, "annotations": []}]
        ),
    ),
    "anthropic": (
        None,
        lambda a, b: _assistant(
            content=[
                {"type": "thinking", "thinking": a, "signature": b[:40]},
                {"type": "tool_use", "id": "c1", "name": "write", "input": {"text": b}},
            ]
        ),
    ),
    "gemini": (
        "gemini",
        lambda a, b: {"role": "model", "parts": [{"text": a, "thought": True}, {"text": b}]},
    ),
    "bedrock": (
        "bedrock",
        lambda a, b: _assistant(
            content=[{"reasoningContent": {"reasoningText": {"text": a}}}, {"text": b}]
        ),
    ),
    "ai-sdk": (
        "ai-sdk",
        lambda a, b: _assistant(
            parts=[
                {"type": "step-start"},
                {"type": "reasoning", "text": a, "state": "streaming"},
                {"type": "tool-w", "toolCallId": "c1", "state": "input-streaming", "input": [b]},
            ]
        ),
    ),
    "ai-sdk-model": (
        "ai-sdk-model",
        lambda a, b: _assistant(
            content=[{"type": "reasoning", "text": a}, {"type": "text", "text": b}]
        ),
    ),
    "langchain": ("langchain", lambda a, b: {"type": "ai", "content": a + b}),
    "tool's output": (None, lambda a, b: {"role": "tool", "tool_call_id": "c1", "content": a + b}),
}
"""By name: the `format` of the append, and the message."""
