"""Makes the window of a history by appending its messages one by one, as a store would.

    replay = Replay(plan)
    while replay.count < len(history):
        replay.append_next(history)
    later = Replay(plan, replay.checkpoint())    # goes on when the history has grown

Invariant: the window depends only on the plan and on the messages so far. So each process finds the
same rewrites, and between two of them the window only grows at its end (W4).
"""

from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

from context_windows.compaction.explanations import UNCHANGED, Why, diff_extents, first_change
from context_windows.compaction.pauses import arrival, written_ms
from context_windows.compaction.plan import NOTHING, Outcome, Plan, compact
from context_windows.messages.rewrites import Rewrite, with_rewrite
from context_windows.window.extents import Unchanged, add_extents, to_extents
from context_windows.window.items import Item, MessageItem
from context_windows.window.ranges import merged
from context_windows.window.returns import (
    CALL_REACH,
    CALLS_MAX,
    UNIT_REACH,
    missing_calls,
    unit_items,
    with_unit_items,
)
from context_windows.window.window import Window


class Checkpoint(NamedTuple):
    """A replay after some messages. It never changes, so any number of replays can go on from
    it."""

    appended: int = 0
    """The number of those messages."""
    items: tuple[Item, ...] = ()
    rewrites: tuple[Rewrite, ...] = ()
    removed: Why = UNCHANGED
    """The messages that all rewrites together have skipped, evicted or replaced."""
    is_whole: bool = False
    """Whether the window is exactly those messages."""
    closed: Window | None = None
    """The window with its totals, unless a call or reasoning in it waits for a later message."""
    tokens: int = 0
    """Of all those messages, except the hidden ones."""
    latest_ms: int = 0
    """The latest time of those messages, in Unix milliseconds; 0 if none has a time."""


class Replay:
    """The `window` of the first `count` messages of a history."""

    def __init__(self, plan: Plan, start: Checkpoint | None = None) -> None:
        start = start or Checkpoint()
        self.count, items, rewrites, self._removed, _, closed, self._tokens, self._latest_ms = start
        self.window = Window(rewrites=rewrites) if closed is None else _copied(closed)
        if closed is None:
            self.window.replace_items(items)
        self._plan = plan
        self._extents = to_extents(items)
        """Of the window after the last append."""

    def checkpoint(self) -> Checkpoint:
        """The present state."""
        window, is_whole = self.window, self._extents == [Unchanged(1, self.count)]
        closed = None if window.open_calls or window.pending_reasoning else _copied(window)
        state = tuple(window.items), window.rewrites, self._removed
        return Checkpoint(self.count, *state, is_whole, closed, self._tokens, self._latest_ms)

    def append_next(self, history: Sequence[Item]) -> bool:
        """Append the next message of the history, and compact the window if that is due. Returns
        whether the window has changed before its end. Earlier messages are read only for a result
        whose call has left the window."""
        window, item = self.window, history[self.count]
        count_before = window.count
        has_returned = not item.is_plain and self._return_calls(history)
        is_late = bool(window.join(item))
        at_ms = written_ms(item)
        outcome = compact(window, self._plan, arrival(item, at_ms, self._latest_ms))
        self._latest_ms = max(at_ms, self._latest_ms)
        self.count += 1
        self._tokens += item.tokens if item.parts else 0
        if is_rewritten := has_returned or is_late or outcome.changed:
            self.note_rewrite(item.seq, outcome)
        else:
            add_extents(self._extents, window.items_from(count_before))
        return is_rewritten

    def note_rewrite(self, last_seq: int, outcome: Outcome = NOTHING) -> None:
        """Record that the window has changed before its end, after message `last_seq`."""
        window, before, removed = self.window, self._extents, self._removed
        self._extents = to_extents(window.items)
        if (first_seq := first_change(before, self._extents)) is not None:
            rewrite = Rewrite(first_seq, last_seq, self.count)
            window.rewrites = with_rewrite(window.rewrites, rewrite)
        window.rewritten_version, window.forced = self.count, outcome.forced
        window.mark_stable(last_seq)
        why = diff_extents(before, self._extents, outcome, "append")
        self._removed = Why(
            skipped=tuple(merged([*removed.skipped, *why.skipped])),
            evicted=tuple(merged([*removed.evicted, *why.evicted])),
            replaced=tuple(merged([*removed.replaced, *why.replaced])),
        )

    def _return_calls(self, history: Sequence[Item]) -> bool:
        """Bring back the calls whose results the next message has. Returns whether any came."""
        before = items = self.window.items
        for call_id in missing_calls(self.window, [history[self.count]])[:CALLS_MAX]:
            if not any(call_id in item.call_ids() for item in items):
                unit = self._unit_of_call(history, call_id)
                if unit and (with_call := with_unit_items(items, unit)):
                    items = with_call
        if items is not before:
            self.window.replace_items(items)
        return items is not before

    def _unit_of_call(self, history: Sequence[Item], call_id: str) -> list[MessageItem]:
        for position in reversed(range(max(0, self.count - CALL_REACH), self.count)):
            if not (item := history[position]).is_plain and call_id in item.call_ids():
                end = min(self.count, position + UNIT_REACH + 1)
                around = (history[at] for at in range(max(0, position - UNIT_REACH), end))
                return unit_items(around, item.seq, call_id)
        return []


def _copied(closed: Window) -> Window:
    """A copy that can grow by itself."""
    roles = set(closed.reasoning_roles)
    return replace(closed.copy(), open_calls={}, pending_reasoning={}, reasoning_roles=roles)
