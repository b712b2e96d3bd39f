"""Replays a conversation under a plan, to compare policies."""

from collections.abc import Callable, Sequence

from context_node.contexts.compaction.fitting import fit
from context_node.contexts.compaction.plan import Plan, is_above_trigger, share
from context_node.contexts.compaction.selection import GAIN_MIN, choose_range, items_in
from context_node.contexts.window.items import MESSAGE_OVERHEAD_TOKENS, Item, summary_item
from context_node.contexts.window.window import Window
from context_node.messages.parts import TEXT, PartInfo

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
        self.window = fit(Window(list(items)), plan, self._joined)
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
        gone = items_in(window.items, *covers, last_seq).inside
        position = window.items.index(gone[0])
        left = {id(item) for item in gone}
        window.items[position] = summary
        window.replace_items([item for item in window.items if id(item) not in left])
        window.mark_stable(last_seq)
        self.rewrites += 1
        self._is_rewritten, self._tokens_min = True, 0
