"""Fits a stored window to another budget or policy, for reads.

The result is the window that the stored items would form if they joined one by one under the other
plan. So its beginning stays the same from read to read, as that of the stored window does (W4).
"""

from collections.abc import Container, Sequence

from context_windows.compaction.pauses import arrival, written_ms
from context_windows.compaction.plan import (
    NOTHING,
    Plan,
    compact,
    is_due,
)
from context_windows.messages.rewrites import Rewrite
from context_windows.window.extents import add_extents, to_extents
from context_windows.window.items import Item
from context_windows.window.list_entries import is_gap_note
from context_windows.window.ranges import Range
from context_windows.window.synthetic_items import ListItem, RecalledItem
from context_windows.window.units import link
from context_windows.window.window import Window

STUCK_MAX = 8
"""Maximum number of compactions that leave a fitted window above its trigger because it is all
floor. After that, the remaining items join without compaction, and one compaction follows at the
end. Each such attempt looks at the whole window: a read of thousands of items with a tiny budget
took 18 s."""


class Fitting:
    """A stored window under another plan. `window` is the result.

    It can follow the stored window as that grows, which costs only as much as the new items.
    No compaction follows the messages in `batched`, whose appends had more messages.
    """

    def __init__(self, stored: Window, plan: Plan, batched: Container[int] = ()) -> None:
        self.window = Window(rewritten_version=stored.rewritten_version, rewrites=stored.rewrites)
        self.items: list[Item] = []
        """The stored items that have joined."""
        self.epoch = object()
        """Another object after each change of `window` that is not at its end."""
        self._plan = plan
        self._batched = batched
        self._rewritten_version, self._stable_seq = stored.rewritten_version, stored.stable_seq
        self._rewrites = stored.rewrites
        self._newest_seq = self._newest_ms = 0
        self.skipped: list[Range] = []
        """The messages that the strategy's edits have removed."""
        # A further result needs its call, so then one compaction follows at the end.
        self._stuck = STUCK_MAX if link(stored.items).repeats else 0
        self._join(stored.items)

    def follow(self, stored: Window, plan: Plan) -> bool:
        """Add what has joined `stored` since the last time. Returns False, and changes nothing, if
        a new `Fitting` is needed: after a rewrite, with another plan, and in rare cases."""
        count = len(self.items)
        new = stored.items[count:]
        if (
            self._stuck >= STUCK_MAX
            or stored.rewritten_version != self._rewritten_version
            or stored.stable_seq != self._stable_seq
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
        """Whether a result in `new` may be a further one for a call that has a result."""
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
            # After a gap, the time between two items is no pause.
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
        # The version of this rewrite is unknown. Any will do for "there was one".
        self.window.rewritten_version = self._rewritten_version or 1
        self.window.mark_stable(self._newest_seq)
        self.window.rewrites = *self._rewrites, Rewrite(0, self._newest_seq)


def fit(stored: Window, plan: Plan) -> Window:
    """The window that the items of `stored` form under `plan`. The stored window stays as it is."""
    return Fitting(stored, plan).window
