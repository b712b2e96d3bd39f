"""Decides when a window is compacted, and shrinks it to its target: blocks of recalled messages
leave first, then come cuts in a floor that is too large, the edits of the strategy, and `eviction`.

docs/using/windows.md explains trigger, target, pinned prefix and floor. Invariants: the floor never
leaves (W2, W3), and a window fits its budget if that is possible (W1). If no compaction is due, the
check costs a few comparisons for a window of any size.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from math import ceil
from typing import NamedTuple, Protocol

from context_windows.compaction.compactors import Compactor
from context_windows.compaction.eviction import Goal, evict
from context_windows.compaction.kept_units import KeptUnits
from context_windows.compaction.list_builder import (
    NOTES_SHARE,
    NOTES_TOKENS_MAX,
    QUOTES_SHARE,
    VALUES_SHARE,
    VALUES_TOKENS_MAX,
    ListRoom,
    with_list,
    without_lists,
)
from context_windows.compaction.pauses import Arrival
from context_windows.compaction.shortening import Shortening, shorten, without_oldest_files
from context_windows.compaction.user_requests import find_turns, typed_texts
from context_windows.messages.compression import Compression
from context_windows.window.blocks import (
    has_blocks,
    profile_block,
    unread_block,
    with_block,
    without_blocks,
)
from context_windows.window.extents import Recalled, to_extents
from context_windows.window.items import Item, MessageItem, window_bytes
from context_windows.window.ranges import Range, merged, without
from context_windows.window.synthetic_items import ListItem, RecalledItem
from context_windows.window.units import Analysis, Unit, analyse, discounted
from context_windows.window.window import Window


class Edit(Protocol):
    """One step of a strategy, which makes items smaller. Returns the new items, or None if there is
    nothing to change. `tokens` is the size of the body at which the compaction may end."""

    def __call__(
        self, items: Sequence[Item], analysis: Analysis, tokens: int
    ) -> list[Item] | None: ...


RESERVE_DIVISOR = 4
"""A floor near or above the target does not evict everything: a quarter of the target remains for
earlier messages, as far as the trigger allows."""

KEPT_ANSWERS_SHARE = 0.1
"""The share of the room that kept answers may take in addition to their deepest cuts."""

PAUSE_TRIGGER, PAUSE_TARGET = 0.84, 0.7
"""After a pause, a window above the first share of its target is compacted to the second."""

EARLY_TRIGGER, LONG_QUESTION_SHARE = 0.8, 1 / 64
"""See `_expects_temporary_text`. Both are shares of the room."""

STEP_TARGET = 0.9
"""See `_even_goal`: a share of the target."""


KEPT_BLOCK_SHARE, KEPT_PROFILE_SHARE = 0.95, 0.5
"""A compaction keeps an unread block up to the first share of the room that the floor leaves, and
a profile up to the second share of the rest."""

WINDOW_BYTES_MAX = 16 << 20
"""Maximum size of a window's bodies. It includes a share of their files
(`FILE_WEIGHT_DIVISOR`). Above it the oldest files leave, and then eviction acts, as with `limit`.
Tokens do not bound the size: an image costs few tokens, and a client's `token_count` may be 0."""


@dataclass(frozen=True, slots=True)
class Strategy:
    """How a policy shrinks a window that is above its trigger: `edits` in order until the target is
    met, then eviction."""

    edits: tuple[Edit, ...] = ()
    limit: int | None = None
    """Maximum number of messages, a trigger of its own."""
    manual: bool = False
    """The client compacts; the store evicts only above the budget."""
    compactor: Compactor | None = None
    """The compactor that does it instead of the client. `manual` is true then too."""
    keep_first: int = 0
    """The number of first messages that belong to the floor; see `analyse`."""
    keeps_question: bool = False
    """Whether the last user message is never taken for the output of a command."""
    is_auto: bool = False
    """Whether the opening, the task and the plan belong to the floor (`kept_units`), steps leave
    whole, and the list quotes the user's messages that have left."""
    cache_lifetime_ms: int = 0
    """After such a pause between two messages, a window is compacted early. 0 turns that off."""
    kept_tools: frozenset[str] = frozenset()
    """The tools whose calls and results belong to the floor."""
    identifiers: bool = False
    """Whether a compaction lists the identifiers of what it removes."""
    notes: bool = False
    """Whether it lists the best sentences of what it removes."""
    compress: Compression | None = None
    """How the leader compresses the results of tools before it proposes them."""
    checksum: int = field(default=0, compare=False)
    """Of the settings that decide what it removes; see the node's `Limits`."""

    @property
    def has_list(self) -> bool:
        return self.identifiers or self.notes or self.is_auto


@dataclass(frozen=True, slots=True)
class Plan:
    """The limits of a window. 0 < `target_ratio` < `trigger_ratio` <= 1."""

    budget: int
    """In tokens."""
    trigger_ratio: float
    target_ratio: float
    strategy: Strategy
    items_max: int
    bytes_max: int = WINDOW_BYTES_MAX
    list_tokens: int = 0
    """During a compaction, the size of the list that has been taken out of the window."""

    def room(self, window: Window) -> int:
        """The part of the budget that the pinned prefix leaves, in tokens."""
        return max(0, self.budget - window.prefix_tokens)

    def target(self, window: Window) -> int:
        """The size of the body after a compaction, in tokens."""
        return share(self.room(window), self.target_ratio)

    def analyse(self, window: Window) -> Analysis:
        """The turns and the floor of a window under this plan, without its blocks."""
        items, strategy = without_blocks(window.items), self.strategy
        analysis = analyse(items, strategy.keep_first)
        limits = self.room(window), self.items_max, self.bytes_max
        kept = KeptUnits(items, analysis, *[max(1, limit) for limit in limits])
        if strategy.kept_tools:
            kept.keep_results(strategy.kept_tools)
        if strategy.is_auto:
            kept.keep_opening()
        if strategy.is_auto or strategy.keep_first:
            turns = find_turns(items, analysis)
            kept.keep_first_answers(turns)
            if strategy.is_auto:
                kept.keep_task(turns)
                kept.keep_plans()
        return analysis

    def shrunk(self, count: int) -> int:
        """The number of messages that an eviction leaves when `count` is the maximum: max(1,
        ⌊count·target/trigger⌋)."""
        return max(1, share(count, self.target_ratio / self.trigger_ratio))


def derived_trigger(strategy: Strategy) -> float:
    """The trigger ratio of a window without one: 1.0 if the strategy evicts by itself, 0.7 if the
    client compacts and needs time for it."""
    return 0.7 if strategy.manual else 1.0


class Ratios(NamedTuple):
    """When a window is compacted and how far, as shares of its budget."""

    trigger: float
    """A compaction is due above this share."""
    target: float
    """A compaction shrinks the window to this share."""


def resolve_ratios(trigger: float | None, target: float | None, strategy: Strategy) -> Ratios:
    """The trigger and the target ratio. An omitted target is min(0.5, trigger * 5/7), and so is one
    that is not below the trigger, which a new strategy of a named policy may have lowered."""
    if trigger is None:
        trigger = derived_trigger(strategy)
    if target is None or target >= trigger:
        target = min(0.5, trigger * 5 / 7)
    return Ratios(trigger, target)


def share(whole: int, ratio: float) -> int:
    """⌊whole·ratio⌋, corrected for rounding errors of binary fractions: 0.7 · 90 is 63."""
    return int(whole * ratio + 1e-7)


@dataclass(frozen=True, slots=True)
class Outcome:
    """The effect of a compaction: whether the window changed, and whether only W1 required it."""

    changed: bool
    forced: bool
    reason: str = ""
    """The limit that the window exceeded; see `_reason`."""
    skipped: tuple[Range, ...] = ()
    """Messages that the strategy removed."""
    evicted: tuple[Range, ...] = ()
    """Messages that were evicted after that, also those that a summary stood for."""
    unsummarized: tuple[Range, ...] = ()
    """Messages that left before the strategy's compactor had replaced them."""


NOTHING = Outcome(changed=False, forced=False)


def compact(window: Window, plan: Plan, arrival: Arrival | None = None) -> Outcome:
    """Bring the window below its target if it is above its trigger. Cheap if it is not. After an
    append, its `arrival` may be a reason to compact earlier."""
    window.settle()
    if window.is_discount_due:
        window.is_discount_due = False
        if (items := discounted(window.items)) is not None:
            window.replace_items(items)
            outcome = compact(window, plan, arrival)
            return outcome if outcome.changed else Outcome(changed=True, forced=False)
    if arrival is not None and _is_due_after_pause(window, plan, arrival):
        plan, reason = replace(plan, target_ratio=PAUSE_TARGET * plan.target_ratio), "pause"
    elif is_due(window, plan):
        reason = _reason(window, plan)
    elif arrival is not None and _expects_temporary_text(window, plan, arrival.item):
        reason = "trigger"
    else:
        return NOTHING
    if has_blocks(window.items):
        return replace(_compact_around_block(window, plan), reason=reason)
    return _compact_around_list(window, plan, reason)


def _compact_around_list(window: Window, plan: Plan, reason: str) -> Outcome:
    """Take the list of identifiers and notes out of the window, compact the messages, and then
    insert a new list if the strategy keeps one."""
    before = window.items
    listed = sum([item.tokens for item in before if type(item) is ListItem])
    if not listed and not plan.strategy.has_list:
        return _compact_messages(window, plan, reason)
    # No message is cut or refused because of the list. It only lowers the target.
    if listed:
        window.replace_items(without_lists(before))
    room = plan.room(window) + 1
    ratio = plan.target_ratio * (room - min(listed, share(room, NOTES_SHARE))) / room
    outcome = _compact_messages(
        window, replace(plan, target_ratio=ratio, list_tokens=listed), reason
    )
    if plan.strategy.has_list:
        renew_list(window, plan, before)
    changed = window.items != before
    return replace(outcome, changed=changed, forced=changed and plan.strategy.manual)


def _is_due_after_pause(window: Window, plan: Plan, arrival: Arrival) -> bool:
    """Whether the provider's cache has expired, and the window is large enough to gain by that."""
    if not 0 < plan.strategy.cache_lifetime_ms < arrival.pause_ms:
        return False
    return window.tokens - window.prefix_tokens > PAUSE_TRIGGER * plan.target(window)


def _expects_temporary_text(window: Window, plan: Plan, newest: Item) -> bool:
    """Whether a chat that has been compacted before is nearly full, and its question is unusually
    long. Apps put retrieved text into the last question, and take it out later. If its size decided
    whether the window is compacted, the window's beginning would move back and forth."""
    room = plan.room(window)
    if not (plan.strategy.is_auto and newest.tokens > LONG_QUESTION_SHARE * room):
        return False
    earlier_tokens = window.tokens - window.prefix_tokens - newest.tokens
    if not newest.is_question() or earlier_tokens <= EARLY_TRIGGER * plan.trigger_ratio * room:
        return False
    earlier = [item.tokens for item in window.items if item.is_question() and item is not newest]
    has_list = any(type(item) is ListItem for item in window.items)
    return has_list and 2 * max(earlier, default=0) < newest.tokens


def renew_list(window: Window, plan: Plan, before: Sequence[Item]) -> None:
    """Give a window that had the items `before` its new list. Identifiers take half of what the
    messages leave free, and notes two thirds. The list keeps its size if that fits."""
    listed = sum([item.tokens for item in before if type(item) is ListItem])
    if listed:
        window.replace_items(without_lists(window.items))
    if window.count >= plan.items_max:
        return
    room, body = plan.room(window), window.tokens - window.prefix_tokens
    is_triggered = plan.strategy.manual or body > share(room, plan.trigger_ratio)
    free = room - (body if is_triggered else ceil(body / plan.trigger_ratio))
    if free < 0 and window.waiting:
        free = listed  # No model gets this window before the results come.
    kept, strategy = max(0, min(listed, free)), plan.strategy
    values = min(share(room, VALUES_SHARE), VALUES_TOKENS_MAX, max(free // 2, kept))
    notes = min(share(room, NOTES_SHARE), NOTES_TOKENS_MAX, max(2 * free // 3, kept))
    quotes = min(share(room, QUOTES_SHARE), NOTES_TOKENS_MAX, max(free // 2, kept))
    sizes = ListRoom(values if strategy.identifiers else 0, notes if strategy.notes else 0)
    if strategy.is_auto:
        list_max = min(sizes.values + quotes, max(2 * free // 3, kept))
        sizes = ListRoom(sizes.values, list_max, quotes)
    items = with_list(before, window.items, sizes, plan.analyse(window))
    if len(items) > window.count and window_bytes(items) <= plan.bytes_max:
        window.replace_items(items)


def _compact_messages(window: Window, plan: Plan, reason: str) -> Outcome:
    before = window.items
    analysis = plan.analyse(window)
    if (cuts := _shorten_answers(window, plan, analysis)) is not None:
        window.replace_items(cuts.applied(before))
        analysis = plan.analyse(window)
    cuts = _shorten_floor(window, plan, analysis)
    if cuts is not None:
        window.replace_items(cuts.applied(window.items))
        analysis = plan.analyse(window)
    skipped: tuple[Range, ...] = ()
    evicted: tuple[Range, ...] = ()
    if cuts is None or is_due(window, plan):
        skipped, evicted = _shrink(window, plan, analysis, reason)
    changed = window.items != before
    missed = _unsummarized(before, window.items, skipped) if plan.strategy.compactor else ()
    return Outcome(changed, changed and plan.strategy.manual, reason, skipped, evicted, missed)


def _compact_around_block(window: Window, plan: Plan) -> Outcome:
    """Remove the blocks, except a profile and one that no model has read. If that is not enough,
    compact the other items in the room that these two leave. So no strategy sees a block."""
    before = window.items
    block, profile = unread_block(before), profile_block(before)
    window.replace_items(
        [item for item in before if type(item) is not RecalledItem or item in (block, profile)]
    )
    if not is_due(window, plan):
        return Outcome(changed=True, forced=False)
    window.replace_items(without_blocks(before))
    trigger, kept = 1 if plan.strategy.manual else plan.trigger_ratio, []
    for each, ratio in ((block, KEPT_BLOCK_SHARE), (profile, KEPT_PROFILE_SHARE)):
        if each is not None and each.tokens <= share(room_for_block(window, plan), ratio):
            kept.append(each)
            plan = replace(
                plan,
                budget=plan.budget - ceil(each.tokens / trigger),
                items_max=plan.items_max - 1,
                bytes_max=plan.bytes_max - len(each.body),
            )
    outcome = compact(window, plan)
    for each in kept:
        window.replace_items(with_block(window.items, each))
    return replace(outcome, changed=window.items != before)


def free_tokens(window: Window, plan: Plan) -> int:
    """How many tokens may join a window before a compaction is due; negative if one is."""
    room = plan.room(window)
    tokens_max = room if plan.strategy.manual else share(room, plan.trigger_ratio)
    return tokens_max - (window.tokens - window.prefix_tokens)


def room_for_block(window: Window, plan: Plan) -> int:
    """The tokens that the floor leaves below the trigger. The window has no blocks."""
    units = plan.analyse(window).units
    if sum([len(unit.positions) for unit in units if unit.floor]) >= plan.items_max:
        return 0
    evictable = sum([unit.tokens for unit in units if not unit.floor])
    return max(0, free_tokens(window, plan) + evictable)


def _shorten_answers(window: Window, plan: Plan, analysis: Analysis) -> Shortening | None:
    """The cuts that bring the kept answers to their share, as far as the target needs them."""
    items, whole_calls = window.items, analysis.whole_calls
    answers = [unit for unit in analysis.kept if items[unit.positions[0]].role != "user"]
    positions = [position for unit in answers for position in unit.positions]
    others = window.tokens - window.prefix_tokens - sum([unit.tokens for unit in answers])
    tokens_max = shorten(items, positions, 0, whole_calls).tokens + share(
        plan.room(window), KEPT_ANSWERS_SHARE
    )
    cuts = shorten(items, positions, max(tokens_max, plan.target(window) - others), whole_calls)
    return cuts if cuts.depths else None


def _shorten_floor(window: Window, plan: Plan, analysis: Analysis) -> Shortening | None:
    """The cuts for a floor that is too large; None if it is not, or if no cuts make it fit.

    The newest and the waiting units are cut if they pass the target. The question, and then the
    first messages, are cut with them only if the floor does not fit otherwise, or if they would
    leave those less than half of the target. If the strategy `keeps_question`, the first messages
    give up what the question needs. A question that the user has just asked loses only what the
    budget requires, unless that is most of it anyway.
    """
    if window.tokens <= plan.budget:
        return None
    room, target = plan.room(window), plan.target(window)
    floor = [unit for unit in analysis.units if unit.floor and not unit.in_prefix]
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
        if cuts.depths and spared_tokens + cuts.tokens <= room:
            return cuts
    return None


class _Attempt(NamedTuple):
    """One way to truncate the floor (the messages that are never evicted)."""

    spared: set[Unit]
    """The units that are not truncated."""
    may_fill_room: bool
    """Whether the floor only has to fit the budget. Otherwise it is truncated to the target."""


def _floor_attempts(
    window: Window, plan: Plan, analysis: Analysis, floor: Sequence[Unit]
) -> list[_Attempt]:
    """Return the ways to truncate the `floor` of a window that is over budget, the best first."""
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
    """Return the unit of the last user message. Returns None if there is no such message, or if
    the strategy `auto` recognizes it as the output of a command."""
    last_user = analysis.last_user
    if last_user is None or not plan.strategy.is_auto:
        return last_user
    return last_user if any(typed_texts([window.items[last_user.positions[0]]])) else None


def _tokens_of(units: Iterable[Unit]) -> int:
    return sum([unit.tokens for unit in units])


def _shrink(
    window: Window, plan: Plan, analysis: Analysis, reason: str
) -> tuple[tuple[Range, ...], tuple[Range, ...]]:
    """Run the edits and then eviction, until the goal is met. Returns the messages that each of
    the two removed."""
    goal = _goal(window, plan, analysis, reason)
    before = window.items
    if window.size_bytes > goal.size:
        items = without_oldest_files(before, analysis, window.size_bytes - goal.size)
        if items is not None:
            window.replace_items(items)
            if not is_due(window, plan):
                return _removed_messages(before, window.items), ()
            analysis = plan.analyse(window)
    for edit in plan.strategy.edits:
        items = edit(window.items, analysis, goal.tokens)
        if items is not None:
            window.replace_items(items)
            analysis = plan.analyse(window)
        if goal.is_met(window, analysis):
            break
    skipped = () if window.items is before else _removed_messages(before, window.items)
    return skipped, evict(window, analysis, goal)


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
    floor = sum([unit.tokens for unit in analysis.units if unit.floor and not unit.in_prefix])
    is_auto = plan.strategy.is_auto
    wanted = _even_goal(window, plan) if is_auto and reason == "trigger" else target
    tokens = max(wanted, min(tokens_max, floor + target // RESERVE_DIVISOR))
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
    )


def _even_goal(window: Window, plan: Plan) -> int:
    """The size of the body after a compaction. In a chat, each one removes the same amount. So the
    window then begins at the same message, however long the last question is, which may be shorter
    in the next call."""
    target, items = plan.target(window), window.items
    if not (items and items[-1].is_plain):
        return target
    question = items[-1].tokens if items[-1].is_question() else 0
    full = share(plan.room(window), plan.trigger_ratio) - plan.list_tokens
    removed = full - share(target, STEP_TARGET)
    return min(window.tokens - window.prefix_tokens - removed, target + min(question, target // 2))


def _reason(window: Window, plan: Plan) -> str:
    """The limit because of which a compaction is due: `items` and `bytes` (of every window),
    `budget` (with a manual strategy), `trigger` or `limit`."""
    if window.count > plan.items_max:
        return "items"
    if window.size_bytes > plan.bytes_max:
        return "bytes"
    if plan.strategy.manual:
        return "budget"
    body = window.tokens - window.prefix_tokens
    return "trigger" if body > share(plan.room(window), plan.trigger_ratio) else "limit"


def _removed_messages(before: Sequence[Item], after: Sequence[Item]) -> tuple[Range, ...]:
    """The messages that only `before` has."""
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
    """The messages that a compactor must make up for. Skipped ones are not among them: each would
    cost a run, and return as a summary in the middle of its turn."""
    return tuple(without(merged(_removed_messages(before, after)), merged(skipped)))


def is_above_trigger(window: Window, plan: Plan) -> bool:
    """Whether the body costs more than the trigger's share of the room, or has more messages than a
    limit allows."""
    room = plan.budget - window.prefix_tokens
    body = window.tokens - window.prefix_tokens
    if body > (share(room, plan.trigger_ratio) if room > 0 else 0):
        return True
    count = window.count
    if count > plan.items_max or window.size_bytes > plan.bytes_max:
        return True
    limit = plan.strategy.limit
    if limit is None or count - window.prefix_count <= limit:
        return False
    # Blocks, the last user message and the first messages do not count.
    return plan.analyse(window).counted > limit


def is_due(window: Window, plan: Plan) -> bool:
    """Whether compaction acts now. With a manual strategy it acts only above the budget or above
    the general limits of a window."""
    if plan.strategy.manual:
        return (
            window.tokens > plan.budget
            or window.count > plan.items_max
            or window.size_bytes > plan.bytes_max
        )
    return is_above_trigger(window, plan)


def needs_compaction(window: Window, plan: Plan) -> bool:
    """Whether the window is above its trigger and has units outside the floor to evict."""
    if not is_above_trigger(window, plan) or _is_above_only_by_blocks(window, plan):
        return False
    if plan.strategy.is_auto or plan.strategy.kept_tools or plan.strategy.keep_first:
        return any(not unit.floor for unit in plan.analyse(window).units)
    # A manual window stays above its trigger for many reads. What is evictable among its closed
    # items alone remains so, whatever follows them.
    if not window.has_evictable and _has_evictable(window.items[: window.closed_count]):
        window.has_evictable = True
    return window.has_evictable or _has_evictable(window.items)


def _is_above_only_by_blocks(window: Window, plan: Plan) -> bool:
    """Blocks leave by themselves, so they are no reason to pay for a summary."""
    extents = window.extents or to_extents(window.items)
    recalled = sum([extent.tokens for extent in extents if type(extent) is Recalled])
    body = window.tokens - window.prefix_tokens - recalled
    return recalled > 0 and body <= share(plan.room(window), plan.trigger_ratio)


def _has_evictable(items: Sequence[Item]) -> bool:
    return any(not unit.floor for unit in analyse(without_blocks(items)).units)


def over_budget_reason(window: Window, plan: Plan) -> str | None:
    """The reason why the window exceeds its budget: the part of the floor with which it first does.
    `pinned_prefix` (system and pinned messages), `waiting_calls`, `newest_unit` or `question` (the
    last user message and the first messages). None if the window fits."""
    budget = plan.budget
    if window.tokens <= budget:
        return None
    if window.prefix_tokens > budget:
        return "pinned_prefix"
    analysis = analyse(window.items)
    tokens = window.prefix_tokens
    tokens += sum(unit.tokens for unit in analysis.units if unit.waiting and not unit.in_prefix)
    if tokens > budget:
        return "waiting_calls"
    tokens += sum(
        unit.tokens for unit in analysis.newest if not unit.in_prefix and not unit.waiting
    )
    return "newest_unit" if tokens > budget else "question"
