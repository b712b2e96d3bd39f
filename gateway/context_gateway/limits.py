"""Knows how much a model takes, and learns it from refusals.

    limits = await limit_tracker.limits(caller)
    async for piece in limit_tracker.answer(caller, limits, await build(limits), build, call):
        ...

Without a known limit, the model gets everything until its server refuses. After any 400 or 413 it
is asked again, with less.

What worked is remembered for an hour, but only for that chat. A caller can influence a refusal: the
server may quote the request, and some texts have more tokens than we count. So a learned limit
applies only to a request that contains all of the refused one, and would be refused as well.
Nothing else changes a budget, so that windows keep their beginnings.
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

logger = logging.getLogger(__name__)

ANSWER_SHARE, ANSWER_TOKENS_MAX = 0.25, 16_384
"""The room that a window leaves for the answer. A request's ceiling for it reserves nothing."""
RETRY_SHARE, BLIND_RETRY_SHARE = 0.95, 0.6
"""After a refusal the window shrinks to this share of what fits; to the second share of itself if
the server has not said what fits."""
BLIND_TOKENS_MIN = 1_000
"""A smaller window was refused for another reason than its size, unless the server says so."""
EXCESS_MAX = 2.0
"""The largest `ModelLimits.excess` that is learned. One odd text must not shrink a whole chat
more."""
TRIES_MAX = 6
"""Calls for one request, as long as the server says that the prompt is too long."""
LEARNED_S, LEARNED_MAX = 3600.0, 10_000
"""How long a learned limit holds, and for how many chats one is remembered."""

Piece = TypeVar("Piece")


class Caller(NamedTuple):
    """Who asks which model, and in which chat."""

    api_key: str
    """The caller's. The model's server gets it if the gateway has none."""
    model: str
    chat: object
    """JSON that all requests of the chat share: its id, or else its user and its settings."""
    history: Sequence[Json] = ()
    """The messages of a chat that has no id."""

    async def digests(self) -> list[bytes]:
        """A hash for each beginning of the history. The last one stands for the whole request."""
        seed = [self.api_key.encode(errors="surrogateescape"), self.model, self.chat]
        return await in_thread_if_large(lambda: prefix_digests(seed, self.history))


@dataclass(frozen=True, slots=True)
class ModelLimits:
    """What a request to one model may have."""

    limit: int | None = None
    """In the model's tokens, with the answer; None unless its server or the operator names it."""
    excess: float = 1.0
    """The model's count for each token of ours."""
    budget_max: int | None = None
    """In our tokens, from a refusal that has named no size."""
    images_max: int | None = None

    @property
    def budget(self) -> int | None:
        """For a window, in our tokens. None if any size may fit."""
        named = self.limit and int((self.limit - _answer_room(self.limit)) / self.excess)
        return min(filter(None, (named, self.budget_max)), default=None)

    @property
    def utmost(self) -> int | None:
        """The budget that leaves room only for a short answer; None if it is not known."""
        is_known = self.limit and not self.budget_max
        return int((self.limit or 0) * RETRY_SHARE / self.excess) if is_known else None

    def ceiling(self, wanted: int, window_tokens: int) -> int:
        """A request's maximum for the answer, lowered to what the window leaves. vLLM refuses a
        request whose longest answer would not fit."""
        if self.limit is None:
            return wanted
        counted = int(window_tokens * self.excess)
        least = max(1, min(_answer_room(self.limit), self.limit - counted))
        return min(wanted, max(least, self.limit - counted * 5 // 4))

    def after(self, error: ApiError, refused: Prompt, limit: int | None) -> "ModelLimits | None":
        """The room for a second try; None if less would not help. `limit` is the newest one."""
        if isinstance(error, Overflow):
            limits = replace(self, limit=limit)
            if limit and error.prompt_tokens and refused.tokens:
                excess = error.prompt_tokens / refused.tokens / RETRY_SHARE
                return replace(limits, excess=max(self.excess, excess))
            # Either the window or the ceiling is clearly too large for the limit that is new.
            budget = limits.budget if limit != self.limit else None
            if budget and not budget / 2 < refused.tokens <= budget:
                return limits
        elif error.reply is None or error.reply.status not in (400, 413):
            return None
        elif "stream_options" in error.message:
            return None  # The server does not know this field.
        elif (images := images_allowed(error.message)) is not None and images < refused.images:
            return replace(self, images_max=images)
        elif refused.tokens < BLIND_TOKENS_MIN:
            return None
        budget_max = max(1, int(refused.tokens * BLIND_RETRY_SHARE))
        return replace(self, limit=limit, budget_max=budget_max)


class _Learned(NamedTuple):
    limits: ModelLimits
    listed_limit: int | None
    """What the server listed at the time. If that changes, the room no longer holds."""
    until_s: float


class LimitTracker:
    """The rooms of all models of one server. `tokens_max` is the operator's limit for them."""

    def __init__(self, upstream: Upstream, tokens_max: int | None) -> None:
        self._upstream = upstream
        self._tokens_max = tokens_max
        self._learned: dict[bytes, _Learned] = {}
        """By the digest of the refused request, the oldest first."""

    async def limits(self, caller: Caller) -> ModelLimits:
        """What is known now about the model, in this caller's chat."""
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
        """What `call` yields for a prompt that was made for `limits`, or else for a smaller one.
        If that does not help either, raises the first refusal."""
        refusals: list[ApiError] = []
        while True:
            async with aclosing(call(prompt)) as answer:
                try:
                    while (first := await anext(answer, None)) is not None and not first:
                        yield first  # An empty piece is a sign of life. A refusal may follow.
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
        """The room for the next try. Raises the caller's error if there is none."""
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
    """Raises `refusal` if this room allows no prompt, or only the refused one."""
    hold(used_bytes())  # The memory for the first window was freed when that was sent.
    try:
        prompt = await rebuild(limits)
    except ApiError as error:
        raise error if error.status >= 500 else refusal from None
    if prompt.checksum == refused.checksum:
        raise refusal
    return prompt


def _answer_room(limit: int) -> int:
    return min(int(limit * ANSWER_SHARE), ANSWER_TOKENS_MAX)
