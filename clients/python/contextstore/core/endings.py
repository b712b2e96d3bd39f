"""Determines from any SDK's response whether a model's answer is complete, was cut off or
failed."""

from typing import Any, Literal

Ending = Literal["completed", "stopped", "length", "failed", "abandoned"]

TurnState = Literal["waiting", "running", "paused", Ending]
"""Whether a turn waits for a worker, runs, waits for a person, or how it has ended."""
"""The metadata field that records how an answer ended, such as `completed` or `stopped`."""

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


def reason_in(response: Any) -> object:
    """Return the finish reason of a response or a message; None if it has none."""
    return next(filter(None, (_at(response, path) for path in _REASON_PATHS)), None)


def _at(value: Any, path: str) -> Any:
    """Look up a dotted path in dictionaries, lists or SDK objects. Returns None if it does not
    exist."""
    for name in path.split("."):
        if isinstance(value, list):
            value = value[0] if value and name == "0" else None
        else:
            value = value.get(name) if isinstance(value, dict) else getattr(value, name, None)
    return value
