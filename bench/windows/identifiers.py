"""`make bench NAME=agents ARGS=identifiers`: what the list of identifiers and compression gain.

Replays conversations in OpenAI's format through the state machine, with the token counts of a node.
A step is a message of the model with tool calls. It counts if a string among its arguments stands
in an earlier message other than the system prompt, and it is served if the window before it has all
those strings. That is no measure of correct answers. Exits with 1 if a goal is missed.

With a folder of coding runs as DATA (see `coding_runs.py`), a step is a shell command, and its
strings are the paths and the names of code in it.
"""

import argparse
import json
import re
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests"))

from coding_runs import read_runs
from context_node.base.config.settings import HttpLimits
from context_node.http.schema.parsing import read_message
from context_node.state.apply.machine import Machine
from context_node.state.shard.commands import (
    NEWEST_RULES,
    AppendMessages,
    Defaults,
    PolicySpec,
    PutConfig,
)
from context_windows.compaction.plan import Strategy
from context_windows.messages.compression import Compression
from context_windows.messages.parts import saved_tokens
from context_windows.preparation.costs import prepare_all
from context_windows.preparation.prepared_messages import PreparedMessage
from context_windows.tokens import DEFAULT_TOKENIZER, count_text
from context_windows.window.items import Item
from support.formats.datasets import read_conversations, tau_bench

Message = dict[str, Any]

GOALS = {2_000: 0.85, 4_000: 0.99}
CODING_GOALS = {8_000: 0.97}
"""For the policy `auto`, by budget."""

COMMAND = re.compile(r"```bash\n(.*?)```", re.DOTALL)
PATH_OR_NAME = re.compile(
    r"[\w./-]+/[\w./-]*\w|\b\w+\.py\b|\b\w*[a-zA-Z0-9]_[a-zA-Z0-9]\w*|\b\w*[a-z][A-Z]\w*", re.ASCII
)

POLICIES: tuple[tuple[str, dict[str, Any]], ...] = (
    ("last_n", {}),
    ("last_n", {"identifiers": True}),
    ("auto", {"identifiers": False}),
    ("auto", {}),
    ("auto", {"compress": "toon"}),
)

ARGUMENT_CHARS_MIN = 3
"""Shorter strings stand in any window by chance."""


class Score(NamedTuple):
    """Of one policy at one budget."""

    served: float
    """The share of the steps."""
    cached: float
    """The share of the tokens sent to the model with which the window before began too."""


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--data", type=Path, help="JSON Lines with `messages`, or coding runs")
    parser.add_argument("--budgets", type=int, nargs="+")
    parser.add_argument(
        "--conversations", type=int, help="only so many; by default all, or 100 runs"
    )
    arguments = parser.parse_args()
    if arguments.data and arguments.data.is_dir():
        histories, goals = read_runs(arguments.data, arguments.conversations or 100), CODING_GOALS
    else:
        found = read_conversations(arguments.data or tau_bench())[: arguments.conversations]
        histories, goals = [each["messages"] for each in found], GOALS
    arguments.budgets = arguments.budgets or tuple(goals)
    needs = [needed_values(history) for history in histories]
    if not any(needs):
        sys.exit("No tool call in these conversations has an argument from an earlier message.")
    methods: tuple[Compression | None, ...] = (None, "json", "toon")
    prepared = {method: [prepare(each, method) for each in histories] for method in methods}
    print(f"{len(histories)} conversations, {sum(map(len, needs))} steps that count\n")
    print(f"{'steps served (prompt cache)':32}", *[f"{each:>17,}" for each in arguments.budgets])
    scores = {}
    for strategy, config in POLICIES:
        name = f"{strategy} {json.dumps(config) if config else ''}".strip()
        for budget in arguments.budgets:
            spec = PolicySpec(strategy, msgspec.json.encode(config))
            scores[name, budget] = replay(prepared[config.get("compress")], needs, spec, budget)
        cells = [scores[name, budget] for budget in arguments.budgets]
        print(f"{name:32}", *[f"{each.served:9.1%} ({each.cached:5.1%})" for each in cells])
    print_savings(histories, prepared)
    missed = [at for at in arguments.budgets if scores["auto", at].served < goals.get(at, 0)]
    if missed:
        sys.exit(f"The policy agent misses its goal at {missed} tokens; the goals are {goals}.")


def needed_values(history: Sequence[Message]) -> dict[int, set[str]]:
    """By the position of each step that counts, its arguments from earlier messages."""
    needs, earlier = {}, ""
    for position, message in enumerate(history):
        calls = [call["function"]["arguments"] for call in message.get("tool_calls") or ()]
        commands = COMMAND.findall(message.get("content") or "") * (message["role"] == "assistant")
        used = [*strings(calls), *PATH_OR_NAME.findall(" ".join(commands))]
        values = {each for each in used if len(each) >= ARGUMENT_CHARS_MIN}
        if known := {value for value in values if has_word(earlier, value)}:
            needs[position] = known
        if message["role"] not in ("system", "developer"):
            earlier += "\n" + "\n".join(strings([message.get("content"), calls]))
    return needs


def strings(value: Any) -> Iterator[str]:
    """All strings in a value, also those in JSON that is a string."""
    if isinstance(value, str):
        try:
            inner = json.loads(value) if value.startswith(("{", "[")) else None
        except ValueError:
            inner = None
        yield from [value] if inner is None else strings(inner)
    elif isinstance(value, list | dict):
        for each in value.values() if isinstance(value, dict) else value:
            yield from strings(each)


def has_word(text: str, value: str) -> bool:
    """Whether the value stands in the text, and not only inside a longer word."""
    start = -1
    while (start := text.find(value, start + 1)) >= 0:
        end = start + len(value)
        if not re.search(r"\w", text[max(0, start - 1) : start] + text[end : end + 1], re.ASCII):
            return True
    return False


def prepare(history: Sequence[Message], method: Compression | None) -> Sequence[PreparedMessage]:
    bodies = [msgspec.Raw(msgspec.json.encode(each)) for each in history]
    read = [read_message(body, "openai", "", 0, HttpLimits()) for body in bodies]
    strategy = Strategy(is_auto=True, identifiers=True, compress=method)
    return prepare_all(read, DEFAULT_TOKENIZER, False, strategy=strategy)


def replay(
    histories: Sequence[Sequence[PreparedMessage]],
    needs: Sequence[dict[int, set[str]]],
    spec: PolicySpec,
    budget: int,
) -> Score:
    served = sent = cached = 0
    for history, needed in zip(histories, needs, strict=True):
        machine, rules = Machine(), NEWEST_RULES
        machine.apply(1, PutConfig("c", 0, rules, Defaults(), budget, policy=spec))
        before: list[Item] = []
        for position, message in enumerate(history):
            items = machine.contexts["c"].window.items[:]
            if message.role == "assistant":
                pairs = enumerate(zip(before, items, strict=False))
                same = next((at for at, (old, new) in pairs if old.body != new.body), len(before))
                sent += sum(item.tokens for item in items)
                cached += sum(item.tokens for item in items[:same])
                before = items
            if position in needed:
                parts = [json.loads(item.body)["parts"] for item in items]
                text = "\n".join(strings(parts))
                served += all(has_word(text, value) for value in needed[position])
            machine.apply(position + 2, AppendMessages("c", 0, rules, (message,)))
    return Score(served / sum(map(len, needs)), cached / sent)


def print_savings(
    histories: Sequence[Sequence[Message]],
    prepared: dict[Compression | None, list[Sequence[PreparedMessage]]],
) -> None:
    outputs = [
        each["content"] for history in histories for each in history if each["role"] == "tool"
    ]
    tokens = sum(count_text(DEFAULT_TOKENIZER, each) for each in outputs if isinstance(each, str))
    print(f"\n{len(outputs):,} tool results, {tokens:,} tokens ({DEFAULT_TOKENIZER})")
    for method, all_messages in prepared.items():
        if method is not None:
            saved = sum(saved_tokens(each.parts) for history in all_messages for each in history)
            print(f"compress: {method} saves {saved / max(1, tokens):.1%}")


if __name__ == "__main__":
    main()
