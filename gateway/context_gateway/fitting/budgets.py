"""Chooses the budget for one request's window.

A history that leaves room for its answer is sent whole. Otherwise a chat keeps its budget from one
compaction to the next, because another budget would move the start of the window, and so invalidate
the model server's prompt cache.
"""

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from itertools import takewhile

from context_gateway.fitting.checks import is_last_message_cut
from context_gateway.fitting.fitter import Fitter
from context_gateway.fitting.limits import RATIO_MIN, Compaction, ModelLimits
from context_gateway.protocol.errors import Json, Overflow
from context_gateway.protocol.histories import (
    ends_with_question,
    ends_with_user,
    is_summary_request,
    is_system,
)
from context_windows import FittedWindow

BUDGET_TOLERANCE = 0.05
"""A chat's budget is corrected only if it is wrong by more than this fraction, because the whole
history must then be replayed."""
SHORT_ANSWER_SHARE, SHORTEST_ANSWER_TOKENS = 0.25, 64
"""How far the room for the answer gives way: to `SHORT_ANSWER_SHARE` of its usual size for the
previous turn or the question, and to `SHORTEST_ANSWER_TOKENS` if the question needs even more."""

_COUNTED_SETTINGS = ("model", "instructions", "tools", "tokenizer")
_SUMMARY_RATIOS: Json = {"trigger_ratio": 1, "target_ratio": 0.95}
"""No turn follows a request for a summary, so its window needs no room to grow."""

Count = Callable[[Json], Awaitable[int]]
"""A function that asks the model server for the number of tokens in a request. It returns 0 if the
server does not say."""


class RequestFitter:
    """Fits one request's `history` within a model's limits.

    `named` is the window policy, and `budget_max` a bound on the budget besides the policy's own.
    `given` are arguments for the library's `fit`. Methods raise `ApiError`.
    """

    def __init__(
        self,
        fitter: Fitter,
        named: Json | None,
        history: Sequence[Json],
        given: Json,
        budget_max: int | None = None,
    ) -> None:
        self.is_summary = is_summary_request(history, given.get("instructions"), given.get("tools"))
        """Whether an app asks for a summary of its chat. Only then may the question be cut."""
        self._fitter, self._named, self._history = fitter, named, history
        self._system = [*takewhile(is_system, history)]
        self._given = given | _SUMMARY_RATIOS if self.is_summary else given
        bounds = budget_max, (named or {}).get("token_budget")
        self._budget_max: int | None = min(filter(None, bounds), default=None)

    async def with_fixed_tokens(self, limits: ModelLimits) -> ModelLimits:
        """Return `limits` with the size of the request's system prompt and tools."""
        settings = (self._named or {}) | self._given
        has_fixed = self._system or settings.get("instructions") or settings.get("tools")
        if not (limits.limit and has_fixed):
            return replace(limits, fixed_tokens=0)
        given = {name: settings.get(name) for name in _COUNTED_SETTINGS}
        return replace(limits, fixed_tokens=await self._fitter.count(self._system, **given))

    async def fit(
        self, limits: ModelLimits, count: Count | None = None
    ) -> tuple[ModelLimits, FittedWindow[Json]]:
        """Return the window, and `limits` with what has become known about the request. With
        `count`, the model server is asked before a chat first loses a message, or its question."""
        limits, before = await self.with_fixed_tokens(limits), limits.compaction
        budget = before.budget if before else limits.steady_budget
        window = await self._window(limits, budget)
        if budget is None:
            return limits, window
        if before is None and _may_fit_whole(limits, window):
            whole = await self._window(limits, None)
            if not limits.may_cut:  # Ollama runs the model to count, so it is asked only below.
                limits, count = await _recounted(limits, whole, count), None
            if whole.used_tokens <= (limits.budget or 0) and not _removed(whole):
                return limits, whole
        if count and (window.over_budget or self._cuts_user(window)):
            least = [*self._system, *self._history[len(self._system) :][-1:]]
            smallest = await self._fitter.fit(least, self._named, **self._given)
            limits = await _recounted(limits, smallest, count)
        if _needs_new_budget(limits, budget, window):
            budget = limits.steady_budget or budget
            window = await self._window(limits, budget)
        if limits.is_exceeded_by(limits.fixed_tokens):
            raise Overflow("Shorten the instructions or the tools.", limits.limit)
        removed = _removed(window)
        limits = replace(limits, compaction=Compaction(budget, removed) if removed else None)
        return limits, await self._with_last_turns(limits, window)

    def lacks_question(self, window: FittedWindow[Json]) -> bool:
        """Whether the history ends with a question that must be whole, but is not."""
        return self._cuts_user(window) and ends_with_question(self._history)

    async def _with_last_turns(
        self, limits: ModelLimits, window: FittedWindow[Json]
    ) -> FittedWindow[Json]:
        """Return `window`, or a larger one at the answer's expense if that restores the last user
        message or the previous turn."""
        short = int(limits.reserve * SHORT_ANSWER_SHARE)
        if self.lacks_question(window):
            # A whole question matters more than the policy's budget.
            for answer_tokens in (short, min(short, SHORTEST_ANSWER_TOKENS)):
                window = await self._fit(limits, limits.budget_leaving(answer_tokens))
                if not self.lacks_question(window):
                    break
        elif self.is_summary and is_last_message_cut(window):
            larger = await self._fit(limits, limits.budget_leaving(short))
            if not is_last_message_cut(larger):
                return larger
        elif self._losses(window):
            larger = await self._window(limits, limits.budget_leaving(short))
            if self._losses(larger) < self._losses(window):
                return larger
        return window

    def _losses(self, window: FittedWindow[Json]) -> int:
        return self._cuts_user(window) + self._lacks_previous_answer(window)

    def _cuts_user(self, window: FittedWindow[Json]) -> bool:
        """Whether the history ends with a question or with command output, and that is cut."""
        return ends_with_user(self._history) and is_last_message_cut(window) and not self.is_summary

    def _lacks_previous_answer(self, window: FittedWindow[Json]) -> bool:
        if not ends_with_user(self._history):
            return False
        earlier = reversed(range(len(self._history)))
        index = next((at for at in earlier if self._history[at].get("role") == "assistant"), -1)
        return any(each["index"] == index and each["code"] == "evicted" for each in window.omitted)

    async def _window(self, limits: ModelLimits, budget: int | None) -> FittedWindow[Json]:
        return await self._fit(limits, min(filter(None, (budget, self._budget_max)), default=None))

    async def _fit(self, limits: ModelLimits, budget: int | None) -> FittedWindow[Json]:
        # The library would reject a budget below the tools, but their count may be too high.
        budget = budget and max(budget, limits.fixed_tokens + 1)
        return await self._fitter.fit(self._history, self._named, budget=budget, **self._given)


async def _recounted(
    limits: ModelLimits, window: FittedWindow[Json], count: Count | None
) -> ModelLimits:
    """Return `limits` with the server's own count of `window`, if that may let the window fit."""
    is_in_doubt = (limits.budget or 0) < window.used_tokens <= (limits.limit or 0) / RATIO_MIN
    if count is None or not is_in_doubt:
        return limits
    # Unlike the usage of an answer, this is never the count of a truncated prompt.
    counted = await count(window.request)
    exact = replace(limits, may_cut=False).with_count(window.used_tokens, counted)
    return replace(limits, token_ratio=exact.token_ratio)


def _removed(window: FittedWindow[Json]) -> int:
    return sum(each["code"] in ("evicted", "shortened", "cleared") for each in window.omitted)


def _may_fit_whole(limits: ModelLimits, window: FittedWindow[Json]) -> bool:
    """Whether the history is too long for `window`, but may fit by the model's own count."""
    tokens = window.used_tokens + window.left_out_tokens
    ratio_min = limits.token_ratio if limits.may_cut else RATIO_MIN
    is_too_long = window.over_budget or _removed(window) > 0
    return is_too_long and tokens * ratio_min <= (limits.limit or 0)


def _needs_new_budget(limits: ModelLimits, budget: int, window: FittedWindow[Json]) -> bool:
    """Whether `window`, which was built with `budget`, must be built again for `limits`."""
    allowed, before = limits.budget or budget, limits.compaction
    has_moved = before is None or before.removed != _removed(window)
    is_inexact = abs(budget / allowed - 1) > BUDGET_TOLERANCE
    return window.used_tokens > allowed or (has_moved and is_inexact)
