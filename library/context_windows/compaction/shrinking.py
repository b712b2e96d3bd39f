"""Shrinks a window's messages to their target: truncates the floor if it is too large, applies the
strategy's edits, and evicts old messages."""

from collections.abc import Sequence

from context_windows.compaction.eviction import Goal, evict
from context_windows.compaction.floor_cuts import (
    RESERVE_DIVISOR,
    drop_steps_of_answers,
    floor_tokens,
    shorten_answers,
    shorten_floor,
    shorten_steps,
)
from context_windows.compaction.plan import (
    Outcome,
    Plan,
    is_due,
    share,
)
from context_windows.compaction.shortening import (
    without_oldest_files,
)
from context_windows.window.items import Item, MessageItem
from context_windows.window.ranges import Range, merged, without
from context_windows.window.units import (
    Analysis,
)
from context_windows.window.window import Window

STEP_TARGET = 0.9
"""The strategy `auto` removes the same number of tokens in each compaction of a chat. That number
is chosen so that a window which has just become full shrinks to this fraction of its configured
size after compaction."""

NEW_NOTES_SHARE, NEW_NOTES_TOKENS_MAX = 0.1, 250
"""The room that a compaction by `auto` sets aside for the notes on its new gaps: a fraction of the
tokens available for messages, up to a number of tokens."""

THINNED_TURNS_MAX = 8
"""In this many of the newest turns, `auto` evicts steps by their use rather than by their age. Each
turn that has lost steps needs a note."""


def new_notes_tokens(room: int) -> int:
    return min(share(room, NEW_NOTES_SHARE), NEW_NOTES_TOKENS_MAX)


def compact_messages(window: Window, plan: Plan, reason: str) -> Outcome:
    before = window.items
    analysis = plan.analyse(window)
    if plan.marks_gaps and drop_steps_of_answers(window, plan, analysis):
        analysis = _after_cuts(window, plan, analysis)
    if (cuts := shorten_answers(window, plan, analysis)) is not None:
        window.replace_items(cuts.applied(window.items))
        analysis = _after_cuts(window, plan, analysis)
    unshortened = window.items
    has_lost_steps = shorten_steps(window, plan, analysis)
    if window.items is not unshortened:
        analysis = _after_cuts(window, plan, analysis)
    cuts = None
    if not has_lost_steps or floor_tokens(analysis) > plan.room(window):
        cuts = shorten_floor(window, plan, analysis)
    if cuts is not None:
        window.replace_items(cuts.applied(window.items))
        analysis = _after_cuts(window, plan, analysis)
    skipped: tuple[Range, ...] = ()
    evicted: tuple[Range, ...] = ()
    if has_lost_steps or window.items is unshortened or is_due(window, plan):
        skipped, evicted = _shrink(window, plan, analysis, reason)
    changed = window.items != before
    missed = _unsummarized(before, window.items, skipped) if plan.strategy.compactor else ()
    return Outcome(changed, changed and plan.strategy.manual, reason, skipped, evicted, missed)


def _after_cuts(window: Window, plan: Plan, analysis: Analysis) -> Analysis:
    """Return the analysis of a window whose messages were truncated."""
    if not plan.marks_gaps:
        return plan.analyse(window)
    # A new analysis would keep further messages in the room that the cuts have just made.
    for unit in analysis.units:
        unit.tokens = sum([window.items[position].tokens for position in unit.positions])
    return analysis


def _shrink(
    window: Window, plan: Plan, analysis: Analysis, reason: str
) -> tuple[tuple[Range, ...], tuple[Range, ...]]:
    """Apply the strategy's edits and then evict, until the window is small enough. Returns the
    ranges of the messages that the edits removed, and the ranges of the evicted messages."""
    goal = _goal(window, plan, analysis, reason)
    before = window.items
    if window.size_bytes > goal.size:
        items = without_oldest_files(before, analysis, window.size_bytes - goal.size)
        if items is not None:
            window.replace_items(items)
            if not is_due(window, plan):
                return removed_messages(before, window.items), ()
            analysis = plan.analyse(window)
    for edit in plan.strategy.edits:
        items = edit(window.items, analysis, goal.tokens)
        if items is not None:
            window.replace_items(items)
            analysis = plan.analyse(window)
        if goal.is_met(window, analysis):
            break
    skipped = () if window.items is before else removed_messages(before, window.items)
    _spare_last_exchange(analysis, plan.room(window), goal.count or window.count)
    return skipped, evict(window, analysis, goal)


def _spare_last_exchange(analysis: Analysis, tokens_max: int, count_max: int) -> None:
    """Add the messages that stay whole to the floor, as far as they fit. This comes last, because
    `last_n` and `skip_parts` apply their edits and their limit on messages to them too."""
    tokens, evictable = floor_tokens(analysis), [at for at in analysis.units if not at.floor]
    count = analysis.counted - sum([len(unit.positions) for unit in evictable])
    for unit in [each for each in analysis.whole if not each.floor]:
        tokens, count = tokens + unit.tokens, count + len(unit.positions)
        unit.floor = tokens <= tokens_max and count <= count_max


def _goal(window: Window, plan: Plan, analysis: Analysis, reason: str) -> Goal:
    count = plan.strategy.limit
    if count is not None and analysis.counted > count:
        count = plan.shrunk(count)
    items = plan.items_max
    if window.count > items:
        items = plan.shrunk(items)
    size = plan.bytes_max
    if window.size_bytes > size:
        size = plan.shrunk(size)
    room, target = plan.room(window), plan.target(window)
    tokens_max = room if plan.strategy.manual else share(room, plan.trigger_ratio)
    floor = floor_tokens(analysis)
    is_auto = plan.strategy.is_auto
    wanted = _even_goal(window, plan) if is_auto and reason == "trigger" else target
    # In a chat under `auto`, the floor has the previous exchange already.
    reserve = 0 if len(analysis.whole) > 2 and not analysis.has_calls else target // RESERVE_DIVISOR
    tokens = max(wanted, min(tokens_max, floor + reserve))
    has_compactor = plan.strategy.compactor is not None
    return Goal(
        tokens,
        (min(target, tokens) + 1) // 2,
        tokens_max,
        count,
        items,
        size,
        has_compactor,
        is_auto,
        THINNED_TURNS_MAX if plan.marks_gaps else window.count + 1,
    )


def _even_goal(window: Window, plan: Plan) -> int:
    """Return the token count to shrink the window to, chosen so that each compaction of a chat
    removes the same number of tokens."""
    # The window then begins at the same message however long the last question is. That matters
    # because an app may shorten the question in its next call.
    target, items = plan.target(window), window.items
    if not (items and items[-1].is_plain):
        return target
    question = items[-1].tokens if items[-1].is_question() else 0
    room = plan.room(window)
    if plan.marks_gaps:
        # Until this compaction, messages could also fill what is now set aside for new notes.
        room += new_notes_tokens(room + plan.notes_tokens)
    full = share(room, plan.trigger_ratio) - plan.list_tokens
    removed = full - share(target, STEP_TARGET)
    return min(window.tokens - window.prefix_tokens - removed, target + min(question, target // 2))


def removed_messages(before: Sequence[Item], after: Sequence[Item]) -> tuple[Range, ...]:
    """Return the messages that are in `before` but not in `after`, each as a range of one
    message."""
    remaining = {item.seq for item in after if type(item) is MessageItem}
    return tuple(
        [
            (item.seq, item.seq)
            for item in before
            if type(item) is MessageItem and item.seq not in remaining
        ]
    )


def _unsummarized(
    before: Sequence[Item], after: Sequence[Item], skipped: Sequence[Range]
) -> tuple[Range, ...]:
    """Return the evicted messages that the summarizing model or webhook must still process, as
    ranges of sequence numbers. `skipped` lists messages that were filtered out on purpose and need
    no summary."""
    # Each skipped message would cost a run of the compactor, and reappear as a summary in the
    # middle of its turn.
    return tuple(without(merged(removed_messages(before, after)), merged(skipped)))
