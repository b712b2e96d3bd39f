"""Builds the window of a history by appending its messages one by one, as a store would.

    replay = Replay(plan)
    while replay.count < len(history):
        replay.append_next(history)
    later = Replay(plan, replay.checkpoint())    # resumes when the history has grown

Invariant: the window depends only on the plan and on the messages so far. Every process therefore
compacts at the same points, and between those points the window only grows at its end (W4).
"""

from collections.abc import Generator, Sequence
from dataclasses import replace
from typing import NamedTuple

import msgspec

from context_windows.compaction.compacting import compact
from context_windows.compaction.explanations import UNCHANGED, Why, diff_extents, first_change
from context_windows.compaction.pauses import arrival, written_ms
from context_windows.compaction.plan import NOTHING, Outcome, Plan
from context_windows.compaction.speaker_changes import note_speaker
from context_windows.messages.rewrites import Rewrite, with_rewrite
from context_windows.window.extents import (
    Extent,
    Unchanged,
    add_extents,
    held_ranges,
    restore_items,
    to_extents,
)
from context_windows.window.items import Item, MessageItem, as_message
from context_windows.window.ranges import merged
from context_windows.window.returns import (
    CALL_REACH,
    CALLS_MAX,
    UNIT_REACH,
    missing_calls,
    unit_items,
    with_unit_items,
)
from context_windows.window.speakers import UNNAMED, as_spoken
from context_windows.window.window import Window

_decode_extents = msgspec.msgpack.Decoder(list[Extent]).decode


class Checkpoint(NamedTuple):
    """An immutable snapshot of a `Replay`. Any number of replays can resume from it."""

    appended: int = 0
    """The number of messages that were replayed."""
    items: tuple[Item, ...] = ()
    rewrites: tuple[Rewrite, ...] = ()
    removed: Why = UNCHANGED
    """The messages that have been removed from the window so far, grouped by the way they were
    removed."""
    is_whole: bool = False
    """Whether the window consists of exactly the replayed messages, without any edits."""
    closed: Window | None = None
    """A copy of the window, which saves computing its totals again. None if the window contains a
    tool call without a result, or reasoning that waits for its message."""
    tokens: int = 0
    """The total tokens of all replayed messages, except hidden messages."""
    latest_ms: int = 0
    """The latest timestamp among the replayed messages, in Unix milliseconds. 0 if no message has a
    timestamp."""
    speakers: int = UNNAMED


class StoredCheckpoint(NamedTuple):
    """A `Checkpoint` that refers to its messages by their sequence numbers, as a node's stored
    window does. It takes a few kilobytes."""

    without_items: Checkpoint
    extents: bytes
    """The window's extents as MessagePack."""

    @property
    def size_bytes(self) -> int:
        """The estimated memory of this checkpoint in bytes."""
        removed = self.without_items.removed
        ranges = len(removed.skipped) + len(removed.evicted) + len(removed.replaced)
        return 1_000 + len(self.extents) + 120 * ranges

    def restore(self, history: Sequence[Item]) -> Generator[None, None, Checkpoint]:
        """Read the window's messages from the history, and return the complete checkpoint. Yields
        after each message."""
        extents, messages = _decode_extents(self.extents), {}
        for first, last in held_ranges(extents):
            for seq in range(first, last + 1):
                item = as_message(history[seq - 1])
                messages[seq] = item.original, item.info()
                yield
        return self.without_items._replace(items=tuple(restore_items(extents, messages)))


class Replay:
    """Builds a window by appending and compacting message by message. `window` is the result for
    the first `count` messages of the history."""

    def __init__(self, plan: Plan, start: Checkpoint | None = None) -> None:
        start = start or Checkpoint()
        self.count, self._removed = start.appended, start.removed
        self._tokens, self._latest_ms = start.tokens, start.latest_ms
        self.window = _copied(start.closed) if start.closed else Window(rewrites=start.rewrites)
        if start.closed is None:
            self.window.set_speakers(start.speakers, start.items)
        self._plan = plan
        self._extents = to_extents(start.items)
        """The window after the last append, in its compact database form. It is compared with the
        next state to find out what a compaction changed."""

    def checkpoint(self) -> Checkpoint:
        """Return a snapshot from which another replay can resume."""
        window, is_whole = self.window, self._extents == [Unchanged(1, self.count)]
        closed = None if window.open_calls or window.pending_reasoning else _copied(window)
        state = tuple(window.items), window.rewrites, self._removed
        totals = self._tokens, self._latest_ms
        return Checkpoint(self.count, *state, is_whole, closed, *totals, window.speakers)

    def stored_checkpoint(self) -> StoredCheckpoint:
        """Return a snapshot without the text of the window's messages."""
        extents = msgspec.msgpack.encode(to_extents(self.window.items))
        return StoredCheckpoint(self.checkpoint()._replace(items=(), closed=None), extents)

    def append_next(self, history: Sequence[Item]) -> bool:
        """Append the next message of the history, and compact the window if necessary. Returns
        whether any message that was already in the window was removed, edited or moved."""
        # Earlier messages of `history` are read only to restore the evicted call of a late tool
        # result.
        window, message = self.window, as_message(history[self.count])
        count_before, had_labels = window.count, window.has_labels
        note_speaker(window, message, self._plan.revision)
        item = as_spoken(message, window.speakers)
        has_returned = not item.is_plain and self._return_calls(history)
        is_late = bool(window.join(item))
        at_ms = written_ms(item)
        outcome = compact(window, self._plan, arrival(item, at_ms, self._latest_ms))
        self._latest_ms = max(at_ms, self._latest_ms)
        self.count += 1
        self._tokens += message.tokens if item.parts else 0
        has_new_labels = window.has_labels != had_labels
        if is_rewritten := has_returned or is_late or outcome.changed or has_new_labels:
            self.note_rewrite(item.seq, outcome, is_whole=has_new_labels)
        else:
            add_extents(self._extents, window.items_from(count_before))
        return is_rewritten

    def note_rewrite(
        self, last_seq: int, outcome: Outcome = NOTHING, *, is_whole: bool = False
    ) -> None:
        """Record a change to the window other than an append, and which messages it removed.
        `last_seq` is the sequence number of the newest message, and `outcome` describes the
        compaction if there was one. `is_whole` says that all messages may have changed."""
        window, before, removed = self.window, self._extents, self._removed
        self._extents = to_extents(window.items)
        first_seq = 0 if is_whole else first_change(before, self._extents)
        if first_seq is not None:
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
        """Restore the evicted tool calls that the next message answers. Returns whether any call
        was restored."""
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
    """Return a copy of the window that can be appended to without affecting the original. No tool
    call in the window may lack its result, and no reasoning may lack the message that it leads
    to."""
    roles = set(closed.reasoning_roles)
    return replace(closed.copy(), open_calls={}, pending_reasoning={}, reasoning_roles=roles)
