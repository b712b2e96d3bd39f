"""Serves reads that ask for a window with a different budget or policy than the context's own.

The stored window's messages are replayed one by one into a new window with the requested settings.
Replaying keeps the start of the result stable as the chat grows, so the provider's prompt cache
stays valid.
"""

from collections.abc import Container, Sequence

from context_windows.compaction.compacting import compact
from context_windows.compaction.pauses import arrival, written_ms
from context_windows.compaction.plan import NOTHING, Plan, is_due
from context_windows.messages.rewrites import Rewrite
from context_windows.window.extents import add_extents, to_extents
from context_windows.window.items import Item
from context_windows.window.list_entries import is_gap_note
from context_windows.window.ranges import Range
from context_windows.window.synthetic_items import ListItem, RecalledItem
from context_windows.window.units import link
from context_windows.window.window import Window

# Each attempt scans the whole window: thousands of items with a tiny budget took 18 s.
STUCK_MAX = 8
"""How many compactions may fail to free enough room while a window is being built. After that, the
remaining messages are all added first and compacted once. This saves time when the budget is far
too small."""


class Fitting:
    """A copy of a context's window, fitted to another budget or policy.

    The copy is in the attribute `window`. Call `follow` to update it when new messages arrive.

    Compaction never runs between messages that were appended in one request. `batched` holds the
    seqs of such messages, except the last of each request.
    """

    def __init__(self, stored: Window, plan: Plan, batched: Container[int] = ()) -> None:
        self.window = Window(
            rewritten_version=stored.rewritten_version,
            rewrites=stored.rewrites,
            speakers=stored.speakers,
        )
        self.items: list[Item] = []
        """The original window's messages and summaries that have been fed into this refitted copy
        so far. `follow` uses them to tell which ones are new."""
        self.epoch = object()
        """Lets callers tell whether what they have cached about `window` is still valid. This
        object stays the same while messages are only appended, and is replaced when earlier content
        changes."""
        self._plan = plan
        self._batched = batched
        self._rewritten_version, self._stable_seq = stored.rewritten_version, stored.stable_seq
        self._rewrites = stored.rewrites
        self._newest_seq = self._newest_ms = 0
        self.skipped: list[Range] = []
        """The seq ranges of the messages that the policy dropped on purpose, rather than for lack
        of room."""
        # A second result for a tool call needs that call to be present, so compact only at the end.
        self._stuck = STUCK_MAX if link(stored.items).repeats else 0
        self._join(stored.items)

    def follow(self, stored: Window, plan: Plan) -> bool:
        """Bring a copy of a window up to date with the messages appended to the original, `stored`.
        The copy, `self.window`, has its own budget and policy (`plan`).

        Returns False, and changes nothing, if the copy must be rebuilt from scratch instead.
        """
        count = len(self.items)
        new = stored.items[count:]
        if (
            self._stuck >= STUCK_MAX
            or stored.rewritten_version != self._rewritten_version
            or stored.stable_seq != self._stable_seq
            or stored.speakers != self.window.speakers
            or stored.items[:count] != self.items
            or plan != self._plan
            or self._may_repeat(new)
        ):
            return False
        window = self.window
        before = window.items[:]
        extents, window.extents = window.extents or to_extents(before), None
        self._join(new)
        if window.items[: len(before)] == before:
            add_extents(extents, window.items[len(before) :])
            window.extents = extents
        else:
            self.epoch = object()
        return True

    def _may_repeat(self, new: Sequence[Item]) -> bool:
        """Return whether appending the `new` messages may give a tool call a second result. If so,
        the caller must rebuild the window instead of extending it."""
        ids = {part.call_id for item in new for _, part in item.active_parts() if part.call_id}
        if not ids:
            return False
        related = [
            item
            for item in self.items
            if not item.is_plain and any(part.call_id in ids for part in item.parts)
        ]
        return bool(link([*related, *new]).repeats)

    def _join(self, items: Sequence[Item]) -> None:
        window, plan = self.window, self._plan
        for item in items:
            # If messages are missing between two items, the time between them was not a real pause.
            earlier_ms = self._newest_ms if item.seq == self._newest_seq + 1 else 0
            self._newest_seq = max(self._newest_seq, item.to_seq)
            self._newest_ms = max(self._newest_ms, at_ms := written_ms(item))
            is_rewritten = bool(window.join(item))
            if type(item) is RecalledItem or item.seq in self._batched:
                continue  # It is fitted together with its question, or the rest of its append.
            if type(item) is ListItem and is_gap_note(item.entries):
                continue  # A compaction finds its place by the message that follows it.
            arrived = arrival(item, at_ms, earlier_ms)
            outcome = compact(window, plan, arrived) if self._stuck < STUCK_MAX else NOTHING
            self.skipped += outcome.skipped
            self._stuck += self._stuck < STUCK_MAX and is_due(window, plan)
            if outcome.changed or is_rewritten:
                window.forced = outcome.forced
                self._mark_rewritten()
            elif self._newest_seq <= self._stable_seq:
                window.mark_stable(self._newest_seq)
        if self._stuck >= STUCK_MAX and compact(window, plan).changed:
            self._mark_rewritten()
        self.items += items

    def _mark_rewritten(self) -> None:
        # The real version is unknown. Any nonzero value records that a rewrite has happened.
        self.window.rewritten_version = self._rewritten_version or 1
        self.window.mark_stable(self._newest_seq)
        self.window.rewrites = *self._rewrites, Rewrite(0, self._newest_seq)


def fit(stored: Window, plan: Plan) -> Window:
    """Return a copy of a stored window, refitted to the budget and strategy of `plan`."""
    return Fitting(stored, plan).window
