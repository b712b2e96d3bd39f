"""The trimming methods that a replay compares.

Before each model call, a method receives the history so far and returns the window to send. All
methods use our token counts, so they differ only in which messages they keep.
"""

from collections.abc import Callable, Sequence
from itertools import takewhile

from context_windows.compaction.history_replay import Replay
from context_windows.compaction.plan import Plan
from context_windows.messages.parts import CALL_AND_RESULT, RESULT
from context_windows.window.items import (
    PLACEHOLDER_TOKENS,
    SYSTEM_ROLES,
    Item,
    MessageItem,
    edited,
)

Method = Callable[[Sequence[Item]], Sequence[Item]]
IsTyped = Callable[[Item], bool]
"""A function that returns whether a message was typed by the user."""
Summarize = Callable[[Sequence[Item]], Item]
"""A function that simulates a model call to summarize messages, and returns the summary message."""

AS_IT_RAN = "the log as it ran"
NEWEST_HALF, CLEARING, SUMMARIES = "keep the newest half", "clear old results", "summaries"
RIVALS = NEWEST_HALF, CLEARING, SUMMARIES

RESULTS_KEPT, CLEARED_SHARE_MIN = 3, 1 / 6
"""The `clearing` method keeps this many of the newest tool results, and clears the others only if
that frees this share of the budget. The values follow the example in Anthropic's "Context editing"
guide: `keep` 3, and `clear_at_least` 5,000 tokens with a `trigger` of 30,000."""


def ours(plan: Plan) -> Method:
    """Return a trimming method that builds the same windows as `fit`."""
    replay = Replay(plan)

    def window(history: Sequence[Item]) -> Sequence[Item]:
        while replay.count < len(history):
            replay.append_next(history)
        return replay.window.items[:]

    return window


def newest_half(budget: int, is_typed: IsTyped) -> Method:
    """Return a trimming method that drops the older half of a full window. It keeps the system
    prompt, the user's last message, and the newest messages that fit in half of the remaining
    budget. Tool calls stay with their results."""

    def shrink(window: list[Item]) -> list[Item]:
        system = _system_prompt(window)
        room = budget - size(system)
        return [*system, *_newest_steps(window[len(system) :], room // 2, room, is_typed)]

    return _when_full(budget, shrink)


def clearing(budget: int) -> Method:
    """Return a trimming method that replaces all but the newest tool results of a full window with
    a placeholder, unless that frees too few tokens. No message is dropped, so the window may exceed
    the budget."""

    def shrink(window: list[Item]) -> list[Item]:
        results = [(at, part) for at, item in enumerate(window) for part in _results(item)]
        freed = {each: _freed(window[each[0]], each[1]) for each in results[:-RESULTS_KEPT]}
        if sum(freed.values()) >= CLEARED_SHARE_MIN * budget:
            for (at, part), tokens in freed.items():
                if tokens and type(item := window[at]) is MessageItem:
                    window[at] = edited(item, cleared=[part])
        return window

    return _when_full(budget, shrink)


def summaries(budget: int, is_typed: IsTyped, summarize: Summarize) -> Method:
    """Return a trimming method that summarizes a full window. It keeps the system prompt, the
    summary, the user's last message, and the newest messages that fit in a quarter of the remaining
    budget. Tool calls stay with their results."""

    def shrink(window: list[Item]) -> list[Item]:
        start = [*(system := _system_prompt(window)), summarize(window)]
        room = budget - size(start)
        return [*start, *_newest_steps(window[len(system) :], room // 4, room, is_typed)]

    return _when_full(budget, shrink)


def size(items: Sequence[Item]) -> int:
    """Return the total number of tokens in the messages."""
    return sum([item.tokens for item in items])


def _when_full(budget: int, shrink: Callable[[list[Item]], list[Item]]) -> Method:
    """Return a trimming method that appends new messages, and calls `shrink` only when the window
    exceeds the budget. Until then the window's prefix is stable, so the prompt cache can serve
    it."""
    window: list[Item] = []
    seen = 0

    def trimmed(history: Sequence[Item]) -> Sequence[Item]:
        nonlocal window, seen
        window = [*window, *(item for item in history[seen:] if not item.is_blank())]
        seen = len(history)
        if size(window) > budget:
            window = shrink(window)
        return window

    return trimmed


def _system_prompt(window: Sequence[Item]) -> list[Item]:
    return [*takewhile(lambda item: item.role in SYSTEM_ROLES, window)]


def _newest_steps(items: list[Item], target: int, room: int, is_typed: IsTyped) -> list[Item]:
    """Return the user's last message and the newest steps that fit in `target` tokens. A step is a
    message, or a whole answer with its tool results. The newest step is always kept, and the result
    is truncated if it exceeds `room` tokens."""
    asked, question = _last_question(items, is_typed)
    calls = {id for item in items for id in item.call_ids()}
    start, tokens, awaited = len(items), size(question), set[str]()
    for at, item in reversed([*enumerate(items)]):
        tokens += 0 if item in question else item.tokens
        if tokens > target and start < len(items):
            break
        awaited |= calls.intersection(item.parts[part].call_id for part in _results(item))
        awaited -= item.call_ids()
        is_inside_answer = at > 0 and item.role == items[at - 1].role == "assistant"
        # A window must not begin between a tool call and its result, or within an answer.
        if not awaited and not is_inside_answer:
            start = at
    return _cut([*(question if asked < start else ()), *items[start:]], room)


def _last_question(items: list[Item], is_typed: IsTyped) -> tuple[int, list[Item]]:
    """The index of the last message that the user typed, or `len(items)`, and a list with that
    message. The list is empty if the message has a tool call or result, so cannot be kept alone."""
    index = next((at for at in reversed(range(len(items))) if is_typed(items[at])), len(items))
    return index, [item for item in items[index : index + 1] if not item.has_links()]


def _cut(items: list[Item], room: int) -> list[Item]:
    """Repeatedly truncate the largest message part, until the messages fit in `room` tokens or
    nothing more can be truncated. Modifies `items` in place."""
    while size(items) > room:
        cuts = [
            (item.part_tokens(position), at, position, depth + 1, item)
            for at, item in enumerate(items)
            if type(item) is MessageItem
            for position, part in item.active_parts()
            if (depth := dict(item.cuts).get(position, 0)) < len(part.cut_tokens)
        ]
        if not cuts:
            break
        _, at, position, depth, item = max(cuts)
        items[at] = edited(item, cuts=[(position, depth)])
    return items


def _results(item: Item) -> list[int]:
    """Return the indexes of the message's parts that contain a tool result."""
    return [at for at, part in enumerate(item.parts) if part.kind in (RESULT, CALL_AND_RESULT)]


def _freed(item: Item, position: int) -> int:
    """Return the tokens saved by replacing the tool result in part `position` with a
    placeholder."""
    if type(item) is not MessageItem or position in item.cleared:
        return 0
    part = item.parts[position]
    return max(0, (part.tokens if part.kind == RESULT else part.output_tokens) - PLACEHOLDER_TOKENS)
