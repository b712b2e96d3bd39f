"""Tracks how much input each model accepts, and learns that from the model server's errors.

    limits = await limit_tracker.limits(caller)
    async for piece in limit_tracker.answer(caller, limits, await build(limits), build, call):
        ...

If no limit is known, the model receives the whole history until its server rejects a request. After
a 400 or 413, the request is retried with a smaller prompt.

The limit that worked is remembered for an hour, but only for later requests of the same chat.
Otherwise one caller could provoke a misleading error, and so shrink everybody's windows.
"""

import logging
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from contextlib import aclosing
from dataclasses import dataclass, replace
from typing import NamedTuple, TypeVar

from context_gateway.admission import hold, in_thread_if_large, used_bytes
from context_gateway.protocol.errors import ApiError, Json, Overflow
from context_gateway.protocol.items import prefix_digests
from context_gateway.protocol.refusals import images_allowed
from context_gateway.upstream import Prompt, Upstream

# A caller can influence an error: the server may echo the request, and some texts have more tokens
# than we count. So a learned limit applies only to requests that contain the whole rejected
# request, and that would be rejected too. Nothing else changes a budget, which keeps the start of
# each window stable for the prompt cache.

logger = logging.getLogger(__name__)

ANSWER_SHARE, ANSWER_TOKENS_MAX = 0.25, 16_384
"""How much of a model's context length is kept free for its answer: the fraction `ANSWER_SHARE`,
but at most `ANSWER_TOKENS_MAX` tokens. A request's own `max_tokens` does not change this."""
RETRY_SHARE, BLIND_RETRY_SHARE = 0.95, 0.6
"""The factors that size the retry after the model server rejects a prompt as too long.

If the error states the token counts, the retry uses `RETRY_SHARE` of the size that would just fit.
Otherwise it uses `BLIND_RETRY_SHARE` of the rejected prompt's size.
"""
BLIND_TOKENS_MIN = 1_000
"""The minimum size in tokens of a prompt for which an unrecognized error from the model server
leads to a retry with less input. A smaller prompt was probably not rejected for its size."""
EXCESS_MAX = 2.0
"""The cap on the remembered ratio of the model's token count to the gateway's own count. A chat's
token budget is divided by that ratio, so the cap keeps one unusual text from shrinking it too
far."""
TRIES_MAX = 6
"""The maximum number of model calls for one request, when the server keeps rejecting the prompt as
too long."""
LEARNED_S, LEARNED_MAX = 3600.0, 10_000
"""Bounds on the cache of input limits learned from the model server's errors: an entry lasts
`LEARNED_S` seconds, and there are at most `LEARNED_MAX` entries."""

Piece = TypeVar("Piece")


class Caller(NamedTuple):
    """Identifies the API key, model and chat of a request. An input limit learned from the model
    server's error is reused only for requests in which all three are the same."""

    api_key: str
    """The caller's API key. It is forwarded to the model server if the gateway has neither a store
    nor its own key for that server."""
    model: str
    chat: object
    """A JSON value that is the same for all requests of the chat: the chat's id, or else its user
    and request settings."""
    history: Sequence[Json] = ()
    """The request's messages, which identify a chat that has no id."""

    async def digests(self) -> list[bytes]:
        """Return hashes that identify this request and the earlier requests of its chat. Entry n
        covers the API key, the model, the chat and the first n messages."""
        seed = [self.api_key.encode(errors="surrogateescape"), self.model, self.chat]
        return await in_thread_if_large(lambda: prefix_digests(seed, self.history))


@dataclass(frozen=True, slots=True)
class ModelLimits:
    """The limits on tokens and images for a request to one model."""

    limit: int | None = None
    """The model's context length in its own tokens, including the answer. None unless the model
    server or `--context-tokens` states it."""
    excess: float = 1.0
    """The ratio of the model's token count to the gateway's count for the same prompt."""
    budget_max: int | None = None
    """A guessed upper bound for the window's size in tokens, or None. It is set after the model
    server has rejected a prompt without saying how many tokens it accepts."""
    images_max: int | None = None

    @property
    def budget(self) -> int | None:
        """The token budget for a window, as the gateway counts tokens, after reserving room for the
        answer. None if no limit is known."""
        named = self.limit and int((self.limit - _answer_room(self.limit)) / self.excess)
        return min(filter(None, (named, self.budget_max)), default=None)

    @property
    def utmost(self) -> int | None:
        """The largest possible window budget, which leaves room for only a short answer. None if
        the model's limit is unknown, or if the budget had to be guessed."""
        is_known = self.limit and not self.budget_max
        return int((self.limit or 0) * RETRY_SHARE / self.excess) if is_known else None

    def ceiling(self, wanted: int, window_tokens: int) -> int:
        """Return the `max_tokens` to send to the model: `wanted`, reduced if necessary to fit
        beside a prompt of `window_tokens`. vLLM rejects a request if its longest possible answer
        would not fit."""
        if self.limit is None:
            return wanted
        counted = int(window_tokens * self.excess)
        least = max(1, min(_answer_room(self.limit), self.limit - counted))
        return min(wanted, max(least, self.limit - counted * 5 // 4))

    def after(self, error: ApiError, refused: Prompt, limit: int | None) -> "ModelLimits | None":
        """Return tighter limits for retrying the prompt `refused` after `error`, or None if a
        smaller prompt would not help. `limit` is the latest known context length."""
        if isinstance(error, Overflow):
            limits = replace(self, limit=limit)
            if limit and error.prompt_tokens and refused.tokens:
                excess = error.prompt_tokens / refused.tokens / RETRY_SHARE
                return replace(limits, excess=max(self.excess, excess))
            # A newly learned limit explains the error if the window exceeds its budget, or is so
            # small that the output token limit must have been the cause.
            budget = limits.budget if limit != self.limit else None
            if budget and not budget / 2 < refused.tokens <= budget:
                return limits
        elif error.reply is None or error.reply.status not in (400, 413):
            return None
        elif "stream_options" in error.message:
            return None  # The server rejected this field, not the prompt's size.
        elif (images := images_allowed(error.message)) is not None and images < refused.images:
            return replace(self, images_max=images)
        elif refused.tokens < BLIND_TOKENS_MIN:
            return None
        budget_max = max(1, int(refused.tokens * BLIND_RETRY_SHARE))
        return replace(self, limit=limit, budget_max=budget_max)


class _Learned(NamedTuple):
    limits: ModelLimits
    listed_limit: int | None
    """The model's context length according to `/v1/models` at the time when this entry was cached.
    If the server later reports a different length, the entry is ignored."""
    until_s: float


class LimitTracker:
    """Tracks the limits of all models on one server, and retries rejected prompts with less input.
    `tokens_max` is the upper bound from `--context-tokens`."""

    def __init__(self, upstream: Upstream, tokens_max: int | None) -> None:
        self._upstream = upstream
        self._tokens_max = tokens_max
        self._learned: dict[bytes, _Learned] = {}
        """The input limits that worked after the model server had rejected a request, keyed by the
        hash of that request, oldest first."""

    async def limits(self, caller: Caller) -> ModelLimits:
        """Return the input limits for this request's model. If the server has rejected an earlier
        request of the same chat, these are the tighter limits with which the retry succeeded."""
        listed, now_s = await self._listed_limit(caller), time.monotonic()
        while self._learned and self._learned[oldest := next(iter(self._learned))].until_s < now_s:
            del self._learned[oldest]
        digests = await caller.digests() if self._learned else []
        learned = next(filter(None, map(self._learned.get, reversed(digests))), None)
        return learned.limits if learned and learned.listed_limit == listed else ModelLimits(listed)

    async def answer(
        self,
        caller: Caller,
        limits: ModelLimits,
        prompt: Prompt,
        rebuild: Callable[[ModelLimits], Awaitable[Prompt]],
        call: Callable[[Prompt], AsyncGenerator[Piece, None]],
    ) -> AsyncGenerator[Piece, None]:
        """Call the model with `prompt`, which was built for `limits`, and yield what `call` yields.

        If the server rejects the prompt, `rebuild` makes a smaller one for a retry, and the limits
        that succeed are remembered. If retrying does not help, the first error is raised.
        """
        refusals: list[ApiError] = []
        while True:
            async with aclosing(call(prompt)) as answer:
                try:
                    while (first := await anext(answer, None)) is not None and not first:
                        yield first  # This is only a keep-alive, so an error may still follow.
                except ApiError as error:
                    refusals.append(error)
                else:
                    if refusals:
                        await self._learn(caller, limits)
                    if first is not None:
                        yield first
                    async for piece in answer:
                        yield piece
                    return
            limits = self._smaller_limits(limits, prompt, refusals)
            prompt = await _smaller_prompt(limits, prompt, rebuild, refusals[0])

    def _smaller_limits(
        self, limits: ModelLimits, refused: Prompt, refusals: list[ApiError]
    ) -> ModelLimits:
        """Return tighter limits for retrying the rejected prompt `refused`. `refusals` are the
        server's errors so far; one of them is raised if another retry would be pointless."""
        first, last = refusals[0], refusals[-1]
        named = last.limit if isinstance(last, Overflow) else None
        smaller = limits.after(last, refused, self._capped(named or limits.limit))
        if smaller is None or not (last is first or isinstance(last, Overflow)):
            raise last if last.status >= 500 else first
        if len(refusals) == TRIES_MAX:
            raise first
        return smaller

    async def _listed_limit(self, caller: Caller) -> int | None:
        return self._capped(await self._upstream.limit(caller.model, caller.api_key))

    def _capped(self, limit: int | None) -> int | None:
        return min(filter(None, (limit, self._tokens_max)), default=None)

    async def _learn(self, caller: Caller, limits: ModelLimits) -> None:
        limits = replace(limits, excess=min(limits.excess, EXCESS_MAX))
        listed, digest = await self._listed_limit(caller), (await caller.digests())[-1]
        self._learned.pop(digest, None)
        self._learned[digest] = _Learned(limits, listed, time.monotonic() + LEARNED_S)
        if len(self._learned) > LEARNED_MAX:
            del self._learned[next(iter(self._learned))]
        images = "" if limits.images_max is None else f" and {limits.images_max} images"
        logger.warning(
            "The server has refused a request for %r. For an hour, the windows of that chat have at"
            " most %s tokens%s. The model's limit is taken to be %s.",
            *(caller.model, limits.budget or "any number of", images, limits.limit or "unknown"),
        )


async def _smaller_prompt(
    limits: ModelLimits,
    refused: Prompt,
    rebuild: Callable[[ModelLimits], Awaitable[Prompt]],
    refusal: ApiError,
) -> Prompt:
    """Rebuild the prompt for tighter `limits`. Raises `refusal`, the server's original error, if no
    prompt fits them or if the prompt is unchanged."""
    hold(used_bytes())  # Reserve memory again: it was released when the first window was sent.
    try:
        prompt = await rebuild(limits)
    except ApiError as error:
        raise error if error.status >= 500 else refusal from None
    if prompt.checksum == refused.checksum:
        raise refusal
    return prompt


def _answer_room(limit: int) -> int:
    return min(int(limit * ANSWER_SHARE), ANSWER_TOKENS_MAX)
