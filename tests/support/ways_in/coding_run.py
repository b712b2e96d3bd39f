"""The script of a coding run: what the user asks, what the model says, and what its tools return.

The script depends only on its `Size`, so all recipes get the same conversation.
"""

import random
from collections.abc import Mapping, Sequence
from functools import cache
from typing import Any, NamedTuple

from formats.provider import Answer, Call

RULE = "Never change a file under vendor."
"""The user says this once, in the first message."""

TASKS = (
    "Find out why the checkout rounds its totals down, and fix it.",
    "Add a discount code to the cart, and cover it with tests.",
    "Move the invoices to the new storage layer, one module at a time.",
    "The nightly export has become slow. Profile it and make it faster.",
    "Update the changelog and the manual for all that you did today.",
)

TOOLS = {
    "read_file": ("path",),
    "edit_file": ("path", "old", "new"),
    "run_command": ("command",),
    "search": ("pattern",),
    "write_file": ("path", "text"),
    "list_folder": ("path",),
    "show_diff": ("path",),
    "fetch_page": ("url",),
}
"""The parameters of each tool. All are strings."""

INSTRUCTIONS_SHARE, TOOLS_SHARE = 0.08, 0.07
"""Of the budget. A recipe that does not count them sends requests that are too large."""

# Each word is one token for GPT, Gemini and older Claude models, and on average 1.48 for newer
# ones. The provider's count relies on that, so measure it again if you change the words.
_WORDS = """
    account amount argument assert balance buffer cache callback client commit connection currency
    customer delete error event export field filter function handler import index invoice module
    order parameter payment price query record request result return schema storage table timeout
    total value and for from if in is not of the to
""".split()  # noqa: SIM905 (a list would take a line for each word)
_LINE_WORDS = 11


class Size(NamedTuple):
    budget: int
    calls: tuple[int, ...]
    """The calls of the model for each task. None has 20, the limit of some frameworks."""
    result_share: float
    """The average size of a tool result, as a share of the budget."""


FULL = Size(32_000, (10, 19, 12, 18, 11), 0.05)
SHORT = Size(8_000, (4, 12, 6), 0.08)


class Step(NamedTuple):
    """One call of the model."""

    task: str
    answer: Answer


class CodingRun(NamedTuple):
    instructions: str
    tools: Sequence[Mapping[str, Any]]
    """Each has a `name`, a `description`, and a JSON schema in `parameters`."""
    questions: Sequence[str]
    steps: Sequence[Step]
    results: Mapping[str, str]
    """By `call_key`. The first line of each result is unique."""


def call_key(call: Call) -> str:
    """The tool and its first argument. No two calls of a run have the same key."""
    return f"{call.name} {next(iter(call.input.values()))}"


@cache
def coding_run(size: Size) -> CodingRun:
    """The second task outgrows the window by itself, and has one step with 12 parallel calls. The
    last task but one has a result of ten times the budget."""
    writer = _Writer()
    steps: list[Step] = []
    results: dict[str, str] = {}
    for number, (task, call_count) in enumerate(zip(TASKS, size.calls, strict=False)):
        for position in range(call_count - 1):
            calls = writer.calls(len(steps), is_wide=(number, position) == (1, 2))
            is_huge = (number, position) == (len(size.calls) - 2, call_count - 4)
            average = size.budget * size.result_share / max(1, len(calls) / 2)
            for call in calls:
                tokens = 12 if call.name == "edit_file" else writer.around(average)
                is_log = is_huge and call is calls[-1]
                body = writer.log(10 * size.budget) if is_log else writer.text(tokens)
                results[call_key(call)] = f"Output {len(results)} of {call.name}\n{body}"
            text = writer.text(12) if position % 3 == 0 else ""
            steps.append(Step(task, Answer(writer.text(36), text, calls)))
        steps.append(Step(task, Answer(writer.text(36), f"That is done.\n{writer.text(48)}")))

    instructions = f"You are a coding agent.\n{writer.text(size.budget * INSTRUCTIONS_SHARE)}"
    tools = [_tool(name, writer.line(size.budget * TOOLS_SHARE / len(TOOLS))) for name in TOOLS]
    questions = [f"{TASKS[0]} {RULE}", *TASKS[1 : len(size.calls)]]
    return CodingRun(instructions, tools, questions, steps, results)


def _tool(name: str, description: str) -> dict[str, Any]:
    properties = {parameter: {"type": "string"} for parameter in TOOLS[name]}
    schema = {"type": "object", "properties": properties, "required": [*properties]}
    return {"name": name, "description": description, "parameters": schema}


class _Writer:
    """Makes up texts and calls. It uses only `random()`, which is the same in every Python."""

    def __init__(self) -> None:
        self._random = random.Random(1).random

    def around(self, average: float) -> int:
        return round(average * (0.4 + 1.2 * self._random()))

    def line(self, tokens: float) -> str:
        return " ".join(_WORDS[int(self._random() * len(_WORDS))] for _ in range(round(tokens)))

    def text(self, tokens: float) -> str:
        return "\n".join(self.line(_LINE_WORDS) for _ in range(round(tokens / (_LINE_WORDS + 1))))

    def log(self, tokens: int) -> str:
        """Lines of 12 tokens. They are mostly numbers, so that a result of 320,000 tokens is below
        1 MiB, the largest message that a store takes by default."""
        return "\n".join(
            f"09:{line // 6000:02}:{line // 100 % 60:02}.{line % 100:02}0 {self.line(1)}"
            f" {self.around(4000)}"
            for line in range(tokens // 12 + 1)
        )

    def calls(self, step: int, *, is_wide: bool) -> list[Call]:
        """An agent searches, reads two files at once, edits one of them, and runs the tests."""
        if is_wide or step % 4 == 1:
            paths = [f"src/part{step}/file{each}.py" for each in range(12 if is_wide else 2)]
            return [Call("read_file", {"path": path}) for path in paths]
        if step % 4 == 0:
            return [Call("search", {"pattern": f"{self.line(2)} {step}"})]
        test = Call("run_command", {"command": f"pytest tests/part{step}"})
        if step % 4 == 3:
            return [test]
        edit = {"path": f"src/part{step - 1}/file0.py", "old": self.line(12), "new": self.line(18)}
        return [Call("edit_file", edit), test]
