"""Reads and changes the *tool parts* of the AI SDK's UI messages.

One such part has both a call and its result, so its message stays open and is saved again. This
module is pure.

Source: https://ai-sdk.dev/docs/reference/ai-sdk-core/ui-message
"""

from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import takewhile
from typing import Any

import msgspec
from msgspec.structs import replace

from context_node.service.answers.content import calls
from context_node.state.api.marks import Marks, Outcome
from context_node.state.api.turns import Decision
from context_windows.messages import parts as kinds
from context_windows.messages.parts import describe_part, part_kind
from context_windows.messages.shapes import object_or_empty
from context_windows.messages.whole_results import files_of
from context_windows.preparation.new_messages import NewMessage, Part


@dataclass(frozen=True, slots=True)
class ToolPart:
    """A view of a tool part. The forms that it returns keep all fields that it does not know."""

    json: Part
    id: str
    state: str

    @classmethod
    def of(cls, part: Part) -> ToolPart | None:
        """Return None for any other kind of part."""
        if "toolCallId" not in part or part_kind(part) != kinds.CALL_AND_RESULT:
            return None
        return cls(part, part["toolCallId"], part.get("state") or "")

    @property
    def name(self) -> str:
        return describe_part(self.json, 0).name

    @property
    def is_hosted(self) -> bool:
        """Whether the model's provider runs the tool."""
        return bool(self.json.get("providerExecuted"))

    @property
    def approval(self) -> dict[str, Any]:
        return object_or_empty(self.json.get("approval"))

    @property
    def approval_id(self) -> str:
        """The id by which a decision names this part. It may differ from that of the call."""
        return str(self.approval.get("id") or self.id)

    @property
    def has_result(self) -> bool:
        """Whether its output is final. The state machine keeps a message open until then."""
        return self.state.startswith("output-") and self.json.get("preliminary") is not True

    @property
    def is_waiting(self) -> bool:
        """Whether a window has no result for it. A denial stands for one."""
        return not describe_part(self.json, 0).ended

    @property
    def awaits_approval(self) -> bool:
        return self.state == "approval-requested"

    @property
    def is_approved(self) -> bool:
        """Whether a person has approved it, and it has no result yet."""
        return self.state == "approval-responded" and not kinds.is_refused(self.json)

    @property
    def is_ready(self) -> bool:
        """Whether its tool may start now."""
        return self.state == "input-available" or self.is_approved

    @property
    def could_run(self) -> bool:
        """Whether it has whole arguments, and any approval that it needs."""
        if self.state == "input-streaming" or self.awaits_approval:
            return False
        return not kinds.is_refused(self.json)

    @property
    def may_be_running(self) -> bool:
        return self.could_run and not self.has_result

    @property
    def is_settled(self) -> bool:
        """Whether it has an output, or a decision after which the server produces one."""
        return self.state.startswith(("output-", "approval-responded"))

    def with_decision(self, decision: Decision) -> ToolPart:
        """Return it with a person's decision, if it waits for one."""
        if not self.awaits_approval:
            return self
        approval = {**self.approval, "approved": decision.approved}
        if decision.reason is not None:
            approval["reason"] = decision.reason
        state = "approval-responded"
        return ToolPart({**self.json, "state": state, "approval": approval}, self.id, state)

    def with_result(self, output: Any, *, is_error: bool) -> Part:
        kept = self._without("approval", "output", "errorText", "preliminary", kinds.WHOLE_RESULTS)
        if is_error:
            return {**kept, "state": "output-error", "errorText": str(output)}
        return {**kept, "state": "output-available", "output": output}

    def reopened(self) -> Part:
        """Return it without the error with which an ending has closed it."""
        return {**self._without("errorText"), "state": "input-available"}

    def result(self) -> Part | None:
        """Return its output or its error as a part of its own, if it has one."""
        result = {"type": "tool_result", "tool_call_id": self.id, **_with_output(self.json)}
        if self.state == "output-error":
            return {**result, "output": self.json.get("errorText"), "is_error": True}
        if self.state == "output-available" and self.has_result:
            return {**result, "output": self.json.get("output")}
        return None

    def _without(self, *names: str) -> Part:
        return {name: value for name, value in self.json.items() if name not in names}


def shown_input(arguments: Any) -> Any:
    """Return a call's arguments as its tool part has them."""
    return {} if arguments is None else parsed(arguments)


def parsed(value: Any) -> Any:
    """Most providers take a tool's JSON only as text, but a page needs its fields."""
    if isinstance(value, str) and value.startswith(("{", "[")):
        with suppress(msgspec.DecodeError, RecursionError):
            return msgspec.json.decode(value)
    return value


def among(parts: Iterable[Part]) -> list[ToolPart]:
    return [tool for part in parts if (tool := ToolPart.of(part)) is not None]


def waiting_ids(parts: Iterable[Part]) -> list[str]:
    """Return the ids of the tool parts that lack a result."""
    return [tool.id for tool in among(parts) if tool.is_waiting]


def asking(parts: Iterable[Part]) -> list[ToolPart]:
    """Return the tool parts that wait for a person's decision."""
    return [tool for tool in among(parts) if tool.awaits_approval]


def closed_parts(
    parts: Sequence[Part], outcome_of: Callable[[str], Outcome], is_copy: bool
) -> tuple[list[Part], dict[str, Outcome]]:
    """Return the parts of an answer that has ended, of which none still waits for anything. Also
    returns the outcome of each tool part that had to be closed. The original of a copy may have got
    its arguments and its approval since."""
    closed: list[Part] = []
    outcomes: dict[str, Outcome] = {}
    for part in parts:
        tool = ToolPart.of(part)
        if tool is not None and not tool.has_result:
            could_run = tool.could_run or (is_copy and not kinds.is_refused(part))
            outcome = outcome_of(tool.id) if could_run else "cancelled"
            outcomes[tool.id] = outcome
            closed.append(tool.with_result(calls.TEXTS[outcome], is_error=True))
        elif part.get("state") == "streaming":
            closed.append({**part, "state": "done"})
        else:
            closed.append(part)
    return closed, outcomes


def reopened(message: NewMessage) -> NewMessage:
    """Return a message in which the tool parts that its ending has closed wait again."""
    parts = list(message.parts)
    for position, tool in newest(parts, Marks.of(message.metadata).outcomes).items():
        parts[position] = tool.reopened()
    return replace(message, parts=parts)


def with_results(message: NewMessage, results: Sequence[Part]) -> NewMessage:
    """Return a message whose tool parts have these `results`, in place of any earlier ones."""
    by_id = {calls.call_id(part): part for part in results if part_kind(part) == kinds.RESULT}
    parts = list(message.parts)
    for position, tool in newest(parts, by_id).items():
        result = by_id[tool.id]
        output = result.get(kinds.output_field(result))
        ended = tool.with_result(output, is_error=result.get("is_error") is True)
        parts[position] = {**ended, **_with_output(result)}
    return replace(message, parts=parts)


def results_in(parts: Sequence[Part], ids: Collection[str]) -> list[Part]:
    """Return the results that the tool parts with these ids have, as parts of their own."""
    return [result for tool in newest(parts, ids).values() if (result := tool.result())]


def are_results_for(draft: NewMessage, parts: Sequence[Part]) -> bool:
    """Whether these parts are results for the waiting tool parts of a draft."""
    answered = {*calls.result_ids(parts)}
    return bool(answered) and answered <= {*waiting_ids(draft.parts)}


def finished_parts(parts: Sequence[Part], marks: Marks) -> list[Part]:
    """Return the parts of a broken answer that a retry must keep: all up to the last tool part that
    may have had an effect. Without that part, the model would make the call again."""
    never_ran = newest(parts, {*marks.calls_with("cancelled"), *marks.calls_with("rejected")})
    for position in reversed(range(len(parts))):
        if ToolPart.of(parts[position]) is not None and position not in never_ran:
            # The data parts after it are what the tools have shown, such as a sub-agent's work.
            shown = takewhile(lambda part: part["type"].startswith("data-"), parts[position + 1 :])
            return [*parts[: position + 1], *shown]
    return []


def _with_output(part: Part) -> Part:
    """Return the fields that go with a part's output. What the model reads of a result cannot be
    made again from an excerpt."""
    own = {kinds.MODEL_OUTPUT: part[kinds.MODEL_OUTPUT]} if kinds.MODEL_OUTPUT in part else {}
    return {**own, **files_of(part)}


def newest(parts: Sequence[Part], ids: Collection[str]) -> dict[int, ToolPart]:
    """Return the last tool part with each of these ids, by position and in order. Some providers
    use the same id in every step, and the calls of the earlier steps have their results."""
    tools = {position: tool for position, part in enumerate(parts) if (tool := ToolPart.of(part))}
    last = {tool.id: position for position, tool in tools.items()}
    return {at: tool for at, tool in tools.items() if tool.id in ids and last[tool.id] == at}
