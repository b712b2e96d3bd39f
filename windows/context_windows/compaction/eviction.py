"""Evicts messages from a window, as the last step of a compaction.

Eviction removes units until the window meets its goal, and leaves something to work with. Earlier
turns leave whole, then summaries, then units of the last turn, oldest first. The turn with which
too little would be left is thinned instead: its middle leaves, and its question and its last answer
are shortened. The strategy `auto` thins every turn, and never shortens an old step.
"""

from collections import Counter, deque
from collections.abc import Sequence
from dataclasses import dataclass

from context_windows.compaction.shortening import Shortening, shorten
from context_windows.compaction.steps import is_step, step_order
from context_windows.window.items import SYSTEM_ROLES, Item, window_bytes
from context_windows.window.ranges import Range, merged
from context_windows.window.synthetic_items import SummaryItem
from context_windows.window.units import Analysis, Unit
from context_windows.window.window import Window

WHOLE_STEP_TRIGGER = 0.75
"""Up to this share of the trigger, a large step stays if too little would be left without it."""

SUMMARY_MESSAGES_MAX = 2
"""A summary may have the model's reply to it. A longer replacement leaves as turns do."""


@dataclass(frozen=True, slots=True)
class Goal:
    """The end of a compaction: at most `tokens` in the body, `count` counted messages, `items`
    items and `size` bytes."""

    tokens: int
    tokens_min: int
    """Half of the target. A compaction ends below it only if nothing else can stay."""
    tokens_max: int
    """What cannot be shortened stays up to here, if less than `tokens_min` would be left."""
    count: int | None
    items: int
    size: int
    keeps_summaries: bool = False
    """Whether summaries leave last, and only above `tokens_max`: a compactor can still summarize
    the messages that leave, but a summary would be lost."""
    has_whole_steps: bool = False
    """Whether the steps of every turn leave one by one, and none is shortened."""

    def is_met(self, window: Window, analysis: Analysis) -> bool:
        return window.tokens - window.prefix_tokens <= self.tokens and self.allows(
            analysis.counted, len(window.items), window.size_bytes
        )

    def allows(self, counted: int, total: int, size: int) -> bool:
        """Whether the limits besides tokens are met."""
        return (
            total <= self.items
            and size <= self.size
            and (self.count is None or counted <= self.count)
        )


def evict(window: Window, analysis: Analysis, goal: Goal) -> tuple[Range, ...]:
    """Bring the window to its goal, or to its floor. Returns the messages that left."""
    items = window.items
    body = start = window.tokens - window.prefix_tokens
    counted, size = analysis.counted, window.size_bytes
    gone: set[int] = set()
    cuts: Shortening | None = None
    groups = _eviction_order(items, analysis)
    if goal.has_whole_steps:
        groups = deque(step_order(items, analysis, groups))
    if goal.keeps_summaries:
        groups = deque(sorted(groups, key=lambda group: group[0].summary))
    while groups:
        is_tokens_alone = goal.allows(counted, len(items) - len(gone), size)
        if is_tokens_alone and body <= goal.tokens:
            break
        group = groups.popleft()
        if (
            goal.keeps_summaries
            and group[0].summary
            and is_tokens_alone
            and body <= goal.tokens_max
        ):
            break
        positions = [position for unit in group for position in unit.positions]
        rest = body - sum([unit.tokens for unit in group])
        is_too_little = is_tokens_alone and rest < goal.tokens_min
        if goal.has_whole_steps and is_step(items, group):
            if is_too_little and body <= WHOLE_STEP_TRIGGER * goal.tokens_max:
                break
        elif is_too_little or not groups:
            pieces = _thinning_order(items, group)
            if len(pieces) == 1 and is_tokens_alone:
                tried = shorten(items, positions, goal.tokens - rest)
                if rest + tried.tokens <= (goal.tokens_max if is_too_little else goal.tokens):
                    cuts = tried
                    break
                if is_too_little:
                    # The answer matters more than its question. Without the answer the question
                    # would look open, so it stays alone only if it is open.
                    answer = shorten(items, pieces[0][-1].positions, 0).tokens
                    if rest + answer <= goal.tokens_max:
                        pieces = [[unit] for unit in pieces[0]]
                    elif not items[pieces[0][-1].positions[-1]].is_answer():
                        pieces = [[unit] for unit in reversed(pieces[0])]
            if len(pieces) > 1:
                groups.extendleft(reversed(pieces))
                continue
        gone.update(positions)
        body = rest
        counted -= len(positions)
        size -= window_bytes([items[position] for position in positions])
    if cuts is not None and cuts.depths:
        new = cuts.applied(items)
        window.replace_items([item for position, item in enumerate(new) if position not in gone])
    elif gone:
        window.drop(gone, start - body)
    return tuple(merged((items[position].seq, items[position].to_seq) for position in gone))


def _eviction_order(items: Sequence[Item], analysis: Analysis) -> deque[list[Unit]]:
    """The units that may leave, in groups that leave together."""
    turns: dict[tuple[int, int], list[Unit]] = {}
    conversations = _conversations(items)
    questions = 0
    summaries: list[list[Unit]] = []
    last: list[list[Unit]] = []
    for unit in analysis.units:
        if unit.floor:
            continue
        first = items[unit.positions[0]]
        if type(first) is SummaryItem and first.origin[0] in conversations:
            questions += first.role == "user"
            turns.setdefault((first.origin[0], questions), []).append(unit)
        elif unit.summary:
            summaries.append([unit])
        elif unit.turn < analysis.last_turn:
            # Units are sorted by their first item, so turns are in order too.
            turns.setdefault((0, unit.turn), []).append(unit)
        else:
            last.append([unit])
    return deque([*turns.values(), *summaries, *last])


def _conversations(items: Sequence[Item]) -> set[int]:
    """The versions of the replacements that are turns, not a summary: such as a window that a
    client has edited and sent back. Positions tell it, also when the first turns have left."""
    replaced = [item for item in items if type(item) is SummaryItem]
    systems = Counter(item.origin[0] for item in replaced if item.role in SYSTEM_ROLES)
    origins = (item.origin for item in replaced)
    return {at for at, position in origins if position - systems[at] >= SUMMARY_MESSAGES_MAX}


def _thinning_order(items: Sequence[Item], turn: list[Unit]) -> list[list[Unit]]:
    """The units of a turn one by one, and at last its question with its last answer."""
    roles = {unit: items[unit.positions[0]].role for unit in turn}
    questions = [unit for unit in turn if roles[unit] == "user"]
    answers = [unit for unit in turn if roles[unit] != "user" and roles[unit] not in SYSTEM_ROLES]
    ends = questions[:1] + answers[-1:] or turn[-1:]
    return [*([unit] for unit in turn if unit not in ends), ends]
