"""Lets a framework's running calls return after a stop. This module does no I/O.

To cancel the framework at once could cut a tool off between a debit and its credit.
"""

from collections.abc import Callable, Iterable
from typing import Any

from contextstore.core.items import is_by_model, is_candidate, is_message, items_in, ui_chunks_in
from contextstore.core.messages import JsonObject, encode, extract_messages
from contextstore.core.ui_parts import UiParts, awaits_approval, is_waiting

RETURN_S = 30.0
"""How long they may take."""

_NEXT_STEP = "start-step", "tool-input-start", "tool-input-available"


class RunningCalls:
    """Takes the items of a stopped `ask`, and keeps only the results of these calls."""

    def __init__(self, ids: Iterable[str], ui: UiParts | None, clock: Callable[[], float]) -> None:
        self.results: list[JsonObject] = []
        """Whole messages. The result of a UI chunk goes into its tool part."""
        self._ids, self._ui, self._clock = set(ids), ui, clock
        self._until_s = clock() + RETURN_S

    @property
    def are_over(self) -> bool:
        """Whether it is time to cancel the framework."""
        return not self._ids or self._clock() > self._until_s

    def add(self, item: Any) -> None:
        if (chunks := ui_chunks_in(item)) is not None:
            for chunk in chunks:
                self._add_chunk(chunk)
        elif is_candidate(item):
            for each in items_in(item):
                self.add(each)
        elif item and is_message(item):
            for message in extract_messages([item]):
                self._add_message(message)

    def _add_chunk(self, chunk: JsonObject) -> None:
        is_own = chunk.get("toolCallId") in self._ids
        if is_own and self._ui is not None and chunk["type"].startswith("tool-output-"):
            self._ui.add_tool_chunk(chunk)
            self._ids &= {*running_ids(self._ui.parts)}
        elif is_own and chunk["type"] == "tool-approval-request":
            self._ids.remove(chunk["toolCallId"])
        elif not is_own and chunk["type"] in _NEXT_STEP:
            self._ids.clear()

    def _add_message(self, message: JsonObject) -> None:
        if is_by_model(message) or message.get("type") in ("function_call", "reasoning"):
            self._ids.clear()  # What the model says after a stop must not run.
            return
        self.results.append(message)
        # Each format has its own field for a call's id, and Gemini's may have none.
        text = encode(message)
        self._ids -= {id for id in self._ids if encode(id) in text} or self._ids


def running_ids(parts: Iterable[JsonObject]) -> list[str]:
    """Return the tool parts of a UI message that their framework may be running."""
    return [
        part["toolCallId"]
        for part in parts
        if is_waiting(part)
        and not (awaits_approval(part) or part.get("providerExecuted"))
        and part["state"] != "input-streaming"
    ]
