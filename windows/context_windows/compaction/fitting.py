"""Fits a stored window to another budget or policy, for reads.

The result is the window that the stored items would form if they joined one by one under the other
plan. So its beginning stays the same from read to read, as that of the stored window does (W4).

A `Replay` does the same with a whole conversation, to compare policies.
"""

from collections.abc import Callable, Container, Sequence

from context_windows.compaction.plan import (
    NOTHING,
    Plan,
    compact,
    is_above_trigger,
    is_due,
    share,
)
from context_windows.compaction.selection import GAIN_MIN, choose_range, items_in
from context_windows.messages.parts import TEXT, PartInfo
from context_windows.messages.rewrites import Rewrite
from context_windows.window.extents import add_extents, to_extents
from context_windows.window.items import MESSAGE_OVERHEAD_TOKENS, RECALLED, Item, summary_item
from context_windows.window.ranges import Range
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
    `joined` is called after each item, with whether the fitted window was rewritten. No compaction
    follows the messages in `batched`, whose appends had more messages.
    """

    def __init__(
        self,
        stored: Window,
        plan: Plan,
        joined: Callable[[Window, bool], None] = lambda *_: None,
        batched: Container[int] = (),
    ) -> None:
        self.window = Window(rewritten_version=stored.rewritten_version, rewrites=stored.rewrites)
        self.items: list[Item] = []
        """The stored items that have joined."""
        self.epoch = object()
        """Another object after each change of `window` that is not at its end."""
        self._plan = plan
        self._joined = joined
        self._batched = batched
        self._rewritten_version, self._stable_seq = stored.rewritten_version, stored.stable_seq
        self._rewrites = stored.rewrites
        self._newest_seq = 0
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
            self._newest_seq = max(self._newest_seq, item.to_seq)
            is_rewritten = bool(window.join(item))
            if item.kind == RECALLED or item.seq in self._batched:
                continue  # It is fitted together with its question, or the rest of its append.
            outcome = compact(window, plan) if self._stuck < STUCK_MAX else NOTHING
            self.skipped += outcome.skipped
            self._stuck += self._stuck < STUCK_MAX and is_due(window, plan)
            if outcome.changed or is_rewritten:
                window.forced = outcome.forced
                self._mark_rewritten()
            elif self._newest_seq <= self._stable_seq:
                window.mark_stable(self._newest_seq)
            self._joined(window, outcome.changed or is_rewritten)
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


SUMMARY = b""""role":"user","parts":[{"type":"text","text":"[A summary of these messages]"}],\
"metadata":{},"token_count":%d"""
"""Stands for the result of an external compactor."""


class Stopped(Exception):
    """The request of the replay has ended."""


class Replay:
    """The windows of a whole conversation: after each message `plan` applies, and the model is
    called before each message of role `assistant`, and at the end.

    Prompt caches work if a window begins like that of the call before. A compactor outside is not
    called: its replacement has the maximum size, and is there before the next message. Raises
    `Stopped` once `is_stopped` returns true."""

    def __init__(
        self, items: Sequence[Item], plan: Plan, is_stopped: Callable[[], bool] = lambda: False
    ) -> None:
        self.rewrites = 0
        self.calls = 0
        self.sent_tokens = 0
        """The size of the windows of all calls."""
        self.cached_tokens = 0
        """The part of it that the call before had sent already."""
        self._plan = plan
        self._items = items
        self._roles = [*[item.role for item in items[1:]], "assistant"]
        self._is_stopped = is_stopped
        self._position = 0
        self._sent: list[Item] = []
        self._is_rewritten = False
        self._tokens_min = 0
        """Below this size, there is no range that an external compactor would replace."""
        self.window = Fitting(Window(list(items)), plan, self._joined).window
        """The last one."""

    def _joined(self, window: Window, is_rewritten: bool) -> None:
        if self._is_stopped():
            raise Stopped
        if is_rewritten:
            self.rewrites += 1
            self._is_rewritten, self._tokens_min = True, 0
        if self._roles[self._position] == "assistant":
            self._note_call(window)
        compactor = self._plan.strategy.compactor
        if (
            compactor is not None
            and window.tokens >= self._tokens_min
            and is_above_trigger(window, self._plan)
        ):
            self._summarize(window, compactor.max_tokens)
        self._position += 1

    def _note_call(self, window: Window) -> None:
        same = len(self._sent)
        if self._is_rewritten:
            pairs = enumerate(zip(self._sent, window.items, strict=False))
            same = next((at for at, (old, new) in pairs if old is not new), same)
        self.calls += 1
        self.sent_tokens += window.tokens
        self.cached_tokens += sum([item.tokens for item in window.items[:same]])
        self._sent, self._is_rewritten = window.items[:], False

    def _summarize(self, window: Window, max_tokens: int) -> None:
        last_seq = self._items[self._position].seq
        choice = choose_range(window, self._plan, max_tokens, last_seq)
        if choice is None:
            self._tokens_min = window.tokens + share(self._plan.room(window), GAIN_MIN)
            return
        size = choice.result_tokens_max
        part = PartInfo(TEXT, "text", max(0, size - MESSAGE_OVERHEAD_TOKENS))
        covers = choice.first, choice.last
        summary = summary_item(covers, SUMMARY % size, "user", size, (part,), (0, 0))
        gone = items_in(window.items, *covers, last_seq)
        position = window.items.index(gone[0])
        left = {id(item) for item in gone}
        window.items[position] = summary
        window.replace_items([item for item in window.items if id(item) not in left])
        window.mark_stable(last_seq)
        self.rewrites += 1
        self._is_rewritten, self._tokens_min = True, 0
