"""What a model and its tools say, as the messages of several providers.

In random chats, a call's word is the name of its tool, because the node may change its id and its
arguments.
"""

import json
from collections.abc import Mapping, Sequence
from copy import deepcopy
from typing import Any, NamedTuple

Json = dict[str, Any]

WHOLE, EMPTY, CUT, MALFORMED = '{"order": "A"}', "", '{"order": "A', "{order: A}"
"""The arguments that a model may write."""


class ModelCall(NamedTuple):
    id: str
    name: str = "work"
    arguments: str = WHOLE
    needs_approval: bool = False


class OpenAi:
    """Builds the messages of one answer. Each method returns those of one write."""

    format = "openai"
    arguments: Sequence[str] = WHOLE, EMPTY, CUT, MALFORMED
    """Those that the format can express."""

    def __init__(self, name: str) -> None:
        self.name = name

    def first_form(self) -> Json | None:
        """The field `answer` of the request that begins the turn."""
        return None

    def draft(self, text: str) -> list[Json]:
        id = f"{self.name}-{text.partition(' ')[0][2:-1]}"  # One for each call of the model.
        return [{"id": id, "role": "assistant", "content": text, "open": True}]

    def text_part(self) -> int | None:
        """The part of the draft that takes streamed text. None if `draft` must add it first."""
        return 0

    def answer(self, text: str) -> list[Json]:
        return [{"role": "assistant", "content": text}]

    def calls(self, text: str, ids: Sequence[str]) -> list[Json]:
        """A tool step whose calls differ only in their ids."""
        return self.tool_step(text, [ModelCall(id) for id in ids])

    def tool_step(self, text: str, calls: Sequence[ModelCall]) -> list[Json]:
        made = []
        for call in calls:
            function = {"name": call.name, "arguments": call.arguments}
            made.append({"id": call.id, "type": "function", "function": function})
        return [{"role": "assistant", "content": text or None, "tool_calls": made}]

    def results(self, outputs: Mapping[str, str]) -> list[Json]:
        """`outputs` has the result of each call, by its id."""
        return [{"role": "tool", "tool_call_id": id, "content": at} for id, at in outputs.items()]

    def late_results(self, outputs: Mapping[str, str]) -> list[Json]:
        """The same for a turn that is known to have ended."""
        return self.results(outputs)


class Anthropic(OpenAi):
    format = "anthropic"
    arguments = (WHOLE,)

    def answer(self, text: str) -> list[Json]:
        return self.tool_step(text, ())

    def tool_step(self, text: str, calls: Sequence[ModelCall]) -> list[Json]:
        blocks: list[Json] = [{"type": "thinking", "thinking": "Let me see.", "signature": "s"}]
        blocks += [{"type": "text", "text": text}] if text else []
        for call in calls:
            arguments = json.loads(call.arguments)
            blocks.append(
                {"type": "tool_use", "id": call.id, "name": call.name, "input": arguments}
            )
        return [{"role": "assistant", "content": blocks}]

    def results(self, outputs: Mapping[str, str]) -> list[Json]:
        blocks = [
            {"type": "tool_result", "tool_use_id": id, "content": at} for id, at in outputs.items()
        ]
        return [{"role": "user", "content": blocks}]


class Responses(OpenAi):
    """Each item is a message of its own."""

    format = "openai-responses"

    def answer(self, text: str) -> list[Json]:
        return self.tool_step(text, ())

    def tool_step(self, text: str, calls: Sequence[ModelCall]) -> list[Json]:
        content = [{"type": "output_text", "text": text, "annotations": []}]
        items: list[Json] = [{"type": "reasoning", "summary": [], "encrypted_content": "e"}]
        items += [{"type": "message", "role": "assistant", "content": content}] if text else []
        for call in calls:
            function = {"name": call.name, "arguments": call.arguments}
            items.append({"type": "function_call", "call_id": call.id, **function})
        return items

    def results(self, outputs: Mapping[str, str]) -> list[Json]:
        kind = "function_call_output"
        return [{"type": kind, "call_id": id, "output": at} for id, at in outputs.items()]


class AiSdk(OpenAi):
    """The whole answer is one message with an id, which each write sends again."""

    format = "ai-sdk"
    arguments = WHOLE, CUT, MALFORMED

    def __init__(self, name: str) -> None:
        super().__init__(name)
        self._parts: list[Json] = []

    def first_form(self) -> Json:
        return self.snapshot()[0]

    def go_on_from(self, parts: Sequence[Json]) -> None:
        """Take over the steps of an earlier worker. The SDK ends the denied calls itself."""
        self._parts = deepcopy([*parts])
        for part in self._parts:
            if part.get("state") == "approval-responded" and not part["approval"]["approved"]:
                part["state"] = "output-denied"

    def tools_in(self, *states: str) -> list[str]:
        """Return the words of the calls that are in one of these states."""
        found = [part for part in self._parts if part.get("state") in states]
        return [part["type"].removeprefix("tool-") for part in found]

    def draft(self, text: str) -> list[Json]:
        self._say(text, "streaming")
        return self.snapshot(open=True)

    def text_part(self) -> int | None:
        is_streaming = bool(self._parts) and self._parts[-1].get("state") == "streaming"
        return len(self._parts) - 1 if is_streaming else None

    def answer(self, text: str) -> list[Json]:
        self._say(text, "done")
        return self.snapshot()

    def tool_step(self, text: str, calls: Sequence[ModelCall]) -> list[Json]:
        self._say(text, "done")
        self._parts += map(_tool_part, calls)
        return self.snapshot(open=True)

    def results(self, outputs: Mapping[str, str]) -> list[Json]:
        for part in self._parts:
            if part.get("toolCallId") in outputs:
                part.update(state="output-available", output=outputs[part["toolCallId"]])
        return self.snapshot(open=True)

    def late_results(self, outputs: Mapping[str, str]) -> list[Json]:
        return super().results(outputs)

    def snapshot(self, **fields: bool) -> list[Json]:
        parts = deepcopy(self._parts) or [{"type": "step-start"}]
        return [{"id": self.name, "role": "assistant", "parts": parts, **fields}]

    def _say(self, text: str, state: str) -> None:
        if self.text_part() is None:
            self._parts += [{"type": "step-start"}, {"type": "text"}]
        self._parts[-1].update(text=text, state=state)


OUTPUTS = OpenAi, Anthropic, Responses, AiSdk


def with_decisions(parts: Sequence[Json], decisions: Mapping[str, bool]) -> list[Json]:
    """Return the parts of a UI message as a page sends them back. `decisions` are by call id."""
    decided = deepcopy([*parts])
    for part in decided:
        if part.get("toolCallId") in decisions:
            part["state"] = "approval-responded"
            part["approval"]["approved"] = decisions[part["toolCallId"]]
    return decided


def _tool_part(call: ModelCall) -> Json:
    part = {"type": f"tool-{call.name}", "toolCallId": call.id}
    if call.arguments != WHOLE:
        return {**part, "state": "output-error", "rawInput": call.arguments, "errorText": "No JSON"}
    whole = {**part, "input": json.loads(call.arguments)}
    if call.needs_approval:
        return {**whole, "state": "approval-requested", "approval": {"id": f"for-{call.id}"}}
    return {**whole, "state": "input-available"}
