"""Finds the tool calls in a turn's messages, and writes the results of those that get no real one.

Most formats have a part for the call, and a later message with its result. `tool_parts.py` has the
AI SDK's way. This module is pure.
"""

from collections.abc import Iterable, Iterator
from typing import Final

from context_node.state.api.marks import OUTCOMES, Outcome
from context_node.state.api.turns import ToolCall
from context_windows.messages import parts as kinds
from context_windows.messages.parts import describe_part, part_kind
from context_windows.preparation.new_messages import NewMessage, Part

TEXTS: Final[dict[Outcome, str]] = {
    "unknown": "The outcome of this call is unknown. It may or may not have taken effect.",
    "cancelled": "It was cancelled.",
    "denied": "The user has denied this call, so it was not run.",
    "rejected": "This call was not run, because the response that has it is incomplete.",
}
"""What the model reads as the result."""

_APPROVALS = kinds.APPROVAL_REQUEST, kinds.APPROVAL_RESPONSE


def is_call(part: Part) -> bool:
    """Whether a part is a call that the app has to run, and whose result is another part."""
    return kinds.is_run_by_app(part) and part["type"] not in _APPROVALS


def call_id(part: Part) -> str:
    return describe_part(part, 0).call_id


def open_calls(calls: Iterable[str], parts: Iterable[Part]) -> tuple[str, ...]:
    """Return the ids of the calls that lack a result after `parts`, given those that did before.
    Tool parts do not count."""
    waiting = list(calls)
    for part in parts:
        if is_call(part):
            waiting.append(call_id(part))
        elif part_kind(part) == kinds.RESULT and part["type"] not in _APPROVALS:
            info = describe_part(part, 0)
            if info.ended and info.call_id in waiting:
                waiting.remove(info.call_id)
    return tuple(waiting)


def tool_calls(parts: Iterable[Part]) -> Iterator[ToolCall]:
    """Yield the calls among these parts."""
    for part in parts:
        if part_kind(part) == kinds.CALL:
            info = describe_part(part, 0)
            yield ToolCall(info.call_id, info.name, part.get("input"))


def result_ids(parts: Iterable[Part]) -> list[str]:
    """Return the ids of the calls that these parts answer."""
    return [call_id(part) for part in parts if part_kind(part) == kinds.RESULT]


def result_for(id: str, outcome: Outcome, text: str = "") -> NewMessage:
    """Return the message that stands for a call's result. After an unknown outcome it is open, so
    that a tool that still finishes can put its real result there."""
    part = kinds.marker_part(id, text or TEXTS[outcome])
    return NewMessage("tool", [part], {OUTCOMES: {id: outcome}}, open=outcome == "unknown")
