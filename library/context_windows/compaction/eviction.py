"""Evicts messages from a window, as the last step of a compaction.

Eviction removes units (messages that stay together) until the window meets its goal. It removes
whole earlier turns first, then summaries, and then the units of the last turn, oldest first.

If removing a turn would leave the model too little to work with, that turn is thinned instead: its
middle is evicted, and its question and last answer are truncated. The strategy `auto` thins every
turn, and never truncates an old step (a tool call with its output).
"""

from collections import Counter, deque
from collections.abc import Sequence
from dataclasses import dataclass

from context_windows.compaction.shortening import Shortening, find_steps, shorten
from context_windows.compaction.steps import is_step, step_order
from context_windows.window.items import SYSTEM_ROLES, Item, window_bytes
from context_windows.window.ranges import Range, merged
from context_windows.window.synthetic_items import SummaryItem
from context_windows.window.units import Analysis, Unit
from context_windows.window.window import Window

WHOLE_STEP_TRIGGER = 0.75
"""A limit for keeping one large tool call and its output, when evicting them would leave the window
nearly empty. They stay if the messages take at most this fraction of the tokens at which compaction
starts."""

SUMMARY_MESSAGES_MAX = 2
"""Maximum number of non-system messages that a summary consists of: its text and the model's reply.
If old messages are replaced by more messages than this, the replacement is treated as an ordinary
conversation and evicted turn by turn."""


@dataclass(frozen=True, slots=True)
class Goal:
    """The limits to which a compaction shrinks a window. The token limits do not include system and
    pinned messages."""

    tokens: int
    """The number of tokens to shrink to."""
    tokens_min: int
    """The fewest tokens that should remain after the compaction, about half of the size that it
    aims for. Fewer remain only if nothing else can be kept."""
    tokens_max: int
    """The most tokens that may remain after the compaction. It normally shrinks the window further,
    to `tokens`, but may stop at this limit rather than leave the window nearly empty."""
    count: int | None
    """Maximum number of messages that may remain, or None for no limit. Messages that are never
    evicted, such as system and pinned messages, are not counted."""
    items: int
    """Maximum number of items of all kinds."""
    size: int
    """Maximum size of the window in bytes."""
    keeps_summaries: bool = False
    """Whether summaries are evicted only as a last resort, when the window would otherwise exceed
    `tokens_max`.

    This is set if a model or a webhook writes summaries. It can still summarize evicted messages
    later, but an evicted summary would be lost.
    """
    has_whole_steps: bool = False
    """Whether old tool calls are evicted one at a time with their outputs, and never truncated.
    Otherwise whole turns are evicted at once."""
    thinned_turns: int = 1
    """With `has_whole_steps`: the number of newest turns whose steps may leave out of order."""

    def is_met(self, window: Window, analysis: Analysis) -> bool:
        """Whether the window is within all limits of this goal."""
        return window.tokens - window.prefix_tokens <= self.tokens and self.allows(
            analysis.counted, len(window.items), window.size_bytes
        )

    def allows(self, counted: int, total: int, size: int) -> bool:
        """Whether a window of this size meets the goal's limits on messages, items and bytes.
        Tokens are not checked.

        `counted` is the number of messages that are subject to the message limit, `total` the
        number of all items, and `size` the bytes.
        """
        return (
            total <= self.items
            and size <= self.size
            and (self.count is None or counted <= self.count)
        )


def evict(window: Window, analysis: Analysis, goal: Goal) -> tuple[Range, ...]:
    """Remove old messages until the window meets its goal, or until nothing more may be removed.
    The oldest remaining turn may be truncated. Returns the evicted messages as ranges of sequence
    numbers."""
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
        """The truncations that let the oldest remaining messages fit instead of being evicted, or
        None. Once they are chosen, nothing more is evicted."""
        self.body_tokens = window.tokens - window.prefix_tokens
        """The tokens that remain without the evicted items, not counting system and pinned
        messages."""
        self._items, self._goal = window.items, goal
        self._counted, self._size_bytes = analysis.counted, window.size_bytes
        self._groups = _eviction_order(self._items, analysis)
        if goal.has_whole_steps:
            self._groups = deque(
                step_order(self._items, analysis, self._groups, goal.thinned_turns)
            )
        if goal.keeps_summaries:
            self._groups = deque(sorted(self._groups, key=lambda group: group[0].summary))

    def choose(self) -> None:
        """Choose messages for eviction, one group after another, until the window would be small
        enough or nothing more can be evicted."""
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
                if not (leaves_too_little and self._keep_last_steps(group)):
                    self._evict(group, rest_tokens)
            elif leaves_too_little or not self._groups:
                self._thin(group, rest_tokens, meets_other_limits)
            else:
                self._evict(group, rest_tokens)

    def _meets_token_goal(self, next_group: list[Unit]) -> bool:
        """Whether enough tokens have been evicted, so that eviction can stop before `next_group`,
        the messages that would be evicted next."""
        goal = self._goal
        if self.body_tokens <= goal.tokens:
            return True
        is_kept_summary = goal.keeps_summaries and next_group[0].summary
        return is_kept_summary and self.body_tokens <= goal.tokens_max

    def _keep_last_steps(self, group: list[Unit]) -> bool:
        """If the group ends with a message of several steps, try to meet the goal by dropping only
        its oldest steps. Returns whether that is enough."""
        steps = find_steps(self._items, group[-1].positions, ())
        if steps is None:
            return False
        others = self.body_tokens - self._items[steps.position].tokens
        cuts = steps.drop_oldest(self._items, self._goal.tokens - others)
        if others + cuts.tokens <= WHOLE_STEP_TRIGGER * self._goal.tokens_max:
            self.cuts = cuts
        return self.cuts is not None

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
    """Return the messages that may be evicted, in batches that are evicted together, first batch
    first: each earlier turn, then the summaries, and then the last turn piece by piece."""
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
    """Find where a client replaced old messages with a whole dialogue rather than a short summary,
    for example by editing a window and sending it back. Returns the conversation's version number
    at each such replacement."""
    # The check uses each item's original position in the replacement, so it still works after the
    # first turns were evicted.
    replaced = [item for item in items if type(item) is SummaryItem]
    systems = Counter(item.origin[0] for item in replaced if item.role in SYSTEM_ROLES)
    origins = (item.origin for item in replaced)
    return {at for at, position in origins if position - systems[at] >= SUMMARY_MESSAGES_MAX}


def _thinning_order(items: Sequence[Item], turn: list[Unit]) -> list[list[Unit]]:
    """Split a turn into batches that can be evicted one after another. The intermediate steps come
    first, oldest first. The user's question and the final answer form the last batch."""
    roles = {unit: items[unit.positions[0]].role for unit in turn}
    questions = [unit for unit in turn if roles[unit] == "user"]
    answers = [unit for unit in turn if roles[unit] != "user" and roles[unit] not in SYSTEM_ROLES]
    ends = questions[:1] + answers[-1:] or turn[-1:]
    return [*([unit] for unit in turn if unit not in ends), ends]
