"""Replays a conversation under each method, and scores the windows: their bill, their faults, and
what they keep."""

import re
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import islice
from typing import Any

import msgspec

from context_windows import tokens
from context_windows.api.cache import Cache
from context_windows.api.requests import Settled, write_request
from context_windows.api.sdk_objects import given_messages
from context_windows.api.settings import Settings
from context_windows.api.windows import Messages
from context_windows.compaction.replay import Checkpoint
from context_windows.formats.cache_marks import marking_provider
from context_windows.messages.parts import CALL, CALL_AND_RESULT, RESULT, part_kind
from context_windows.models.names import plain_name
from context_windows.preparation.histories import History
from context_windows.replay import methods
from context_windows.replay.prompt_caches import BlockReader, Input, PromptCache
from context_windows.window.items import MESSAGE_OVERHEAD_TOKENS, SYSTEM_ROLES, Item, MessageItem

Price = Callable[[Input], float]
"""What a request costs."""

FOLLOW_UP_WORDS_MAX = 8
"""A request of so few words, such as "go on", needs the longer one before it."""

OVER_BUDGET, SPLIT = "over the budget", "a call without its result, or the reverse"
EMPTY, NO_SYSTEM = "no message", "no system prompt"

_OUTPUT = re.compile(r"\s*(<(returncode|output|warning|tool_|function_)|observation:)", re.I)
"""An agent without tool calls writes its commands as blocks of code, and gets their output as a
user's message that begins so."""

_WORD = re.compile(r"(?<![\w./@-])[\w./@-]*\w", re.ASCII)
_IDENTIFIER = re.compile(r"\w[/_@]\w|\w\.[a-z]|[a-z][A-Z]|[A-Za-z]\d|\d[A-Z]|\d{5}|^[A-Z]{3}$")
"""Paths, names in code, ids and codes. This is not the rule by which `agent` chooses its own."""


@dataclass(slots=True)
class Score:
    """Sums over the model calls of one method at one budget."""

    calls: int = 0
    bill: float = 0.0
    perfect_bill: float = 0.0
    """If any beginning of an earlier request were cached."""
    uncached_bill: float = 0.0
    tokens: int = 0
    cached_tokens: int = 0
    faulty: int = 0
    faults: Counter[str] = field(default_factory=Counter)
    with_task: int = 0
    identifiers: int = 0
    """Those that the answers use in their calls, and have from earlier messages."""
    kept_identifiers: int = 0


class Conversation:
    """A history in any format that `fit` takes. Raises `InvalidRequest`."""

    def __init__(self, messages: Sequence[Any], settings: Settings, cache: Cache) -> None:
        given = Messages(given_messages(messages), settings, cache)
        self._whole = History(given.prepared, range(1, len(given.keys) + 1))[:]
        self._blocks = BlockReader(settings.format, settings.model, settings.tokenizer)
        self._words: dict[bytes, frozenset[str]] = {}
        self._calls = [*self._model_calls()]

    def __len__(self) -> int:
        """The number of its model calls."""
        return len(self._calls)

    def replay(self, name: str, settings: Settings, price: Price, score: Score) -> Iterator[None]:
        """Add the windows of a method to its score, and yield after each. A `name` that no baseline
        has stands for the policy of the `settings`."""
        budget, method = self._method(name, settings)
        provider = marking_provider(settings.format, model := plain_name(settings.model))
        cache, perfect = PromptCache(provider, model), PromptCache("", model)
        known: Settled | None = None
        for call in self._calls:
            window = method(call.history)
            request, known = write_request(Checkpoint(items=tuple(window)), settings, known)
            blocks = self._blocks.read(request.body, settings.preamble.sizes.tools)
            used, faults = cache.serve(blocks), call.faults(window, budget)
            score.calls += 1
            score.bill += price(used)
            score.perfect_bill += price(perfect.serve(blocks))
            score.uncached_bill += price(Input(used.total))
            score.tokens += used.total
            score.cached_tokens += used.read
            score.faulty += bool(faults)
            score.faults.update(faults)
            score.with_task += call.task <= _seqs(window)
            score.identifiers += len(call.needed)
            score.kept_identifiers += len(call.needed) - len(self._missing(call.needed, window))
            yield

    def _method(self, name: str, settings: Settings) -> tuple[int | None, methods.Method]:
        """With the tokens that its messages may have."""

        def count(parts: list[dict[str, Any]]) -> int:
            counts = tokens.count_parts(settings.tokenizer, parts, settings.model)
            return MESSAGE_OVERHEAD_TOKENS + sum(counts)

        budget = settings.plan.budget
        if name == methods.FULL:
            return None, _visible
        if baseline := methods.baselines(budget, count).get(name):
            return budget, _of_visible(baseline)
        return budget, methods.ours(settings.plan)

    def _model_calls(self) -> Iterator["_Call"]:
        seen: set[str] = set()
        callers: dict[str, int] = {}
        pairs: list[tuple[int, int]] = []
        task = request = 0
        outputs = {item.seq for item in self._whole if item.is_question() and _is_output(item)}
        has_commands = bool(outputs)
        for at, item in enumerate(self._whole):
            parts = _parts(item) if not item.is_blank() else []
            if item.role == "assistant" and at and self._whole[at - 1].role != "assistant":
                calls = [part for part in parts if part_kind(part) in (CALL, CALL_AND_RESULT)]
                code = [part.get("text", "").split("```")[1::2] for part in parts if has_commands]
                used = _words([code, *(part.get("input") for part in calls)])
                needed = frozenset(filter(_IDENTIFIER.search, used & seen))
                yield _Call(self._whole[:at], pairs[:], {task, request} - {0}, needed)
            if parts and item.is_question() and item.seq not in outputs:
                request, said = item.seq, " ".join(_strings(_contents(parts))).split()
                task = request if len(said) > FOLLOW_UP_WORDS_MAX or not task else task
            for _, part in item.active_parts():
                if part.kind == CALL:
                    callers[part.call_id] = item.seq
                elif part.kind == RESULT and part.call_id in callers:
                    pairs.append((callers[part.call_id], item.seq))
            if parts and item.role not in SYSTEM_ROLES:
                seen |= self._words_of(item)

    def _missing(self, needed: frozenset[str], window: Sequence[Item]) -> frozenset[str]:
        for item in reversed(window):
            if needed:
                needed -= self._words_of(item)
        return needed

    def _words_of(self, item: Item) -> frozenset[str]:
        if item.body not in self._words:
            self._words[item.body] = _words(_contents(_parts(item)))
        return self._words[item.body]


@dataclass(frozen=True, slots=True)
class _Call:
    """What a model's answer has followed, and what it needs of that."""

    history: Sequence[Item]
    pairs: Sequence[tuple[int, int]]
    """The seqs of each call and its result."""
    task: set[int]
    """The seqs of the user's newest request, and of the one that it follows up."""
    needed: frozenset[str]

    def faults(self, window: Sequence[Item], budget: int | None) -> list[str]:
        seqs, first = _seqs(window), self.history[0]
        has_said = any(item.role not in SYSTEM_ROLES for item in self.history[-1:])
        found = {
            OVER_BUDGET: budget is not None and methods.size(window) > budget,
            SPLIT: any((call in seqs) != (result in seqs) for call, result in self.pairs),
            EMPTY: has_said and all(item.role in SYSTEM_ROLES for item in window),
            NO_SYSTEM: first.in_prefix_itself and first.seq not in seqs,
        }
        return [name for name, is_found in found.items() if is_found]


def _visible(history: Sequence[Item]) -> Sequence[Item]:
    return [item for item in history if not item.is_blank()]


def _of_visible(method: methods.Method) -> methods.Method:
    return lambda history: method(_visible(history))


def _is_output(item: Item) -> bool:
    return any(map(_OUTPUT.match, islice(_strings(_contents(_parts(item))), 1)))


def _seqs(window: Sequence[Item]) -> set[int]:
    return {item.seq for item in window if type(item) is MessageItem}


def _parts(item: Item) -> list[dict[str, Any]]:
    parts: list[dict[str, Any]] = msgspec.json.decode(item.body)["parts"]
    return parts


def _contents(parts: Sequence[dict[str, Any]]) -> list[Any]:
    return [part.get(name) for part in parts for name in ("text", "input", "output", "content")]


def _words(value: Any) -> frozenset[str]:
    return frozenset(word for text in _strings(value) for word in _WORD.findall(text))


def _strings(value: Any) -> Iterator[str]:
    if isinstance(value, str):
        yield value
    elif isinstance(value, list | dict):
        for each in value.values() if isinstance(value, dict) else value:
            yield from _strings(each)
