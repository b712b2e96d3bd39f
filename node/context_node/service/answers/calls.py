"""Finds the tool calls in a turn's messages, and closes those that get no real result.

A call is stored in one of two ways. Most formats have a part for the call, and a later message with
its result. The AI SDK's UI messages have one *tool part* for both, so their message stays open and
is saved again. This module is pure.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any, Final, Literal

from msgspec.structs import replace

from context_node.state.api.turns import Decision, ToolCall
from context_windows.messages import parts as kinds
from context_windows.messages.parts import describe_part, part_kind
from context_windows.messages.shapes import object_or_empty
from context_windows.preparation.new_messages import NewMessage, Part

Outcome = Literal["unknown", "cancelled", "denied", "rejected"]
"""Why the node has written a call's result itself.

- `unknown`: the call was handed out, but no result came back.
- `cancelled`: its turn ended before it was handed out. A retry of the turn may still run it.
- `denied`: a person has refused it.
- `rejected`: the model's response was cut or has failed, or the arguments are no JSON.
"""

OUTCOMES: Final = "outcomes"
"""The metadata field that has the `Outcome` of each such call, by the call's id. The text of a
result cannot tell this, because a tool may return any text."""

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


def is_waiting_tool_part(part: Part) -> bool:
    """Whether a part is a tool part whose result is still missing."""
    return part_kind(part) == kinds.CALL_AND_RESULT and not describe_part(part, 0).ended


def awaits_approval(part: Part) -> bool:
    return is_waiting_tool_part(part) and part.get("state") == "approval-requested"


def approval_id(part: Part) -> str:
    """Return the id by which a decision names a tool part. It may differ from that of the call."""
    return str(object_or_empty(part.get("approval")).get("id") or call_id(part))


def is_approved(part: Part) -> bool:
    """Whether a part is a tool part that a person has approved, and that has no result yet."""
    return part.get("state") == "approval-responded" and not kinds.is_refused(part)


def may_be_running(part: Part) -> bool:
    """Whether a part is a tool part whose tool could have started, and has no result yet."""
    return part_kind(part) == kinds.CALL_AND_RESULT and _lacks_result(part) and _could_run(part)


def is_settled(part: Part) -> bool:
    """Whether a tool part has its result, or a decision after which the server produces one."""
    return str(part.get("state")).startswith(("output-", "approval-responded"))


def with_decision(part: Part, decision: Decision) -> Part:
    """Return a tool part with a person's decision, if it waits for one."""
    if not awaits_approval(part):
        return part
    approval = {**object_or_empty(part.get("approval")), "approved": decision.approved}
    if decision.reason is not None:
        approval["reason"] = decision.reason
    return {**part, "state": "approval-responded", "approval": approval}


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


def waiting_tool_parts(parts: Iterable[Part]) -> list[str]:
    """Return the ids of the tool parts that lack a result."""
    return [call_id(part) for part in parts if is_waiting_tool_part(part)]


def tool_calls(parts: Iterable[Part]) -> Iterator[ToolCall]:
    """Yield the calls among these parts."""
    for part in parts:
        if part_kind(part) == kinds.CALL:
            info = describe_part(part, 0)
            yield ToolCall(info.call_id, info.name, part.get("input"))


def result_ids(parts: Iterable[Part]) -> list[str]:
    """Return the ids of the calls that these parts answer."""
    return [call_id(part) for part in parts if part_kind(part) == kinds.RESULT]


def outcomes_in(metadata: Mapping[str, Any]) -> dict[str, Outcome]:
    """Return the outcomes that a message's metadata lists."""
    outcomes = metadata.get(OUTCOMES)
    return dict(outcomes) if isinstance(outcomes, dict) else {}


def with_outcome(metadata: Mapping[str, Any], outcome: Outcome) -> list[str]:
    """Return the ids of the calls that have this outcome in a message's metadata."""
    return [id for id, found in outcomes_in(metadata).items() if found == outcome]


def result_for(id: str, outcome: Outcome, text: str = "") -> NewMessage:
    """Return the message that stands for a call's result. After an unknown outcome it is open, so
    that a tool that still finishes can put its real result there."""
    part = kinds.marker_part(id, text or TEXTS[outcome])
    return NewMessage("tool", [part], {OUTCOMES: {id: outcome}}, open=outcome == "unknown")


def closed_parts(
    parts: Sequence[Part], outcome_of: Callable[[str], Outcome]
) -> tuple[list[Part], dict[str, Outcome]]:
    """Return the parts of an answer that has ended, of which none still waits for anything. Also
    returns the outcome of each tool part that had to be closed."""
    closed: list[Part] = []
    outcomes: dict[str, Outcome] = {}
    for part in parts:
        state = str(part.get("state"))
        if part_kind(part) == kinds.CALL_AND_RESULT and _lacks_result(part):
            outcome = outcome_of(call_id(part)) if _could_run(part) else "cancelled"
            outcomes[call_id(part)] = outcome
            closed.append(_with_result(part, TEXTS[outcome], is_error=True))
        elif state == "streaming":
            closed.append({**part, "state": "done"})
        else:
            closed.append(part)
    return closed, outcomes


def reopened(message: NewMessage) -> NewMessage:
    """Return a message in which the tool parts that its ending has closed wait again."""
    closed = _newest_tool_parts(message.parts, outcomes_in(message.metadata))
    parts = []
    for position, part in enumerate(message.parts):
        if position in closed:
            kept = {name: value for name, value in part.items() if name != "errorText"}
            part = {**kept, "state": "input-available"}
        parts.append(part)
    return replace(message, parts=parts)


def with_late_results(message: NewMessage, results: Sequence[Part]) -> NewMessage:
    """Return a message in whose tool parts real `results` replace the unknown outcomes."""
    by_id = {call_id(part): part for part in results if part_kind(part) == kinds.RESULT}
    answered = _newest_tool_parts(message.parts, by_id)
    parts = []
    for position, part in enumerate(message.parts):
        if position in answered:
            result = by_id[call_id(part)]
            output = result.get(kinds.output_field(result))
            part = _with_result(part, output, is_error=result.get("is_error") is True)
        parts.append(part)
    return replace(message, parts=parts)


def results_in_tool_parts(parts: Sequence[Part], ids: Collection[str]) -> list[Part]:
    """Return the results that the tool parts with these ids have, as parts of their own."""
    results: list[Part] = []
    for position in sorted(_newest_tool_parts(parts, ids)):
        part = parts[position]
        result = {"type": "tool_result", "tool_call_id": call_id(part)}
        if part.get("state") == "output-error":
            results.append({**result, "output": part.get("errorText"), "is_error": True})
        elif part.get("state") == "output-available" and not _lacks_result(part):
            results.append({**result, "output": part.get("output")})
    return results


def are_results_for(draft: NewMessage, parts: Sequence[Part]) -> bool:
    """Whether these parts are results for the waiting tool parts of a draft."""
    answered = {*result_ids(parts)}
    return bool(answered) and answered <= {*waiting_tool_parts(draft.parts)}


def finished_parts(parts: Sequence[Part], metadata: Mapping[str, Any]) -> list[Part]:
    """Return the parts of a broken answer that a retry must keep: all up to the last tool part that
    may have had an effect. Without that part, the model would make the call again."""
    ids = {*with_outcome(metadata, "cancelled"), *with_outcome(metadata, "rejected")}
    never_ran = _newest_tool_parts(parts, ids)
    for position in reversed(range(len(parts))):
        if part_kind(parts[position]) == kinds.CALL_AND_RESULT and position not in never_ran:
            return list(parts[: position + 1])
    return []


def _newest_tool_parts(parts: Sequence[Part], ids: Collection[str]) -> set[int]:
    """Return the position of the last tool part with each of these ids. Some providers use the same
    id in every step, and the calls of the earlier steps have their results."""
    positions = {
        call_id(part): position
        for position, part in enumerate(parts)
        if part_kind(part) == kinds.CALL_AND_RESULT
    }
    return {position for id, position in positions.items() if id in ids}


def _lacks_result(part: Part) -> bool:
    # The state machine keeps a message open until each of its tool parts has a final output.
    is_output = str(part.get("state")).startswith("output-")
    return not is_output or part.get("preliminary") is True


def _could_run(part: Part) -> bool:
    """Whether a tool part has whole arguments, and any approval that it needs."""
    if part.get("state") in ("input-streaming", "approval-requested"):
        return False
    return not kinds.is_refused(part)


def _with_result(part: Part, output: Any, *, is_error: bool) -> Part:
    dropped = "approval", "output", "errorText", "preliminary"
    kept = {name: value for name, value in part.items() if name not in dropped}
    if is_error:
        return {**kept, "state": "output-error", "errorText": str(output)}
    return {**kept, "state": "output-available", "output": output}
