"""Inspects and closes the content of a streamed answer that was cut off, for example by a stop."""

from collections.abc import Mapping
from typing import Any

from context_node.state.api.answers import ENDING
from context_windows.messages.parts import CALL_AND_RESULT, part_kind

CANCELLED = "It was cancelled."
"""The error text for a tool call that was pending when its answer was interrupted. The TypeScript
client writes the same text."""


def is_empty_answer(message: Mapping[str, Any]) -> bool:
    """Whether a stored message is an answer that was interrupted before its first word."""
    beside_answer = "step-start", "data-", "source-", "reasoning"
    return message["metadata"].get(ENDING, "completed") != "completed" and all(
        part["type"].startswith(beside_answer) or part.get("text") == ""
        for part in message["parts"]
    )


def ended_part(part: dict[str, Any]) -> dict[str, Any]:
    """Mark one content block of an interrupted answer as finished, and return it. The block is in
    the format of Vercel's AI SDK. Streaming text becomes `done`, and a tool call without a result
    is cancelled."""
    state = str(part.get("state"))
    # A message counts as unfinished for as long as one of its tool calls lacks a result.
    if part_kind(part) == CALL_AND_RESULT and not state.startswith("output-"):
        kept = {name: value for name, value in part.items() if name != "approval"}
        return {**kept, "state": "output-error", "errorText": CANCELLED}
    return {**part, "state": "done"} if state == "streaming" else part
