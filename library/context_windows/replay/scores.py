"""Replays a recorded conversation with one trimming method, and scores the windows by their cost,
their faults, and the text that the model would have missed.

If a needed line, file name or hash is missing from the window, the model is assumed to read it
again. That costs an extra model call, and the text is appended to the history as a tool result. The
user's messages and to-do items cannot be read again, so their loss is only counted.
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
from context_windows.replay.misreadings import Reader
from context_windows.replay.needs import names_in
from context_windows.replay.prices import Prices
from context_windows.replay.prompt_caches import PromptCache
from context_windows.replay.recordings import Call, Recording
from context_windows.window.items import Item, timestamp

READ_TOKENS_MAX = 2_000
"""Maximum tokens of missing text that the model reads again before one answer. The limit is an
eighth of the budget if that is smaller."""
SUMMARY_TOKENS_MAX = 2_000
"""The tokens that a simulated summary is billed for. The `summaries` method uses an eighth of the
budget if that is smaller."""
READ_CALL_TOKENS = 100
"""The output tokens billed for the extra model call that asks to read missing text again."""


@dataclass(slots=True)
class Score:
    """The totals of one trimming method at one budget, summed over the model calls."""

    calls: int = 0
    """The number of recorded model calls, excluding the extra calls for re-reads and summaries."""
    bill: float = 0.0
    """The cost in dollars of all input, plus the output of the extra calls for re-reads and
    summaries."""
    tokens: int = 0
    """The input tokens of all requests, including the extra calls."""
    cached_tokens: int = 0
    """The input tokens that were read from the prompt cache, over all requests."""
    reads: int = 0
    over_budget: int = 0
    split: int = 0
    """The number of requests that contain a tool call without its result, or a result without its
    call."""
    faulty: int = 0
    """The number of requests that exceed the budget or separate a tool call from its result."""
    edits: int = 0
    lost_edits: int = 0
    todos: int = 0
    lost_todos: int = 0
    typed: int = 0
    """The number of the user's typed messages in the recorded agent's window, summed over all
    calls."""
    kept_typed: int = 0
    bare_replies: int = 0
    """The number of requests with a user's reply that lacks its question."""
    bare_reports: int = 0
    """The number of requests with an answer that has lost all its calls, without a sign of them."""

    def __add__(self, other: Score) -> Score:
        return Score(*map(add, astuple(self), astuple(other), strict=False))


def replay(recording: Recording, name: str, settings: Settings, prices: Prices) -> Score:
    """Replay the recording with the trimming method `name`, and return its score. A name that
    `methods` does not define selects our own windows, with the policy in `settings`."""
    run = _Run(recording, settings, prices)
    return run.as_it_ran() if name == methods.AS_IT_RAN else run.under(name)


class _Run:
    """The state of one replay with one method. Each run has a separate history, because each method
    makes the model re-read different text."""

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
        self._reader = Reader(recording.contents)
        self._calls: set[str] = set()
        """The ids of all tool calls in the history."""
        self._answered: set[str] = set()
        """The ids of the history's tool calls that have a result."""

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
            replies, reports = self._reader.check(window)
            score.bare_replies += bool(replies)
            score.bare_reports += bool(reports)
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
            self._reader.add(item)
            if not item.is_plain and not item.is_blank():
                content = self._recording.contents.of(item)
                self._calls |= content.calls
                self._answered |= content.results & self._calls

    def _send(self, window: Sequence[Item], output_tokens: int = 0) -> None:
        """Simulate sending the window to the model, and add the request's cost and tokens to the
        score."""
        view = self._view = self._view.moved_to(window)
        used = self._cache.serve_with_breakpoints(
            view.prefixes, view.breakpoints(self._provider), self._now_ms
        )
        self._score.bill += self._prices.of(used, output_tokens)
        self._score.tokens += used.total
        self._score.cached_tokens += used.read

    def _count_losses(self, call: Call) -> list[str]:
        """Add to the score what the call needs and what the current window lacks. Returns the
        missing texts that the model can read again."""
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
        """Simulate re-reading the `missing` texts: append a tool call to the history, and a tool
        result with the passages around those texts."""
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
        """Bill a model call that summarizes the window, and return the summary message. No model
        runs, so the text only lists the latest file names and hashes from tool calls, but it counts
        as many tokens as a real summary."""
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
    """Build the text of a re-read, up to `chars_max` characters. Each message that contained
    missing texts contributes an equally long passage around the first of them. Missing texts that
    no passage covers are put at the start."""
    firsts = {sources[text].text: text for text in reversed(missing)}
    share = chars_max // len(firsts)
    starts = {source: max(0, source.find(text) - share // 4) for source, text in firsts.items()}
    passages = "\n".join(source[start : start + share] for source, start in starts.items())
    return "\n".join([*(text for text in missing if text not in passages), passages])[:chars_max]
