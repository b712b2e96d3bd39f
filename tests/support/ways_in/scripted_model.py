"""Plays the model's part of a coding run, and checks what each request has."""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

from formats.provider import Answer, Meter, Request
from formats.provider.billing import input_cost, read_blocks
from formats.provider.server import Validator
from support.ways_in.coding_run import RULE, CodingRun, call_key

TASK = "the task"
SUMMARY = "The user has asked for changes to the code, and some of them are made. " * 20


@dataclass(slots=True)
class Measured:
    """What the provider has seen of a run."""

    lacking: Counter[str]
    """The number of requests without the task, without the rule, and so on."""
    refusals: list[str]
    """The first reason for each request that the real provider would refuse."""
    format: str = ""
    model: str = ""
    calls: int = 0
    largest_tokens: int = 0
    input_tokens: int = 0
    cache_read_tokens: int = 0
    bill: float = 0.0
    """The price of all input, in uncached tokens."""


class ScriptedModel:
    """Gives the run's answers in their order, whatever the requests have."""

    def __init__(self, run: CodingRun, validate: Validator) -> None:
        self.measured = Measured(Counter(), [])
        self._run, self._validate, self._meter = run, validate, Meter()

    def validate(self, format: str, window: dict[str, Any], model: str) -> list[str]:
        """Note an invalid request, but accept it, so that the whole run is measured."""
        self.measured.refusals += self._validate(format, window, model)[:1]
        return []

    def answer(self, request: Request) -> Answer:
        """A request without tools asks for a summary. It is billed, but is no step of the run."""
        answer = self._next_step(request) if request.tools else Answer(text=SUMMARY)
        usage, measured = self._meter.charge(request, answer), self.measured
        measured.format, measured.model = request.format, request.model
        measured.largest_tokens = max(measured.largest_tokens, usage.input)
        measured.input_tokens += usage.input
        measured.cache_read_tokens += usage.cache_read
        measured.bill += input_cost(usage)
        return replace(answer, usage=usage)

    def _next_step(self, request: Request) -> Answer:
        position, steps = self.measured.calls, self._run.steps
        self.measured.calls += 1
        if position >= len(steps):
            return Answer(text="There is nothing left to do.")
        texts = [block.text for block in read_blocks(request)]
        for name, needed in self._needed(position).items():
            if not all(any(each in text for text in texts) for each in needed):
                self.measured.lacking[name] += 1
        return steps[position].answer

    def _needed(self, position: int) -> dict[str, Sequence[str]]:
        """The texts that a request must have. A recipe that drops any of them would look cheap."""
        run = self._run
        calls = run.steps[position - 1].answer.calls if position else ()
        return {
            TASK: [run.steps[position].task],
            "the rule": [RULE],
            "the instructions": run.instructions.splitlines()[-1:],
            "the newest results": [run.results[call_key(c)].partition("\n")[0] for c in calls],
        }
