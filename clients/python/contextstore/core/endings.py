"""Determines from any SDK's response whether a model's answer is complete, was cut off or
failed."""

from collections.abc import Mapping
from typing import Any, Literal

Ending = Literal["completed", "stopped", "length", "failed", "abandoned"]

ENDING = "ending"
"""The metadata field that records how an answer ended, such as `completed` or `stopped`."""

_CUT = {"length", "max_tokens", "max_output_tokens", "model_context_window_exceeded"}
_FAILED = {"error", "failed", "content_filter", "content_filtered", "safety", "recitation"}

_REASON_PATHS = (
    "choices.0.finish_reason",  # OpenAI's Chat Completions
    "incomplete_details.reason",  # OpenAI's Responses
    "status",
    "stop_reason",  # Anthropic
    "stopReason",  # Bedrock
    "candidates.0.finish_reason",  # Gemini
    "candidates.0.finishReason",
    "response_metadata.finish_reason",  # LangChain
    "response_metadata.stop_reason",
    "response_metadata.stopReason",
    "response_metadata.done_reason",
)


def ending_for(reason: object) -> Ending:
    """Map a provider's finish reason, a string or an enum, to `length`, `failed` or `completed`."""
    name = str(getattr(reason, "value", reason)).lower()
    return "length" if name in _CUT else "failed" if name in _FAILED else "completed"


def reason_in(response: Any) -> object:
    """Return the finish reason of a response or a message; None if it has none."""
    return next(filter(None, (_at(response, path) for path in _REASON_PATHS)), None)


def is_final(message: Mapping[str, Any]) -> bool:
    """Whether a message is a model's final answer: a finished assistant message that does not ask
    for a tool call."""
    if message.get("type") == "ai":  # LangChain
        message = {**message.get("data", message), "role": "assistant"}
    if message.get("role") not in ("assistant", "model") or message.get("open"):
        return False
    blocks = message.get("content") or message.get("parts")
    last = blocks[-1] if blocks and isinstance(blocks, list) else None
    calls = "tool_calls", "function_call", "functionCall", "toolUse"
    has_call = any(_at(each, name) for each in (message, last) for name in calls)
    return not (has_call or "tool" in str(_at(last, "type")))


def _at(value: Any, path: str) -> Any:
    """Look up a dotted path in dictionaries, lists or SDK objects. Returns None if it does not
    exist."""
    for name in path.split("."):
        if isinstance(value, list):
            value = value[0] if value and name == "0" else None
        else:
            value = value.get(name) if isinstance(value, dict) else getattr(value, name, None)
    return value
