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
    eviction = _Eviction(window, analysis, goal)
    eviction.choose()
    evicted, cuts = eviction.evicted, eviction.cuts
    if cuts is not None and cuts.depths:
        new = cuts.applied(items)
        window.replace_items([item for position, item in enumerate(new) if position not in evicted])
    elif evicted:
        window.drop(evicted, window.tokens - window.prefix_tokens - eviction.body_tokens)
    return tuple(merged((items[position].seq, items[position].to_seq) for position in evicted))


class _Eviction:
    """Chooses the items to evict and the parts to truncate, without changing the window."""

    def __init__(self, window: Window, analysis: Analysis, goal: Goal) -> None:
        self.evicted: set[int] = set()
        """The positions of the items that are chosen for eviction."""
        self.cuts: Shortening | None = None
        """The truncation that lets the last examined group stay. Setting it ends the search."""
        self.body_tokens = window.tokens - window.prefix_tokens
        """The tokens that remain without the evicted items, not counting the pinned prefix."""
        self._items, self._goal = window.items, goal
        self._counted, self._size_bytes = analysis.counted, window.size_bytes
        self._groups = _eviction_order(self._items, analysis)
        if goal.has_whole_steps:
            self._groups = deque(step_order(self._items, analysis, self._groups))
        if goal.keeps_summaries:
            self._groups = deque(sorted(self._groups, key=lambda group: group[0].summary))

    def choose(self) -> None:
        """Evict one group of units after another, until the goal is met or no group remains."""
        items, goal = self._items, self._goal
        while self._groups and self.cuts is None:
            group = self._groups.popleft()
            meets_other_limits = goal.allows(
                self._counted, len(items) - len(self.evicted), self._size_bytes
            )
            if meets_other_limits and self._meets_token_goal(group):
                return
            rest_tokens = self.body_tokens - sum([unit.tokens for unit in group])
            leaves_too_little = meets_other_limits and rest_tokens < goal.tokens_min
            if goal.has_whole_steps and is_step(items, group):
                # A step is never truncated, so it either stays above the goal or is evicted.
                if leaves_too_little and self.body_tokens <= WHOLE_STEP_TRIGGER * goal.tokens_max:
                    return
                self._evict(group, rest_tokens)
            elif leaves_too_little or not self._groups:
                self._thin(group, rest_tokens, meets_other_limits)
            else:
                self._evict(group, rest_tokens)

    def _meets_token_goal(self, next_group: list[Unit]) -> bool:
        """Whether few enough tokens remain for `next_group` and all later groups to stay."""
        goal = self._goal
        if self.body_tokens <= goal.tokens:
            return True
        is_kept_summary = goal.keeps_summaries and next_group[0].summary
        return is_kept_summary and self.body_tokens <= goal.tokens_max

    def _thin(self, group: list[Unit], rest_tokens: int, meets_other_limits: bool) -> None:
        """Try to keep some of a group, by splitting it into smaller groups or by truncating it.
        Evict the group if neither works. `rest_tokens` is what would remain without the group."""
        goal = self._goal
        subgroups = _thinning_order(self._items, group)
        # Truncation only saves tokens, so it cannot help with the other limits.
        if len(subgroups) == 1 and meets_other_limits:
            leaves_too_little = rest_tokens < goal.tokens_min
            positions = [position for unit in group for position in unit.positions]
            cuts = shorten(self._items, positions, goal.tokens - rest_tokens)
            if rest_tokens + cuts.tokens <= (goal.tokens_max if leaves_too_little else goal.tokens):
                self.cuts = cuts
                return
            if leaves_too_little:
                subgroups = self._split_question_and_answer(subgroups[0], rest_tokens)
        if len(subgroups) > 1:
            self._groups.extendleft(reversed(subgroups))
        else:
            self._evict(group, rest_tokens)

    def _split_question_and_answer(self, pair: list[Unit], rest_tokens: int) -> list[list[Unit]]:
        """Return the eviction order for a question and its answer that do not fit together."""
        items, answer = self._items, pair[-1]
        if rest_tokens + shorten(items, answer.positions, 0).tokens <= self._goal.tokens_max:
            # The answer matters more than its question, so the question is evicted first.
            return [[unit] for unit in pair]
        if not items[answer.positions[-1]].is_answer():
            # The model never finished answering, so the question may stay alone.
            return [[unit] for unit in reversed(pair)]
        # Without its answer, the question would look unanswered.
        return [pair]

    def _evict(self, group: list[Unit], rest_tokens: int) -> None:
        positions = [position for unit in group for position in unit.positions]
        self.evicted.update(positions)
        self.body_tokens = rest_tokens
        self._counted -= len(positions)
        self._size_bytes -= window_bytes([self._items[position] for position in positions])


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
            if first.role == "user":
                questions += 1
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
