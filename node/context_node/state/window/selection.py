"""Chooses which messages to summarize when a window grows too large.

- The oldest turns go first. A turn is a user message with everything that answers it.
- Only the current turn may be split, and never between a tool call and its result.
- Messages that must stay in the window are never chosen.
- An earlier summary among those turns is included, so that the new one replaces it.
"""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from context_node.state.window.spans import Spans
from context_windows.compaction.plan import Plan, is_above_trigger, share
from context_windows.window.blocks import has_blocks, without_blocks
from context_windows.window.items import Item
from context_windows.window.ranges import Range, merged, without
from context_windows.window.synthetic_items import SummaryItem
from context_windows.window.units import Analysis, Unit, link
from context_windows.window.window import Window

GAIN_MIN = 0.1
"""A summary is worth a model call only if it frees at least this fraction of the tokens that are
available for messages."""

STARTS_MAX = 4
"""How many starting points to try in each run of messages that may be summarized. The oldest
message does not always work: it could be a tool call that still awaits its result."""

TRIES_MAX = 8
"""How many end points to try for each starting point when choosing messages to summarize. The ideal
range may be unusable, for example because it separates a tool call from its result."""


class Choice(NamedTuple):
    """A range of messages to summarize, from seq `first` through `last`. `tokens` is their total
    size, and `result_tokens_max` limits the size of the summary."""

    first: int
    last: int
    tokens: int
    result_tokens_max: int


def choose_range(window: Window, plan: Plan, max_tokens: int, last_seq: int) -> Choice | None:
    """Choose which of a window's oldest messages to summarize, so that it shrinks to about the
    policy's target size. Return None if a summary would free too few tokens.

    `max_tokens` limits the size of the summary, and `last_seq` is the context's newest seq.
    """
    if has_blocks(window.items):
        window = Window(without_blocks(window.items))
        window.retotal()
        if not is_above_trigger(window, plan):
            return None
    room = plan.room(window)
    target = plan.target(window)
    result = result_tokens_max(window, plan, max_tokens)
    wanted = window.tokens - window.prefix_tokens - target + result
    if wanted <= result:
        return None
    analysis = plan.analyse(window)
    spans = Spans.of(window.items, link(window.items), last_seq)
    best: Choice | None = None
    for turns in _beginnings(analysis):
        found = _prefix(turns, window.items, spans, wanted, result)
        if found is not None and (best is None or found.tokens > best.tokens):
            best = found
        if best is not None and best.tokens >= wanted:
            break
    if best is None or best.tokens - result < max(1, share(room, GAIN_MIN)):
        return None
    # A rewrite that leaves the window above its budget is refused.
    return best if window.tokens - best.tokens + result <= plan.budget else None


def result_tokens_max(window: Window, plan: Plan, max_tokens: int) -> int:
    """Return how many tokens a new summary may have: `max_tokens`, but at most a third of the size
    to which compaction shrinks the window."""
    # In a long turn a window has two summaries, before and after the user's message. If they took
    # the whole target, the next long message would evict both.
    return min(max_tokens, plan.target(window) // 3)


def first_gap(items: Sequence[Item], evicted: Sequence[Range]) -> tuple[int, list[Range]]:
    """Find the oldest messages that were dropped from a window without being summarized.

    Returns `(start, their seq ranges)`, or `(0, [])` if there are none. `start` is the first seq
    that a new summary should cover. If an old summary comes just before these messages, the new one
    covers it too.
    """
    missing = without(evicted, merged([(item.seq, item.to_seq) for item in items]))
    if not missing:
        return 0, []
    first = missing[0][0]
    end = min([item.seq for item in items if item.seq > first], default=missing[-1][1] + 1)
    earlier = [item for item in items if 0 < item.seq < first and not item.in_prefix_itself]
    # If a summary directly precedes the gap, the new summary starts there and absorbs it.
    if earlier and type(before := max(earlier, key=lambda item: item.to_seq)) is SummaryItem:
        first = before.seq
    return first, [each for each in missing if each[0] < end]


def items_in(items: Sequence[Item], first: int, last: int, last_seq: int) -> list[Item]:
    """Return the entries of a window that would be replaced by summarizing messages `first` to
    `last`. They can include older summaries. `last_seq` is the chat's newest seq."""
    # Recalled quotes must stay out of a summary, where an erasure would not find them.
    items = without_blocks(items)
    inside = Spans.of(items, link(items), last_seq).positions_inside(first, last)
    return [items[position] for position in sorted(inside)]


def _beginnings(analysis: Analysis) -> Iterator[list[list[Unit]]]:
    """Yield the sections of a window that could be summarized, oldest first. A section is a list of
    turns, each a user message with its replies.

    A section's first turn may prove impossible to summarize, so shorter alternatives follow: [A, B,
    C], then [B, C].
    """
    for stretch in _stretches(analysis):
        # The first turns may be tied to an unanswered tool call, which cannot be summarized, so
        # later starting points are tried too.
        for start in range(min(len(stretch), STARTS_MAX)):
            yield stretch[start:]


def _stretches(analysis: Analysis) -> Iterator[list[list[Unit]]]:
    """Yield each run of consecutive messages in a window that may be summarized. A run is a list of
    turns, where a turn is a user message with everything that answers it."""
    turns: list[list[Unit]] = []
    turn = -1
    for unit in analysis.units:
        # System and pinned messages stay, but a summary can reach across them.
        if unit.in_prefix:
            continue
        # Any other message that must stay, such as the current question, ends the run.
        if unit.floor:
            if turns:
                yield turns
            turns = []
        elif turns and unit.turn == turn < analysis.last_turn:
            turns[-1].append(unit)
        else:
            turns.append([unit])
            turn = unit.turn
    if turns:
        yield turns


def _prefix(
    turns: list[list[Unit]], items: Sequence[Item], spans: Spans, wanted: int, result: int
) -> Choice | None:
    """Choose enough of the oldest `turns` to summarize about `wanted` tokens. A turn is a user
    message with its replies. `result` is the summary's token limit.

    Returns None if there is no safe place to cut, for example because a tool call would be
    separated from its result.
    """
    count = tokens = 0
    while count < len(turns) and tokens < wanted:
        tokens += sum(unit.tokens for unit in turns[count])
        count += 1
    # Results that came late, and messages that returned, can tie a turn to later ones.
    longer = range(count, min(len(turns), count + TRIES_MAX // 2) + 1)
    shorter = range(count - 1, max(0, count - TRIES_MAX // 2), -1)
    for tried in (*longer, *shorter):
        positions = {
            position for turn in turns[:tried] for unit in turn for position in unit.positions
        }
        first = min(items[position].seq for position in positions)
        last = max(items[position].to_seq for position in positions)
        if spans.is_valid(first, last) and spans.positions_inside(first, last) == positions:
            tokens = sum(unit.tokens for turn in turns[:tried] for unit in turn)
            return Choice(first, last, tokens, result)
    return None
