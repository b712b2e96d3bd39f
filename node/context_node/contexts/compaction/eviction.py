"""Evicts units until a window meets its goal, and leaves something to work with.

Earlier turns leave whole, then summaries, then units of the last turn, oldest first. The turn with
which too little would be left is thinned instead: its middle leaves, and its question and its last
answer are shortened. An append may give earlier turns another order (`semantic`).
Invariant: the floor never leaves (W2, W3).
"""

from collections import Counter, deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from context_node.contexts.compaction.shortening import Shortening, shorten
from context_node.contexts.window.items import SUMMARY, SYSTEM_ROLES, Item, window_bytes
from context_node.contexts.window.ranges import Range
from context_node.contexts.window.units import Analysis, Unit
from context_node.contexts.window.window import Window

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
    order: tuple[int, ...] = ()
    """The turns with these messages leave first, in this order. Any seqs are valid."""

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
    groups = _eviction_order(items, analysis, goal.order)
    while groups:
        is_tokens_alone = goal.allows(counted, len(items) - len(gone), size)
        if is_tokens_alone and body <= goal.tokens:
            break
        group = groups.popleft()
        positions = [position for unit in group for position in unit.positions]
        rest = body - sum([unit.tokens for unit in group])
        is_too_little = is_tokens_alone and rest < goal.tokens_min
        if is_too_little or not groups:
            pieces = _thinning_order(items, group)
            if len(pieces) == 1 and is_tokens_alone:
                tried = shorten(items, positions, goal.tokens - rest)
                if rest + tried.tokens <= (goal.tokens_max if is_too_little else goal.tokens):
                    cuts = tried
                    break
                if is_too_little:
                    # The answer matters more than its question, unless it cannot stay anyway.
                    answer = shorten(items, pieces[0][-1].positions, 0).tokens
                    order = pieces[0][:: -1 if rest + answer > goal.tokens_max else 1]
                    pieces = [[unit] for unit in order]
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
    return _seqs(items, gone) if gone else ()


def _eviction_order(
    items: Sequence[Item], analysis: Analysis, order: Sequence[int]
) -> deque[list[Unit]]:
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
        if unit.summary and first.origin[0] in conversations:
            questions += first.role == "user"
            turns.setdefault((first.origin[0], questions), []).append(unit)
        elif unit.summary:
            summaries.append([unit])
        elif unit.turn < analysis.last_turn:
            # Units are sorted by their first item, so turns are in order too.
            turns.setdefault((0, unit.turn), []).append(unit)
        else:
            last.append([unit])
    earlier = list(turns.values())
    if order:
        ranks = {seq: rank for rank, seq in enumerate(order)}
        earlier.sort(
            key=lambda turn: min(
                ranks.get(items[at].seq, len(order)) for unit in turn for at in unit.positions
            )
        )
    return deque([*earlier, *summaries, *last])


def _conversations(items: Sequence[Item]) -> set[int]:
    """The versions of the replacements that are turns, not a summary: such as a window that a
    client has edited and sent back. Positions tell it, also when the first turns have left."""
    replaced = [item for item in items if item.kind == SUMMARY]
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


def _seqs(items: Sequence[Item], positions: Iterable[int]) -> tuple[Range, ...]:
    """The messages that the items at `positions` stand for. Neighbours share a range."""
    ranges: list[Range] = []
    first = last = -1
    for position in sorted(positions):
        item = items[position]
        if item.seq != last + 1 or first < 0:
            if first >= 0:
                ranges.append((first, last))
            first = item.seq
        last = item.to_seq
    return (*ranges, (first, last))
