"""Chooses how to truncate the floor: the messages that are never evicted (W2, W3)."""

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from context_windows.compaction.plan import (
    Plan,
    is_due,
    share,
)
from context_windows.compaction.shortening import (
    Shortening,
    find_steps,
    shorten,
)
from context_windows.compaction.user_requests import typed_texts
from context_windows.window.units import (
    Analysis,
    Unit,
)
from context_windows.window.window import Window

RESERVE_DIVISOR = 4
"""A compaction tries to leave 1/`RESERVE_DIVISOR` of the size that it aims for to earlier messages.
Otherwise one large message that must stay, such as the newest, would push out all others."""

KEPT_ANSWERS_SHARE = 0.1
"""The token allowance for the model's answers that stay in the window with earlier user requests,
as a fraction of the tokens available for messages. The answers are never truncated to less than
this allowance plus their shortest possible size."""


def drop_steps_of_answers(window: Window, plan: Plan, analysis: Analysis) -> bool:
    """Drop the old steps of kept messages that contain several, as eviction would if the steps were
    messages of their own. Returns whether any were dropped."""
    before, excess = window.items, floor_tokens(analysis) - plan.target(window)
    for unit in sorted(analysis.kept, key=lambda unit: unit.positions[0]):
        if steps := find_steps(window.items, unit.positions, analysis.whole_calls):
            tokens = window.items[steps.position].tokens
            cuts = steps.drop_oldest(window.items, tokens - excess if unit in analysis.whole else 0)
            excess -= tokens - cuts.tokens
            window.replace_items(cuts.applied(window.items))
    return window.items != before


def shorten_answers(window: Window, plan: Plan, analysis: Analysis) -> Shortening | None:
    """Choose how to truncate the model's answers that stay in the window with earlier user
    requests. Returns None if they need no truncation."""
    # They are truncated only as far as the target requires, and keep at least `KEPT_ANSWERS_SHARE`.
    items, whole_calls = window.items, analysis.whole_calls
    answers = [unit for unit in analysis.kept if items[unit.positions[0]].role != "user"]
    answers = [unit for unit in answers if unit not in analysis.whole]
    positions = [position for unit in answers for position in unit.positions]
    others = window.tokens - window.prefix_tokens - sum([unit.tokens for unit in answers])
    tokens_max = shorten(items, positions, 0, whole_calls).tokens + share(
        plan.room(window), KEPT_ANSWERS_SHARE
    )
    cuts = shorten(items, positions, max(tokens_max, plan.target(window) - others), whole_calls)
    return cuts if cuts.depths else None


def shorten_steps(window: Window, plan: Plan, analysis: Analysis) -> bool:
    """Shrink a newest message that contains several agent steps, if the window is over budget.
    Returns whether steps were dropped; the messages before them should then be evicted too.

    The steps are treated like separate messages. The last step is truncated only if it exceeds the
    target by itself. If the window is still too large, the oldest steps are dropped whole.
    """
    unit = analysis.unit_of[len(window.items) - 1] if window.items else None
    # Under `auto`, earlier answers have lost their steps by now, which may have freed too little.
    is_enough = _fits_with_quotes(window, plan) and not plan.marks_gaps
    if is_enough or unit is None or unit.in_prefix or not unit.floor:
        return False
    steps = find_steps(window.items, unit.positions, analysis.whole_calls)
    if steps is None:
        return False
    target = plan.target(window)
    others = floor_tokens(analysis) - window.items[steps.position].tokens
    allowed = max(target - others, target // 2)
    fits = others + steps.other_tokens(window.items) <= plan.room(window)
    is_spared = unit in analysis.whole or (plan.marks_gaps and fits)
    if (
        not is_spared
        and (cuts := steps.cut_last(window.items, allowed, analysis.whole_calls)).depths
    ):
        window.replace_items(cuts.applied(window.items))
        if _fits_with_quotes(window, plan) and not is_due(window, plan):
            return False
    with_reserve = steps.other_tokens(window.items) + target // RESERVE_DIVISOR
    tokens_max = min(max(allowed, with_reserve), plan.room(window) - others)
    if (cuts := steps.drop_oldest(window.items, tokens_max)).depths:
        window.replace_items(cuts.applied(window.items))
    return bool(cuts.depths)


def _fits_with_quotes(window: Window, plan: Plan) -> bool:
    """Whether a window that is being compacted is within its budget, together with the list that
    quotes evicted user messages. Quotes that find no room are lost for good."""
    return window.tokens + (plan.list_tokens if plan.strategy.is_auto else 0) <= plan.budget


def floor_tokens(analysis: Analysis) -> int:
    """Return the tokens of the messages that are never evicted, except system and pinned ones."""
    return _tokens_of(unit for unit in analysis.units if unit.floor and not unit.in_prefix)


def shorten_floor(window: Window, plan: Plan, analysis: Analysis) -> Shortening | None:
    """Choose how to truncate the messages that cannot be evicted, such as the newest message, in a
    window that is over budget. Returns None if they are small enough, or if no truncation makes
    them fit."""
    # The newest message and the tool calls that wait for results are truncated first, if they
    # exceed the target. The last user message, and then the protected first messages, are truncated
    # too only if the floor does not fit otherwise, or if they would leave the others less than half
    # of the target. `_floor_attempts` lists the cases.
    if _fits_with_quotes(window, plan):
        return None
    room, target = plan.room(window), plan.target(window)
    floor = [unit for unit in analysis.units if unit.floor and not unit.in_prefix]
    if (plan.marks_gaps or analysis.whole) and (
        kept := _shorten_around_whole(window, plan, analysis, floor)
    ):
        return kept if kept.depths else None
    for spared, may_fill_room in _floor_attempts(window, plan, analysis, floor):
        spared_tokens = _tokens_of(unit for unit in floor if unit in spared)
        if spared_tokens > room - target // 2:
            continue  # The truncated messages would get less than half of the target.
        positions = [each for unit in floor if unit not in spared for each in unit.positions]
        if may_fill_room:
            tokens_max = room - spared_tokens
        else:
            tokens_max = max(target - spared_tokens, target // 2)
        cuts = shorten(window.items, positions, tokens_max, analysis.whole_calls)
        if cuts.depths and spared_tokens + cuts.tokens <= room + plan.notes_tokens:
            return cuts
    return None


def _shorten_around_whole(
    window: Window, plan: Plan, analysis: Analysis, floor: Sequence[Unit]
) -> Shortening | None:
    """Choose truncations of the floor that spare the messages which `auto` keeps whole. Those may
    take the room of the quotes, which are hidden meanwhile. Returns None if that is not enough."""
    room, target, tokens = plan.room(window), plan.target(window), _tokens_of(floor)
    if tokens <= room:
        return Shortening({}, tokens)
    if _last_user_unless_output(window, plan, analysis) not in (None, *analysis.whole):
        return None

    def cut(units: list[Unit], tokens_max: int, tokens_min: int) -> Shortening:
        spared, positions = (
            tokens - _tokens_of(units),
            [at for unit in units for at in unit.positions],
        )
        cuts = shorten(
            window.items, positions, max(tokens_max - spared, tokens_min), analysis.whole_calls
        )
        return cuts._replace(tokens=spared + cuts.tokens)

    tokens_max = room + plan.notes_tokens - analysis.notes_tokens_min
    others = [unit for unit in floor if unit not in analysis.whole]
    cuts = cut([unit for unit in others if unit not in analysis.first], target, target // 2)
    if cuts.tokens > tokens_max:
        cuts = cut(others, tokens_max, 0)
    return cuts if cuts.tokens <= room + plan.notes_tokens else None


class _Attempt(NamedTuple):
    """One way to truncate the floor (the messages that are never evicted)."""

    spared: set[Unit]
    """The groups of messages that this attempt leaves untruncated."""
    may_fill_room: bool
    """Whether the messages are truncated only enough to fit the budget. Otherwise they are
    truncated further, to the size that a compaction normally aims for."""


def _floor_attempts(
    window: Window, plan: Plan, analysis: Analysis, floor: Sequence[Unit]
) -> list[_Attempt]:
    """Return the possible ways to truncate `floor`, the messages that cannot be evicted, in a
    window that is over budget. The preferred way comes first."""
    room, target, tokens = plan.room(window), plan.target(window), _tokens_of(floor)
    first, last_user = set(analysis.first), _last_user_unless_output(window, plan, analysis)
    # After a task in the first messages, a user message may be the output of a command. Only
    # some strategies know that it is a question.
    question = last_user if plan.strategy.is_auto or plan.strategy.keeps_question else None
    may_be_output = bool(first) and question is None
    # A new question loses only what the budget requires, unless that is most of it anyway.
    is_just_asked = last_user in analysis.newest and not may_be_output and tokens <= 2 * room

    def sparing(units: set[Unit]) -> _Attempt:
        return _Attempt(units, may_fill_room=is_just_asked and last_user not in units)

    sparing_both = sparing(first if last_user is None else {*first, last_user})
    if tokens > room:
        if question is None:
            return [sparing_both, sparing(first), sparing(set())]
        # The first messages give up the tokens that the question needs.
        sparing_question = _Attempt({question}, may_fill_room=True)
        return [sparing_both, sparing_question, sparing(first), sparing(set())]
    if tokens > room - target // RESERVE_DIVISOR:
        # The floor fits, but everything else would be evicted.
        return [sparing_both, sparing(first)] if may_be_output else [sparing_both]
    if _tokens_of(unit for unit in floor if unit not in first) > target:
        return [sparing_both]
    return []


def _last_user_unless_output(window: Window, plan: Plan, analysis: Analysis) -> Unit | None:
    """Return the group of items that contains the last user message. Returns None if there is no
    such message, or if the strategy `auto` finds that it is a command's output rather than text
    from the user."""
    last_user = analysis.last_user
    if last_user is None or not plan.strategy.is_auto:
        return last_user
    item = window.items[last_user.positions[0]]
    is_typed = any(typed_texts([item]))
    return last_user if is_typed else None


def _tokens_of(units: Iterable[Unit]) -> int:
    return sum([unit.tokens for unit in units])
