"""Replays a recording under one method, and scores its windows: their bill, their faults, and what
the model misses in them.

A model that misses a line or a name is taken to read it again. That costs one more call, and the
read joins the history like any other message. What the user has typed and to-do items cannot be
read again, so they are only counted.
"""

from collections.abc import Sequence
from dataclasses import astuple, dataclass
from operator import add
from typing import Any

from context_windows import tokens
from context_windows.api.settings import Settings
from context_windows.formats.writing.cache_breakpoints import breakpoint_provider
from context_windows.messages.parts import CALL, call_and_result
from context_windows.preparation.histories import History
from context_windows.replay import methods
from context_windows.replay.contents import Content, View
from context_windows.replay.needs import names_in
from context_windows.replay.prices import Prices
from context_windows.replay.prompt_caches import PromptCache
from context_windows.replay.recordings import Call, Recording
from context_windows.window.items import Item, timestamp

READ_TOKENS_MAX = 2_000
"""Of what the model reads again before one answer. In a small budget it is an eighth."""
SUMMARY_TOKENS_MAX = 2_000
"""In a small budget it is an eighth."""
READ_CALL_TOKENS = 100
"""The output of the model call that asks for a read."""


@dataclass(slots=True)
class Score:
    """Sums over the model calls of one method at one budget."""

    calls: int = 0
    """Those of the recording. Reads and summaries take further ones."""
    bill: float = 0.0
    """Dollars for all input, and for the output of the further calls."""
    tokens: int = 0
    cached_tokens: int = 0
    """Both are of all input."""
    reads: int = 0
    over_budget: int = 0
    split: int = 0
    """Requests that have a call without its result, or the reverse."""
    faulty: int = 0
    """Requests with either fault."""
    edits: int = 0
    lost_edits: int = 0
    todos: int = 0
    lost_todos: int = 0
    typed: int = 0
    """The user's messages that the real agent had, counted at each call."""
    kept_typed: int = 0

    def __add__(self, other: "Score") -> "Score":
        return Score(*map(add, astuple(self), astuple(other)))


def replay(recording: Recording, name: str, settings: Settings, prices: Prices) -> Score:
    """The score of a method. A `name` that is not in `methods` stands for the policy of the
    `settings`."""
    run = _Run(recording, settings, prices)
    return run.as_it_ran() if name == methods.AS_IT_RAN else run.under(name)


class _Run:
    """One replay. It has a history of its own, because each method reads other things again."""

    def __init__(self, recording: Recording, settings: Settings, prices: Prices) -> None:
        self._recording, self._settings, self._prices = recording, settings, prices
        self._provider = breakpoint_provider(settings.format, settings.model)
        self._cache = PromptCache(self._provider, settings.model, recording.prompt_tokens)
        self._view = View(recording.contents, settings.preamble.sizes.tokens)
        self._score, self._now_ms = Score(), 0
        self._prepared = recording.prepared(settings)[:]
        longest = len(self._prepared) + 2 * len(recording.calls)
        self._numbered = History(self._prepared.__getitem__, range(1, longest + 1))
        self._history: list[Item] = []
        self._calls: set[str] = set()
        self._answered: set[str] = set()
        """Both are ids of the calls in the history."""

    def as_it_ran(self) -> Score:
        recording, position = self._recording, 0
        for call in recording.calls:
            self._now_ms = call.at_ms
            for compacted in recording.compactions:
                if position < compacted <= call.position:
                    self._send(recording.real_window(compacted, before=True), SUMMARY_TOKENS_MAX)
            position = call.position
            self._send(recording.real_window(position))
            self._count_losses(call)
        return self._score

    def under(self, name: str) -> Score:
        method, score = self._method(name), self._score
        for call in self._recording.calls:
            self._now_ms = call.at_ms
            self._grow(call.position + 2 * score.reads)
            window = method(self._history)
            self._view = self._view.moved_to(window)
            if missing := self._count_losses(call):
                self._send(window, READ_CALL_TOKENS)
                self._read_again(missing, call)
                window = method(self._history)
            self._send(window)
            self._count_faults()
        return score

    def _method(self, name: str) -> methods.Method:
        budget, is_typed = self._settings.plan.budget, self._recording.contents.is_typed
        match name:
            case methods.NEWEST_HALF:
                return methods.newest_half(budget, is_typed)
            case methods.CLEARING:
                return methods.clearing(budget)
            case methods.SUMMARIES:
                return methods.summaries(budget, is_typed, self._summarize)
        return methods.ours(self._settings.plan)

    def _grow(self, length: int) -> None:
        for item in self._numbered[len(self._history) : length]:
            self._history.append(item)
            if not item.is_plain and not item.is_blank():
                content = self._recording.contents.of(item)
                self._calls |= content.calls
                self._answered |= content.results & self._calls

    def _send(self, window: Sequence[Item], output_tokens: int = 0) -> None:
        """Bill one request."""
        view = self._view = self._view.moved_to(window)
        used = self._cache.serve_with_breakpoints(
            view.prefixes, view.breakpoints(self._provider), self._now_ms
        )
        self._score.bill += self._prices.of(used, output_tokens)
        self._score.tokens += used.total
        self._score.cached_tokens += used.read

    def _count_losses(self, call: Call) -> list[str]:
        """Returns the missing texts that can be read again."""
        score, view, (edits, names, todos) = self._score, self._view, call.needs
        missing = [text for text in call.sources if not view.find(text)]
        lost = set(missing)
        score.calls += 1
        score.edits += len(edits)
        score.lost_edits += sum(not lost.isdisjoint(lines) for lines in edits)
        score.todos += len(todos)
        score.lost_todos += len(lost.intersection(todos))
        score.typed += call.typed.bit_count()
        score.kept_typed += (call.typed & view.typed).bit_count()
        return [text for text in missing if text in names or text not in todos]

    def _count_faults(self) -> None:
        view = self._view
        is_over = view.tokens > self._settings.plan.budget
        is_split = not self._answered.isdisjoint(view.calls ^ view.results)
        if is_over:
            self._score.over_budget += 1
        if is_split:
            self._score.split += 1
        if is_over or is_split:
            self._score.faulty += 1

    def _read_again(self, missing: Sequence[str], call: Call) -> None:
        """Add a call and its result to the history: the passages around the missing texts."""
        settings, id = self._settings, f"read_again_{call.position}"
        tokens_max = min(READ_TOKENS_MAX, settings.plan.budget // 8)
        text = _passages(missing, call.sources, 4 * tokens_max)
        while (count := tokens.count_text(settings.tokenizer, text)) > tokens_max:
            text = _passages(missing, call.sources, len(text) * tokens_max // count * 19 // 20)
        path = next(iter(call.needs.names), "")
        asking, result = call_and_result(id, "read", {"path": path}, text)
        time = {"inserted_at": timestamp(call.at_ms)} if call.at_ms else {}
        messages: list[dict[str, Any]] = [
            {"role": "assistant", "parts": [asking], **time},
            {"role": "tool", "parts": [result], **time},
        ]
        end = len(self._history)
        self._prepared[end:end] = self._recording.prepare(messages, settings)
        self._grow(end + 2)
        self._score.reads += 1

    def _summarize(self, window: Sequence[Item]) -> Item:
        """Bill the writing of a summary. As no model runs, its text is only the newest names that
        calls have used, but it costs as much as a real one."""
        size = min(SUMMARY_TOKENS_MAX, self._settings.plan.budget // 8)
        self._send(window, size)
        pieces = (piece for item in window for piece in self._recording.contents.of(item).pieces)
        used = [
            piece.value if piece.kind == CALL else _summary_text(piece.text) for piece in pieces
        ]
        names = [*dict.fromkeys(reversed(names_in(used)))][: size // 20]
        text = " ".join([_SUMMARY, f"({len(self._history)} messages)", *reversed(names)])
        message = {
            "role": "user",
            "content": text,
            "token_count": size,
            "metadata": {"typed": False},
        }
        prepared = self._recording.prepare([message], self._settings)
        return History(prepared.__getitem__, [len(self._history)])[0]


_SUMMARY = "Summary of the conversation so far"


def _summary_text(text: str) -> str:
    return text if text.startswith(_SUMMARY) else ""


def _passages(missing: Sequence[str], sources: dict[str, Content], chars_max: int) -> str:
    """Equal shares of the messages that had the missing texts, each around the first such text. The
    texts that these passages lack come first."""
    firsts = {sources[text].text: text for text in reversed(missing)}
    share = chars_max // len(firsts)
    starts = {source: max(0, source.find(text) - share // 4) for source, text in firsts.items()}
    passages = "\n".join(source[start : start + share] for source, start in starts.items())
    return "\n".join([*(text for text in missing if text not in passages), passages])[:chars_max]
