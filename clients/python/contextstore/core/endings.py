"""Finds in any SDK's response why the model has stopped. The node decides what that means."""

from typing import Any, Literal

Ending = Literal["completed", "stopped", "length", "step_limit", "failed", "abandoned"]

TurnState = Literal["waiting", "running", "paused", Ending]
"""Whether a turn waits for a worker, runs, waits for a person, or how it has ended."""

_REASON_PATHS = (
    "choices.0.finish_reason",  # OpenAI's Chat Completions
    "choices.0.native_finish_reason",  # OpenRouter
    "incomplete_details.reason",  # OpenAI's Responses
    "stop_reason",  # Anthropic
    "stopReason",  # Bedrock
    "candidates.0.finish_reason",  # Gemini
    "candidates.0.finishReason",
    "prompt_feedback.block_reason",
    "promptFeedback.blockReason",
    "response_metadata.finish_reason",  # LangChain
    "response_metadata.stop_reason",
    "response_metadata.stopReason",
    "response_metadata.done_reason",
    "response_metadata.incomplete_details.reason",
)


def reasons_in(response: Any) -> list[str]:
    """Return the finish reasons of a response or a message."""
    found = [_at(response, path) for path in _REASON_PATHS]
    # The status of a single item says nothing about the rest of its response, unless it was cut.
    status = _at(response, "status")
    if _at(response, "output") is not None or status == "incomplete":
        found.append(status)
    return [word_of(each) for each in found if each]


def word_of(reason: object) -> str:
    """Return a finish reason as text. Some SDKs have an enum for it."""
    return str(getattr(reason, "value", reason))


def _at(value: Any, path: str) -> Any:
    """Look up a dotted path in dictionaries, lists or SDK objects. Returns None if it does not
    exist."""
    for name in path.split("."):
        if isinstance(value, list):
            value = value[0] if value and name == "0" else None
        else:
            value = value.get(name) if isinstance(value, dict) else getattr(value, name, None)
    return value
