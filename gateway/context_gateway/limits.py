"""Knows how much a model takes, and learns it from refusals.

    room = await limits.room(asker)
    async for piece in limits.answer(asker, room, await build(room), build, call):
        ...

Without a known limit, the model gets everything until its server refuses. After any 400 or 413 it
is asked once more, with less. What that shows holds for an hour, and only for the API key that has
caused it. Unless the server has said what was too much, it holds only for that chat: one of its old
messages may have been the reason. Nothing else changes a budget, so that windows keep their
beginnings.
"""

import logging
import time
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import AsyncExitStack, aclosing
from dataclasses import dataclass, replace
from typing import NamedTuple, TypeVar

from context_gateway.protocol.errors import ApiError, Json, Overflow
from context_gateway.protocol.refusals import images_allowed, names_images
from context_gateway.upstream import Upstream

logger = logging.getLogger(__name__)

ANSWER_SHARE, ANSWER_TOKENS_MAX = 0.25, 16_384
"""The room that a window leaves for the answer. A request's ceiling for it reserves nothing."""
RETRY_SHARE, BLIND_RETRY_SHARE = 0.95, 0.6
"""After a refusal the window shrinks to this share of what fits; to the second share of itself if
the server has not said what fits."""
BLIND_TOKENS_MIN = 1_000
"""A smaller window was refused for another reason than its size, unless the server says so."""
EXCESS_MAX = 2.0
"""The largest `Room.excess` that is learned. One odd text must not shrink all windows more."""
LESSON_S, LESSONS_MAX = 3600.0, 1_000

Piece = TypeVar("Piece")


class Asker(NamedTuple):
    """Who asks which model."""

    api_key: str
    """The caller's. The model's server gets it if the gateway has none."""
    model: str
    chat: str = ""
    """What its requests have in common."""


class Prompt(NamedTuple):
    """A request to the model."""

    body: Json
    tokens: int
    """Of its window, by our count."""
    images: int = 0


@dataclass(frozen=True, slots=True)
class Room:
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

    def after(self, error: ApiError, refused: Prompt, limit: int | None) -> "Room | None":
        """The room for a second try; None if less would not help. `limit` is the newest one."""
        if isinstance(error, Overflow):
            room = replace(self, limit=limit)
            if limit and error.prompt_tokens and refused.tokens:
                excess = error.prompt_tokens / refused.tokens / RETRY_SHARE
                return replace(room, excess=max(self.excess, excess))
            # Either the window or the ceiling is clearly too large for the limit that is new.
            budget = room.budget if limit != self.limit else None
            if budget and not budget / 2 < refused.tokens <= budget:
                return room
        elif error.reply is None or error.reply.status not in (400, 413):
            return None
        elif (images := images_allowed(error.message)) is not None and images < refused.images:
            return replace(self, images_max=images)
        elif refused.tokens < BLIND_TOKENS_MIN:
            return None
        budget_max = max(1, int(refused.tokens * BLIND_RETRY_SHARE))
        return replace(self, limit=limit, budget_max=budget_max)


class Limits:
    """The rooms of all models of one server. `tokens_max` is the operator's limit for them."""

    def __init__(self, upstream: Upstream, tokens_max: int | None) -> None:
        self._upstream = upstream
        self._tokens_max = tokens_max
        self._lessons: dict[Asker, tuple[Room, float]] = {}
        """Each with the time of its end. One without a `chat` holds for all."""

    async def room(self, asker: Asker) -> Room:
        """What is known now."""
        learned = self._lesson(asker) or self._lesson(asker._replace(chat="")) or Room()
        return replace(learned, limit=await self._limit(asker))

    async def answer(
        self,
        asker: Asker,
        room: Room,
        prompt: Prompt,
        rebuild: Callable[[Room], Awaitable[Prompt]],
        call: Callable[[Json], AsyncGenerator[Piece, None]],
    ) -> AsyncGenerator[Piece, None]:
        """What `call` yields for a prompt that was made for `room`, or else for a smaller one.
        If that does not help either, raises the first refusal."""
        async with AsyncExitStack() as calls:
            answer = await calls.enter_async_context(aclosing(call(prompt.body)))
            try:
                while (first := await anext(answer, None)) is not None and not first:
                    yield first  # An empty piece is a sign of life. The server may still refuse.
            except ApiError as refusal:
                if (smaller := room.after(refusal, prompt, await self._limit(asker))) is None:
                    raise
                is_explained = isinstance(refusal, Overflow) or names_images(refusal.message)
                if is_explained and not self._lesson(asker):
                    asker = asker._replace(chat="")
                try:
                    if (again := await rebuild(smaller)).body == prompt.body:
                        raise refusal
                    answer = await calls.enter_async_context(aclosing(call(again.body)))
                    while (first := await anext(answer, None)) is not None and not first:
                        yield first
                except ApiError as second:
                    if isinstance(second, Overflow) and second.reply and second is not refusal:
                        # The server has said it twice, so the next request begins with less.
                        self._learn(asker, smaller.after(second, again, smaller.limit) or smaller)
                    raise refusal if second.status < 500 else second from None
                self._learn(asker, smaller)
            if first is not None:
                yield first
            async for piece in answer:
                yield piece

    async def _limit(self, asker: Asker) -> int | None:
        named = await self._upstream.limit(asker.model, asker.api_key)
        return min(filter(None, (named, self._tokens_max)), default=None)

    def _lesson(self, asker: Asker) -> Room | None:
        room, until_s = self._lessons.get(asker, (None, 0.0))
        return room if time.monotonic() < until_s else None

    def _learn(self, asker: Asker, room: Room) -> None:
        room = replace(room, excess=min(room.excess, EXCESS_MAX))
        self._lessons.pop(asker, None)
        self._lessons[asker] = room, time.monotonic() + LESSON_S
        if len(self._lessons) > LESSONS_MAX:
            del self._lessons[next(iter(self._lessons))]
        images = "" if room.images_max is None else f" and {room.images_max} images"
        logger.warning(
            "The server has refused a request for %r. Its windows now have at most %s tokens%s.",
            *(asker.model, room.budget or "any number of", images),
        )


def _answer_room(limit: int) -> int:
    return min(int(limit * ANSWER_SHARE), ANSWER_TOKENS_MAX)
