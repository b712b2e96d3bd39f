"""Decides when a window must be compacted, and shrinks it to its target size.

A compaction first removes blocks of recalled messages. It then truncates the floor (the messages
that are never evicted) if the floor is too large, applies the strategy's edits, and finally evicts
old messages.

The package's docstring and docs/using/windows.md explain the terms. Invariants: the floor is never
evicted (W2, W3), and a window fits its budget whenever that is possible (W1). If no compaction is
due, the check costs a few comparisons for a window of any size.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from functools import cache
from math import ceil
from typing import NamedTuple, Protocol

from context_windows.compaction.compactors import Compactor
from context_windows.compaction.eviction import Goal, evict
from context_windows.compaction.gap_notes import (
    NoteRoom,
    has_calls,
    with_gap_notes,
    with_key,
)
from context_windows.compaction.kept_conversation import KeptConversation
from context_windows.compaction.kept_units import KeptUnits
from context_windows.compaction.list_builder import (
    NOTES_SHARE,
    NOTES_TOKENS_MAX,
    VALUES_SHARE,
    VALUES_TOKENS_MAX,
    CountText,
    ListRoom,
    with_list,
    without_lists,
)
from context_windows.compaction.pauses import Arrival
from context_windows.compaction.revisions import REVISION
from context_windows.compaction.shortening import (
    Shortening,
    find_steps,
    shorten,
    without_oldest_files,
)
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
from context_windows.window.list_entries import GAP, ListEntry, is_gap_note
from context_windows.window.ranges import Range, merged, without
from context_windows.window.synthetic_items import ListItem, RecalledItem, list_entries
from context_windows.window.units import (
    Analysis,
    Unit,
    analyse,
    discounted,
    find_claude_summary,
)
from context_windows.window.window import Window


class Edit(Protocol):
    """A function that shrinks a window's items before eviction, for example by clearing tool
    results.

    It returns the new items, or None if there is nothing to change. `tokens` is the size that the
    compaction aims for, not counting system and pinned messages.
    """

    def __call__(
        self, items: Sequence[Item], analysis: Analysis, tokens: int
    ) -> list[Item] | None: ...


RESERVE_DIVISOR = 4
"""A compaction tries to leave 1/`RESERVE_DIVISOR` of the size that it aims for to earlier messages.
Otherwise one large message that must stay, such as the newest, would push out all others."""

KEPT_ANSWERS_SHARE = 0.1
"""The token allowance for the model's answers that stay in the window with earlier user requests,
as a fraction of the tokens available for messages. The answers are never truncated to less than
this allowance plus their shortest possible size."""

PAUSE_TRIGGER, PAUSE_TARGET = 0.84, 0.7
"""Thresholds for compacting early after a pause in which the provider's prompt cache has expired.

Both are fractions of the size to which a normal compaction shrinks the window. A window above
`PAUSE_TRIGGER` of that size is shrunk to `PAUSE_TARGET` of it.
"""

EARLY_TRIGGER, LONG_QUESTION_SHARE = 0.8, 1 / 64
"""Thresholds for compacting a nearly full chat early when an unusually long question arrives.

The chat is nearly full above `EARLY_TRIGGER` of the size at which compaction normally starts. A
question is long above `LONG_QUESTION_SHARE` of the tokens available for messages.
"""

STEP_TARGET = 0.9
"""The strategy `auto` removes the same number of tokens in each compaction of a chat. That number
is chosen so that a window which has just become full shrinks to this fraction of its configured
size after compaction."""

NEW_NOTES_SHARE, NEW_NOTES_TOKENS_MAX = 0.1, 250
"""The room that a compaction by `auto` sets aside for the notes on its new gaps: a fraction of the
tokens available for messages, up to a number of tokens."""

GROWTH_SHARE, NOTES_SHARE_MIN = 0.6, 0.1
"""Gap notes leave the window `GROWTH_SHARE` of the space that a compaction normally frees, so that
the next one does not follow at once. They may always take half of what is free, or
`NOTES_SHARE_MIN` of the room."""

THINNED_TURNS_MAX = 8
"""In this many of the newest turns, `auto` evicts steps by their use rather than by their age. Each
turn that has lost steps needs a note."""

KEPT_BLOCK_SHARE, KEPT_PROFILE_SHARE = 0.95, 0.5
"""Limits for the search results that survive a compaction, as fractions of the tokens that would be
free if all evictable messages were removed.

`KEPT_BLOCK_SHARE` applies to the results for the newest question. `KEPT_PROFILE_SHARE` applies to
the user's profile, out of the tokens that then remain.
"""

WINDOW_BYTES_MAX = 16 << 20
"""Maximum size of a window in bytes: its JSON, plus a fraction of the size of its attached files.

Above this size, the oldest files are removed, and then old messages are evicted. The token budget
alone does not bound the size, because a large image costs few tokens, and a client may report a
token count of 0.
"""


@dataclass(frozen=True, slots=True)
class Strategy:
    """The rules for shrinking a window, parsed from a strategy's name and config. The `edits`, such
    as clearing old tool results, run first. Old messages are evicted if the window is still too
    large."""

    edits: tuple[Edit, ...] = ()
    limit: int | None = None
    """Maximum number of messages, or None. Exceeding it triggers a compaction even if the tokens
    fit."""
    manual: bool = False
    """Whether compaction is left to the client, or to a model or webhook that writes summaries. The
    store then evicts messages only when the window exceeds its budget or another hard limit."""
    compactor: Compactor | None = None
    """The settings of the model or webhook that writes summaries, or None. If a compactor is set,
    `manual` is true."""
    keep_first: int = 0
    """The number of messages at the start of the conversation that are never evicted, not counting
    system messages."""
    keeps_question: bool = False
    """Whether the last user message is truncated only as a last resort, after the first messages
    that `keep_first` keeps. Otherwise it may be truncated before them, because some agents send
    command output as user messages."""
    is_auto: bool = False
    """Whether this is the default strategy, `auto`. It keeps the user's task and the agent's plan,
    evicts old tool calls instead of truncating them, and repeats the text of evicted user
    messages."""
    cache_lifetime_ms: int | None = 0
    """The lifetime of the provider's prompt cache. After a longer pause between two messages, the
    window is compacted early. 0 disables that, and so does None, which means "not set"."""
    kept_tools: frozenset[str] = frozenset()
    """The names of the tools whose calls and results are protected from eviction."""
    identifiers: bool = False
    """Whether the window keeps a list of the identifiers, such as ids and paths, from removed
    messages."""
    notes: bool = False
    """Whether the window keeps the most informative sentences of removed messages."""
    compress: Compression | None = None
    """How tool results are compressed when they are appended, or None for no compression."""
    checksum: int = field(default=0, compare=False)
    """A checksum of the settings that decide what is removed. The server uses it to detect that a
    stored window was built with different settings."""

    @property
    def has_list(self) -> bool:
        """Whether the window includes a generated message with details saved from removed messages:
        identifiers, single sentences, or the text of user messages."""
        return self.identifiers or self.notes or self.is_auto


@dataclass(frozen=True, slots=True)
class Plan:
    """The limits of a window, and the strategy that enforces them.

    A compaction starts when the messages exceed `trigger_ratio` of the available tokens, and
    shrinks them to `target_ratio`. The ratios must satisfy 0 < `target_ratio` < `trigger_ratio` <=
    1.
    """

    budget: int
    """Maximum number of tokens for the window's items."""
    trigger_ratio: float
    target_ratio: float
    strategy: Strategy
    items_max: int
    bytes_max: int = WINDOW_BYTES_MAX
    list_tokens: int = 0
    """The tokens of the generated message that lists details from evicted messages. A compaction
    takes that message out of the window while it runs, and remembers its size here. 0 at all other
    times."""
    count_text: CountText | None = field(default=None, compare=False)
    """Counts the tokens of identifiers when their messages are removed. A node leaves this None and
    stores the counts with each message, because its replicas must compact without a tokenizer."""
    revision: int = REVISION
    """The version of the rules to follow; see `revisions`."""
    notes: Sequence[ListEntry] = ()
    """The entries of the gap notes, while a compaction has taken those out of the window."""
    notes_tokens: int = 0
    """The tokens that a compaction has taken off `budget` for the gap notes. 0 at all other
    times."""

    @property
    def marks_gaps(self) -> bool:
        """Whether the window gets a note wherever messages have left, as it does under `auto`."""
        return self.strategy.is_auto

    def room(self, window: Window) -> int:
        """Return the tokens available for ordinary messages: the budget minus the system and pinned
        messages."""
        return max(0, self.budget - window.prefix_tokens)

    def target(self, window: Window) -> int:
        """Return the number of tokens to which a compaction shrinks the window, not counting system
        and pinned messages."""
        return share(self.room(window), self.target_ratio)

    def analyse(self, window: Window) -> Analysis:
        """Group the window's messages into turns and into sets that must stay together, and mark
        those that must not be evicted.

        Inserted search results are ignored, so positions in the result refer to the window without
        them.
        """
        items, strategy = without_blocks(window.items), self.strategy
        analysis = analyse(items, strategy.keep_first)
        room = self.room(window) + self.notes_tokens
        limits = max(1, room), max(1, self.items_max), max(1, self.bytes_max)
        if strategy.is_auto:
            notes = self.notes or list_entries(items)
            analysis.gaps = sorted([entry.seq for entry in with_key(notes, GAP)])
            analysis.has_calls = has_calls(items, notes)
            analysis.reads_authors = True
            auto = KeptConversation(items, analysis, *limits)
            auto.keep_results(strategy.kept_tools)
            auto.keep_for_auto()
        else:
            kept = KeptUnits(items, analysis, *limits)
            kept.keep_results(strategy.kept_tools)
            if strategy.keep_first:
                kept.keep_first_answers(find_turns(items, analysis))
        return analysis

    def shrunk(self, count: int) -> int:
        """Return how many messages, items or bytes to keep after their limit, `count`, was
        exceeded. The limit is scaled by `target_ratio / trigger_ratio`, so that the window has
        space to grow again. The result is at least 1."""
        return max(1, share(count, self.target_ratio / self.trigger_ratio))


def derived_trigger(strategy: Strategy) -> float:
    """Return the default fraction of the available tokens at which compaction starts. It is 1.0 if
    the strategy only evicts, and 0.7 if a client, model or webhook writes summaries, which takes
    time."""
    return 0.7 if strategy.manual else 1.0


class Ratios(NamedTuple):
    """When a window is compacted and how far, as shares of the tokens available for messages."""

    trigger: float
    """A compaction is due when the messages exceed this share of the available tokens."""
    target: float
    """A compaction shrinks the messages to this share of the available tokens."""


def resolve_ratios(trigger: float | None, target: float | None, strategy: Strategy) -> Ratios:
    """Return the fractions of the available tokens at which a compaction starts (`trigger`) and to
    which it shrinks the window (`target`), with defaults for those that are None.

    The default `target` is min(0.5, trigger * 5/7). It also replaces a `target` that is not below
    `trigger`.
    """
    # Such a target can arise when a named policy changes to a strategy with a lower default
    # trigger.
    if trigger is None:
        trigger = derived_trigger(strategy)
    if target is None or target >= trigger:
        target = min(0.5, trigger * 5 / 7)
    return Ratios(trigger, target)


def share(whole: int, ratio: float) -> int:
    """Return ⌊whole·ratio⌋, corrected for floating-point errors: 0.7 of 90 is 63, not 62."""
    return int(whole * ratio + 1e-7)


@dataclass(frozen=True, slots=True)
class Outcome:
    """The result of `compact`: whether the window changed, why, and which messages were removed."""

    changed: bool
    forced: bool
    """Whether this was an emergency eviction: the window exceeded a hard limit before the client or
    the summarizer that is responsible for compacting it had done so (W1)."""
    reason: str = ""
    """Why the compaction ran, or empty if none was needed.

    `trigger` and `budget` mean too many tokens, `limit` and `items` too many messages, and `bytes`
    too large a size. `pause` means that the prompt cache had expired.
    """
    skipped: tuple[Range, ...] = ()
    """The ranges of the messages that an edit, such as `skip_parts`, removed completely."""
    evicted: tuple[Range, ...] = ()
    """The ranges of the evicted messages, including the messages that an evicted summary
    covered."""
    unsummarized: tuple[Range, ...] = ()
    """The messages that had to be evicted before the summarizing model or webhook had processed
    them, as ranges of sequence numbers."""


NOTHING = Outcome(changed=False, forced=False)


def compact(window: Window, plan: Plan, arrival: Arrival | None = None) -> Outcome:
    """Shrink the window in place if it has outgrown the plan's limits. The call is cheap otherwise.

    After an append, pass the new message as `arrival`. A long pause before it, or an unusually long
    question, may cause an early compaction.
    """
    window.settle()
    if window.is_discount_due:
        window.is_discount_due = False
        if (items := after_provider_summary(window.items)) is not None:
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
    if plan.marks_gaps:
        return _compact_around_notes(window, plan, reason)
    return _compact_around_list(window, plan, reason)


def after_provider_summary(items: Sequence[Item]) -> list[Item] | None:
    """Return the items with no cost for what the provider ignores because of its own summary, or
    None if no count changes."""
    return discounted(items, find_claude_summary(items))


def _compact_around_notes(window: Window, plan: Plan, reason: str) -> Outcome:
    """Compact the window's messages, and then put a note into each gap."""
    before, tokens = window.items, window.tokens
    window.replace_items(without_lists(before))
    room, listed = plan.room(window), tokens - window.tokens
    reserved = min(listed, share(room, NOTES_SHARE)) + _new_notes_tokens(room)
    items_max = max(1, plan.items_max - (len(before) - window.count))
    inner = replace(
        plan,
        budget=plan.budget - reserved,
        items_max=items_max,
        notes=list_entries(before),
        notes_tokens=reserved,
    )
    outcome = _compact_messages(window, inner, reason)
    free = _free_for_list(window, plan, listed)
    growth = share(room, GROWTH_SHARE * (1 - plan.target_ratio / plan.trigger_ratio))
    wanted = max(free - growth, free // 2, min(free, share(room, NOTES_SHARE_MIN)))
    _add_notes(window, plan, before, free, min(wanted, share(room, NOTES_SHARE)))
    return replace(outcome, changed=window.items != before)


def _new_notes_tokens(room: int) -> int:
    return min(share(room, NEW_NOTES_SHARE), NEW_NOTES_TOKENS_MAX)


def regroup_notes(window: Window, plan: Plan) -> None:
    """Write the gap notes anew, because a message has returned into a gap. The window may then need
    a compaction."""
    before, tokens = window.items, window.tokens
    if plan.marks_gaps and is_gap_note(list_entries(before)):
        window.replace_items(without_lists(before))
        wanted = tokens - window.tokens + NEW_NOTES_TOKENS_MAX
        _add_notes(window, plan, before, wanted, wanted)


def _add_notes(window: Window, plan: Plan, before: Sequence[Item], free: int, wanted: int) -> None:
    """Add the gap notes to a window that has none. For the limits, see `NoteRoom`."""
    room = plan.room(window)
    values = min(share(room, VALUES_SHARE), VALUES_TOKENS_MAX) if plan.strategy.identifiers else 0
    limits = NoteRoom(room, free, wanted, values, plan.items_max - window.count)
    items = with_gap_notes(before, window.items, limits, plan.count_text and cache(plan.count_text))
    if window_bytes(items) <= plan.bytes_max:
        known = {item.entries: item for item in before if type(item) is ListItem}
        window.replace_items(
            [known.get(at.entries, at) if type(at) is ListItem else at for at in items]
        )


def _compact_around_list(window: Window, plan: Plan, reason: str) -> Outcome:
    """Compact the window's messages, and then rebuild the generated message that lists details from
    evicted messages, if the strategy uses one."""
    before = window.items
    listed = sum([item.tokens for item in before if type(item) is ListItem])
    if not listed and not plan.strategy.has_list:
        return _compact_messages(window, plan, reason)
    # The list lowers the target. It never causes a message to be rejected or a question to be cut.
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
    """Whether the provider's prompt cache has expired, and the window is large enough to be worth
    compacting now."""
    lifetime_ms = plan.strategy.cache_lifetime_ms
    if not lifetime_ms or arrival.pause_ms <= lifetime_ms:
        return False
    return window.tokens - window.prefix_tokens > PAUSE_TRIGGER * plan.target(window)


def _expects_temporary_text(window: Window, plan: Plan, newest: Item) -> bool:
    """Whether to compact early because the newest user message probably contains text that the app
    will remove later, such as retrieved documents. That is assumed if the message is unusually
    long, and the window is nearly full and has been compacted before."""
    # Apps add retrieved text to the last question, and remove that text in later calls. If the
    # question's size decided whether the window is compacted, the window's beginning would move
    # back and forth.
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
    """Rebuild the generated message that lists identifiers and text saved from removed messages.
    Call this after messages were removed or edited, with the window's earlier items as `before`."""
    # Identifiers may take half of the tokens that the messages leave free, and a list with notes
    # two thirds. The list may always keep its previous size if that fits.
    listed = sum([item.tokens for item in before if type(item) is ListItem])
    if listed:
        window.replace_items(without_lists(window.items))
    if window.count >= plan.items_max:
        return
    room, free = plan.room(window), _free_for_list(window, plan, listed)
    kept, strategy = max(0, min(listed, free)), plan.strategy
    values = min(share(room, VALUES_SHARE), VALUES_TOKENS_MAX, max(free // 2, kept))
    notes = min(share(room, NOTES_SHARE), NOTES_TOKENS_MAX, max(2 * free // 3, kept))
    sizes = ListRoom(values if strategy.identifiers else 0, notes if strategy.notes else 0)
    items = with_list(before, window.items, sizes, plan.analyse(window), plan.count_text)
    if len(items) > window.count and window_bytes(items) <= plan.bytes_max:
        window.replace_items(items)


def _free_for_list(window: Window, plan: Plan, listed: int) -> int:
    """Return the tokens that lists can add to the window before a compaction is due. The window
    must have no list, and `listed` are the tokens of those that it had."""
    room, body = plan.room(window), window.tokens - window.prefix_tokens
    is_triggered = plan.strategy.manual or body > share(room, plan.trigger_ratio)
    free = room - (body if is_triggered else ceil(body / plan.trigger_ratio))
    # The window is not sent to a model until the tool results arrive.
    return listed if free < 0 and window.waiting else free


def _compact_messages(window: Window, plan: Plan, reason: str) -> Outcome:
    before = window.items
    analysis = plan.analyse(window)
    if plan.marks_gaps and _drop_steps_of_answers(window, plan, analysis):
        analysis = _after_cuts(window, plan, analysis)
    if (cuts := _shorten_answers(window, plan, analysis)) is not None:
        window.replace_items(cuts.applied(window.items))
        analysis = _after_cuts(window, plan, analysis)
    unshortened = window.items
    has_lost_steps = _shorten_steps(window, plan, analysis)
    if window.items is not unshortened:
        analysis = _after_cuts(window, plan, analysis)
    cuts = None
    if not has_lost_steps or _floor_tokens(analysis) > plan.room(window):
        cuts = _shorten_floor(window, plan, analysis)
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


def _compact_around_block(window: Window, plan: Plan) -> Outcome:
    """Compact a window into which search results were inserted.

    Old search results are removed first. If that is not enough, the messages are compacted too. The
    user's profile and the results for an unanswered question are kept if they fit.
    """
    before = window.items
    block, profile = unread_block(before), profile_block(before)
    window.replace_items(
        [item for item in before if type(item) is not RecalledItem or item in (block, profile)]
    )
    if not is_due(window, plan):
        return Outcome(changed=window.items != before, forced=False)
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
    """Return how many tokens can be appended before a compaction is due. The result is negative if
    the window already has too many tokens."""
    room = plan.room(window)
    tokens_max = room if plan.strategy.manual else share(room, plan.trigger_ratio)
    return tokens_max - (window.tokens - window.prefix_tokens)


def room_for_block(window: Window, plan: Plan) -> int:
    """Return the most tokens that search results could take in the window if all evictable messages
    made way for them. The window must not contain search results yet."""
    units = plan.analyse(window).units
    if sum([len(unit.positions) for unit in units if unit.floor]) >= plan.items_max:
        return 0
    evictable = sum([unit.tokens for unit in units if not unit.floor])
    return max(0, free_tokens(window, plan) + evictable)


def _drop_steps_of_answers(window: Window, plan: Plan, analysis: Analysis) -> bool:
    """Drop the old steps of kept messages that contain several, as eviction would if the steps were
    messages of their own. Returns whether any were dropped."""
    before, excess = window.items, _floor_tokens(analysis) - plan.target(window)
    for unit in sorted(analysis.kept, key=lambda unit: unit.positions[0]):
        if steps := find_steps(window.items, unit.positions, analysis.whole_calls):
            tokens = window.items[steps.position].tokens
            cuts = steps.drop_oldest(window.items, tokens - excess if unit in analysis.whole else 0)
            excess -= tokens - cuts.tokens
            window.replace_items(cuts.applied(window.items))
    return window.items != before


def _shorten_answers(window: Window, plan: Plan, analysis: Analysis) -> Shortening | None:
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


def _shorten_steps(window: Window, plan: Plan, analysis: Analysis) -> bool:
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
    others = _floor_tokens(analysis) - window.items[steps.position].tokens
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


def _floor_tokens(analysis: Analysis) -> int:
    """Return the tokens of the messages that are never evicted, except system and pinned ones."""
    return _tokens_of(unit for unit in analysis.units if unit.floor and not unit.in_prefix)


def _shorten_floor(window: Window, plan: Plan, analysis: Analysis) -> Shortening | None:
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
    if plan.marks_gaps and (kept := _shorten_around_whole(window, plan, analysis, floor)):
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
    is_typed = any(typed_texts([item], analysis.has_calls, analysis.reads_authors))
    return last_user if is_typed else None


def _tokens_of(units: Iterable[Unit]) -> int:
    return sum([unit.tokens for unit in units])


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
    floor = _floor_tokens(analysis)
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
        room += _new_notes_tokens(room + plan.notes_tokens)
    full = share(room, plan.trigger_ratio) - plan.list_tokens
    removed = full - share(target, STEP_TARGET)
    return min(window.tokens - window.prefix_tokens - removed, target + min(question, target // 2))


def _reason(window: Window, plan: Plan) -> str:
    """Return the name of the limit that the window exceeds, for `Outcome.reason`: `items`, `bytes`,
    `budget` or `trigger` (both for tokens), or `limit` (the strategy's maximum number of
    messages)."""
    if window.count > plan.items_max:
        return "items"
    if window.size_bytes > plan.bytes_max:
        return "bytes"
    if plan.strategy.manual:
        return "budget"
    body = window.tokens - window.prefix_tokens
    return "trigger" if body > share(plan.room(window), plan.trigger_ratio) else "limit"


def _removed_messages(before: Sequence[Item], after: Sequence[Item]) -> tuple[Range, ...]:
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
    return tuple(without(merged(_removed_messages(before, after)), merged(skipped)))


def is_above_trigger(window: Window, plan: Plan) -> bool:
    """Whether the window has more tokens than the threshold at which compaction starts, or exceeds
    a limit on its messages, items or bytes."""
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
    # Blocks of recalled messages, the last user message and protected messages do not count toward
    # the limit.
    return plan.analyse(window).counted > limit


def is_due(window: Window, plan: Plan) -> bool:
    """Whether the window must be compacted now. If the strategy leaves compaction to a client or a
    summarizer, this is true only above the token budget or the hard limits on items and bytes."""
    if plan.strategy.manual:
        return (
            window.tokens > plan.budget
            or window.count > plan.items_max
            or window.size_bytes > plan.bytes_max
        )
    return is_above_trigger(window, plan)


def needs_compaction(window: Window, plan: Plan) -> bool:
    """Whether the window has passed the size at which compaction starts, and contains messages that
    a compaction could remove."""
    if not is_above_trigger(window, plan) or _is_above_only_by_blocks(window, plan):
        return False
    if plan.strategy.is_auto or plan.strategy.kept_tools or plan.strategy.keep_first:
        return any(not unit.floor for unit in plan.analyse(window).units)
    # A manual window stays above its trigger for many reads, so the answer is cached. If the closed
    # items alone contain something evictable, no later append can change that.
    if not window.has_evictable and _has_evictable(window.items[: window.closed_count]):
        window.has_evictable = True
    return window.has_evictable or _has_evictable(window.items)


def _is_above_only_by_blocks(window: Window, plan: Plan) -> bool:
    """Whether only inserted search results push the window's tokens over the threshold for
    compaction. They are removed automatically, so they are no reason to pay for a summary."""
    extents = window.extents or to_extents(window.items)
    recalled = sum([extent.tokens for extent in extents if type(extent) is Recalled])
    body = window.tokens - window.prefix_tokens - recalled
    return recalled > 0 and body <= share(plan.room(window), plan.trigger_ratio)


def _has_evictable(items: Sequence[Item]) -> bool:
    return any(not unit.floor for unit in analyse(without_blocks(items)).units)


def over_budget_reason(window: Window, plan: Plan) -> str | None:
    """Return which of the messages that cannot be evicted make the window exceed its budget, or
    None if the window fits.

    These groups are added up in order, and the first that passes the budget is returned:
    `pinned_prefix` (system and pinned messages), `waiting_calls` (tool calls that wait for a
    result), `newest_unit` (the newest message with its tool calls), and `question` (the last user
    message and the protected first messages).
    """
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
