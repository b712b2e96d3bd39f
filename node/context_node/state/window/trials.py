"""Simulates a policy on a whole conversation, to measure how often the window is compacted and how
much input the provider's prompt cache could serve."""

from collections.abc import Callable, Sequence

from context_node.state.window.selection import GAIN_MIN, choose_range, items_in
from context_windows.compaction.history_replay import Replay
from context_windows.compaction.plan import Plan, is_above_trigger, share
from context_windows.messages.parts import TEXT, PartInfo
from context_windows.window.items import MESSAGE_OVERHEAD_TOKENS, Item
from context_windows.window.synthetic_items import summary_item

SUMMARY = b""""role":"user","parts":[{"type":"text","text":"[A summary of these messages]"}],\
"metadata":{},"token_count":%d"""
"""The placeholder summary that a policy preview uses instead of calling a model or webhook."""


class Stopped(Exception):
    """Aborts a preview of how a policy would compact a chat. Raised when the HTTP request for the
    preview has already ended."""


class Trial:
    """Replays a stored chat under a policy, to estimate its compactions and prompt cache hits.

    No model is called. Each summary is assumed to arrive instantly and to have the maximum size.
    The replay raises `Stopped` once `is_stopped()` returns true.
    """

    def __init__(
        self, items: Sequence[Item], plan: Plan, is_stopped: Callable[[], bool] = lambda: False
    ) -> None:
        self.rewrites = 0
        self.calls = 0
        self.sent_tokens = 0
        """The total input tokens that the conversation would have sent to the model under the
        policy being tested."""
        self.cached_tokens = 0
        """How many input tokens the provider's prompt cache would serve, if the whole chat ran
        under the policy being tried out."""
        self._plan = plan
        self._replay = Replay(plan)
        self.window = self._replay.window
        """The window that the conversation would have under the policy being tested, after the
        messages processed so far."""
        self._sent: list[Item] = []
        self._is_rewritten = False
        self._tokens_min = 0
        """The window size, in tokens, below which no summary is attempted. It is raised when there
        was too little to summarize, to avoid trying again at every message."""
        for position, item in enumerate(items, 1):
            if is_stopped():
                raise Stopped
            if self._replay.append_next(items):
                self._note_rewrite()
            if position == len(items) or items[position].role == "assistant":
                self._note_call()
            if (compactor := plan.strategy.compactor) and self._is_summary_due():
                self._summarize(item.seq, compactor.max_tokens)

    def _note_rewrite(self) -> None:
        self.rewrites += 1
        self._is_rewritten, self._tokens_min = True, 0

    def _note_call(self) -> None:
        window, same = self.window, len(self._sent)
        if self._is_rewritten:
            pairs = enumerate(zip(self._sent, window.items, strict=False))
            same = next((at for at, (old, new) in pairs if old is not new), same)
        self.calls += 1
        self.sent_tokens += window.tokens
        self.cached_tokens += sum([item.tokens for item in window.items[:same]])
        self._sent, self._is_rewritten = window.items[:], False

    def _is_summary_due(self) -> bool:
        return self.window.tokens >= self._tokens_min and is_above_trigger(self.window, self._plan)

    def _summarize(self, last_seq: int, max_tokens: int) -> None:
        window = self.window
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
        self._replay.note_rewrite(last_seq)
        self._note_rewrite()
