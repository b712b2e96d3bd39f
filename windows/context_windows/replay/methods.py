"""The ways to trim a history that a replay compares.

A method is called before each answer of the model, with the history so far, and returns a window.
Each uses our token counts, so that they differ only in what they choose.
"""

from collections.abc import Callable, Sequence
from itertools import accumulate, takewhile
from typing import Any

import msgspec

from context_windows.compaction.plan import Plan
from context_windows.compaction.replay import Replay
from context_windows.messages.cuts import all_cuts
from context_windows.window.items import SYSTEM_ROLES, Item

Method = Callable[[Sequence[Item]], Sequence[Item]]
Counter = Callable[[list[dict[str, Any]]], int]
"""The tokens of a message with these parts."""

FULL, OLDEST, LANGCHAIN = "the full history", "drop the oldest", "LangChain's trim_messages"
CAREFUL, IN_STEPS = "careful", "careful, in large steps"


def baselines(budget: int, count: Counter) -> dict[str, Method]:
    """For one conversation, by name. LangChain's is there if `langchain-core` is installed."""
    found: dict[str, Method] = {OLDEST: lambda history: drop_oldest(history, budget)}
    if trimmer := langchain(budget):
        found[LANGCHAIN] = trimmer
    found[CAREFUL] = lambda history: careful(history, budget, count)
    return found | {IN_STEPS: in_large_steps(budget, count)}


def ours(plan: Plan) -> Method:
    """The windows of `fit`."""
    replay = Replay(plan)

    def window(history: Sequence[Item]) -> Sequence[Item]:
        while replay.count < len(history):
            replay.append_next(history)
        return replay.window.items[:]

    return window


def drop_oldest(history: Sequence[Item], budget: int) -> Sequence[Item]:
    """The newest messages that fit."""
    sizes = accumulate(item.tokens for item in reversed(history))
    return history[len(history) - sum(1 for _ in takewhile(budget.__ge__, sizes)) :]


def careful(history: Sequence[Item], budget: int, count: Counter) -> Sequence[Item]:
    """What a good engineer writes: keep the system prompt, drop whole turns, then the old calls of
    the last turn with their results, and then cut the last message."""
    system = [*takewhile(lambda item: item.role in SYSTEM_ROLES, history)]
    rest, room = history[len(system) :], budget - size(system)
    first = len(rest) - len(drop_oldest(rest, room))
    turns = [at for at, item in enumerate(rest) if item.is_question()] or [0]
    if (start := next((at for at in [0, *turns] if at >= first), None)) is not None:
        return [*system, *rest[start:]]
    question, steps = rest[turns[-1]], rest[turns[-1] + 1 :]
    first = len(steps) - len(drop_oldest(steps, room - question.tokens))
    starts = [at for at, item in enumerate(steps) if item.role == "assistant"] or [0]
    kept = [*system, question, *steps[next((at for at in starts if at >= first), starts[-1]) :]]
    return [*kept[:-1], _cut(kept[-1], budget - size(kept[:-1]), count)]


def in_large_steps(budget: int, count: Counter) -> Method:
    """`careful`, to half of the budget when that is full. It has to remember its window."""
    window: list[Item] = []
    seen = 0

    def trimmed(history: Sequence[Item]) -> Sequence[Item]:
        nonlocal window, seen
        window, seen = [*window, *history[seen:]], len(history)
        if size(window) > budget:
            system = size([*takewhile(lambda item: item.role in SYSTEM_ROLES, window)])
            window = [*careful(window, (budget + system) // 2, count)]
        return window

    return trimmed


def langchain(budget: int) -> Method | None:
    """`trim_messages`, with the options that its documentation recommends for a chat."""
    try:
        import langchain_core.messages as theirs  # type: ignore[import-not-found]
    except ImportError:
        return None
    messages: list[Any] = []

    def converted(item: Item, id: str) -> Any:
        if item.role in SYSTEM_ROLES:
            return theirs.SystemMessage("", id=id)
        if item.is_results_alone():
            return theirs.ToolMessage("", id=id, tool_call_id="")
        return (theirs.HumanMessage if item.is_question() else theirs.AIMessage)("", id=id)

    def trimmed(history: Sequence[Item]) -> Sequence[Item]:
        messages.extend(
            converted(history[at], str(at)) for at in range(len(messages), len(history))
        )
        kept = theirs.trim_messages(
            messages,
            max_tokens=budget,
            token_counter=lambda some: size([history[int(each.id)] for each in some]),
            strategy="last",
            start_on="human",
            include_system=True,
        )
        return [history[int(each.id)] for each in kept]

    return trimmed


def size(items: Sequence[Item]) -> int:
    """In tokens."""
    return sum([item.tokens for item in items])


def _cut(item: Item, room: int, count: Counter) -> Item:
    """The message with so little of its last part that it fits, or else with the least."""
    message = msgspec.json.decode(item.body)
    for part in all_cuts(message["parts"][-1]):
        if item.tokens <= room:
            break
        parts = [*message["parts"][:-1], part]
        body = msgspec.json.encode({**message, "parts": parts})
        item = msgspec.structs.replace(item, body=body, tokens=count(parts))
    return item
