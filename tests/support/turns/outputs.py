"""What a model and its tools say, as the messages of several providers.

A call is known by its word, which is also its id and its input.
"""

from collections.abc import Mapping, Sequence
from copy import deepcopy
from typing import Any

Json = dict[str, Any]


class OpenAi:
    """Builds the messages of one answer. Each method returns those of one write."""

    format = "openai"

    def __init__(self, name: str) -> None:
        self.name = name

    def first_form(self) -> Json | None:
        """The field `answer` of the request that begins the turn."""
        return None

    def draft(self, text: str) -> list[Json]:
        id = f"{self.name}-{text[2:].partition('x')[0]}"  # One for each call of the model.
        return [{"id": id, "role": "assistant", "content": text, "open": True}]

    def text_part(self) -> int | None:
        """The part of the draft that takes streamed text. None if `draft` must add it first."""
        return 0

    def answer(self, text: str) -> list[Json]:
        return [{"role": "assistant", "content": text}]

    def calls(self, text: str, calls: Sequence[str]) -> list[Json]:
        made = [
            {"id": id, "type": "function", "function": {"name": "work", "arguments": f'"{id}"'}}
            for id in calls
        ]
        return [{"role": "assistant", "content": text or None, "tool_calls": made}]

    def results(self, outputs: Mapping[str, str]) -> list[Json]:
        return [{"role": "tool", "tool_call_id": id, "content": at} for id, at in outputs.items()]


class Anthropic(OpenAi):
    format = "anthropic"

    def answer(self, text: str) -> list[Json]:
        return self.calls(text, ())

    def calls(self, text: str, calls: Sequence[str]) -> list[Json]:
        blocks: list[Json] = [{"type": "thinking", "thinking": "Let me see.", "signature": "s"}]
        blocks += [{"type": "text", "text": text}] if text else []
        blocks += [{"type": "tool_use", "id": id, "name": "work", "input": {}} for id in calls]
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
        return self.calls(text, ())

    def calls(self, text: str, calls: Sequence[str]) -> list[Json]:
        content = [{"type": "output_text", "text": text, "annotations": []}]
        items: list[Json] = [{"type": "reasoning", "summary": [], "encrypted_content": "e"}]
        items += [{"type": "message", "role": "assistant", "content": content}] if text else []
        call = {"type": "function_call", "name": "work", "arguments": "{}"}
        return items + [{**call, "call_id": id} for id in calls]

    def results(self, outputs: Mapping[str, str]) -> list[Json]:
        kind = "function_call_output"
        return [{"type": kind, "call_id": id, "output": at} for id, at in outputs.items()]


class AiSdk(OpenAi):
    """The whole answer is one message with an id, which each write sends again."""

    format = "ai-sdk"

    def __init__(self, name: str) -> None:
        super().__init__(name)
        self._parts: list[Json] = []

    def first_form(self) -> Json:
        return self._snapshot()[0]

    def draft(self, text: str) -> list[Json]:
        self._say(text, "streaming")
        return self._snapshot(open=True)

    def text_part(self) -> int | None:
        is_streaming = bool(self._parts) and self._parts[-1].get("state") == "streaming"
        return len(self._parts) - 1 if is_streaming else None

    def answer(self, text: str) -> list[Json]:
        return self.calls(text, ())

    def calls(self, text: str, calls: Sequence[str]) -> list[Json]:
        self._say(text, "done")
        call = {"type": "tool-work", "state": "input-available", "input": {}}
        self._parts += [{**call, "toolCallId": id} for id in calls]
        return self._snapshot()

    def results(self, outputs: Mapping[str, str]) -> list[Json]:
        for part in self._parts:
            if part.get("toolCallId") in outputs:
                part.update(state="output-available", output=outputs[part["toolCallId"]])
        return self._snapshot(open=True)

    def _say(self, text: str, state: str) -> None:
        if self.text_part() is None:
            self._parts += [{"type": "step-start"}, {"type": "text"}]
        self._parts[-1].update(text=text, state=state)

    def _snapshot(self, **fields: bool) -> list[Json]:
        parts = deepcopy(self._parts) or [{"type": "step-start"}]
        return [{"id": self.name, "role": "assistant", "parts": parts, **fields}]


OUTPUTS = OpenAi, Anthropic, Responses, AiSdk
