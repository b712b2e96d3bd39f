"""Tracks how much input a model accepts in each chat, from the model server's errors and counts.

    limits = await limit_tracker.limits(caller, max_tokens)
    limits, prompt = await build(limits)
    async for piece in limit_tracker.answer(caller, limits, prompt, build, call):
        ...
    limit_tracker.learn(caller, limits, prompt.tokens, usage)

If no limit is known, the model receives the whole history until its server rejects a request. After
a 400, 413 or 422, the request is retried with a smaller prompt.

What a request reveals is remembered for an hour, but only for later requests of the same chat.
Otherwise one caller could provoke a misleading error, and so shrink everybody's windows.
"""

import logging
import math
import time
from collections import OrderedDict
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from contextlib import aclosing
from dataclasses import dataclass, replace
from typing import NamedTuple

from context_gateway.base.admission import hold, in_thread_if_large, used_bytes
from context_gateway.protocol.chunks import read_usage
from context_gateway.protocol.errors import ApiError, ContextFull, Json, Overflow
from context_gateway.protocol.histories import lasting_messages
from context_gateway.protocol.items import prefix_digests
from context_gateway.protocol.refusals import ceiling_allowed, images_allowed
from context_gateway.protocol.usage import estimated_tokens
from context_gateway.upstream.call_queue import CallQueue
from context_gateway.upstream.client import Prompt, Upstream

# A caller can influence an error: the server may echo the request, and some texts have more tokens
# than we count. So what is learned applies only to requests that continue the earlier request.

logger = logging.getLogger(__name__)

ANSWER_SHARE, ANSWER_TOKENS_MAX = 0.25, 16_384
"""How much is kept free for the answer: `ANSWER_SHARE` of what the system prompt and the tools
leave of the limit, but at most `ANSWER_TOKENS_MAX` tokens, and at most the request's ceiling."""
RETRY_SHARE, BLIND_RETRY_SHARE = 0.95, 0.6
"""The factors that size the retry after the model server rejects a prompt as too long.

If the error states the token counts, the retry uses `RETRY_SHARE` of the size that would just fit.
Otherwise it uses `BLIND_RETRY_SHARE` of the rejected prompt's size.
"""
BLIND_TOKENS_MIN = 1_000
"""The minimum size in tokens of a prompt for which an unrecognized error from the model server
leads to a retry with less input. A smaller prompt was probably not rejected for its size."""
RATIO_MIN, RATIO_MAX = 0.25, 2.0
"""The bounds of a remembered token ratio, so that one unusual text cannot distort a chat's budget
too far."""
CUTTING_RATIO_MIN = 0.7
"""The lower bound for a server that may truncate prompts, where too large a budget causes no error.
It allows for the margin in the gateway's estimates, and no more."""
RATIO_STEP = 1.02
"""For a compacted window, the token ratio is rounded up to a power of this number."""
SAMPLE_TOKENS_MIN = 500
"""The smallest prompt whose token ratio is remembered. A smaller one is mostly template markup."""
TRIES_MAX = 6
"""The maximum number of model calls for one request."""
LEARNED_S, LEARNED_MAX = 3600.0, 10_000
"""Bounds on the cache of learned limits: an entry lasts `LEARNED_S` seconds, and there are at most
`LEARNED_MAX` entries."""


class Caller(NamedTuple):
    """Identifies the API key, model and chat of a request. Learned limits are reused only for
    requests in which all three are the same."""

    api_key: str
    """The caller's API key. It is forwarded to the model server if the gateway has neither a store
    nor its own key for that server."""
    model: str
    digests: Sequence[bytes] = ()
    """Hashes that identify this request and the earlier requests of its chat."""

    async def in_chat(self, chat: object, history: Sequence[Json] = ()) -> Caller:
        """Return a copy with `digests`. `chat` is a JSON value that is the same for all requests of
        the chat: its id, or else its user and settings. Without an id, `history` is needed too."""
        seed = [self.api_key.encode(errors="surrogateescape"), self.model, chat]
        digests = await in_thread_if_large(lambda: prefix_digests(seed, history))
        return self._replace(digests=digests)

    async def with_history(self, names: Json, settings: object, history: Sequence[Json]) -> Caller:
        """`in_chat` for a request that carries its history. `names` has its `user` and `session`.

        Without these, all of the history must match, because anybody could have sent a part of it.
        """
        is_named = "session" in names or "user" in names
        compared = lasting_messages(history) if is_named else history
        return await self.in_chat([names, settings], compared)


class Compaction(NamedTuple):
    """Describes a window that lacks part of its history."""

    budget: int
    removed: int
    """The number of messages that are missing or shortened. It changes with each compaction."""


@dataclass(frozen=True, slots=True)
class ModelLimits:
    """The limits on tokens and images for one request. Limits and ceilings are in the model's
    tokens. Budgets and the sizes of windows are in tokens as the gateway counts them."""

    limit: int | None = None
    """The model's context length, including the answer. None unless the model server or
    `--context-tokens` states it."""
    listed_limit: int | None = None
    """`limit` without what errors have revealed. If it changes, all that was learned is dropped."""
    may_cut: bool = True
    """False if the server is known to reject a prompt above `limit`, and not to truncate it."""
    token_ratio: float = 1.0
    """The model's token count divided by the gateway's, for the chat's latest prompt."""
    budget_max: int | None = None
    """A guessed upper bound for the budget, or None. It is set after the model server has rejected
    a prompt without saying how many tokens it accepts."""
    images_max: int | None = None
    ceiling_max: int | None = None
    """The largest `max_tokens` to send, after the model server has rejected a larger one."""
    max_tokens: int | None = None
    """The request's own ceiling for the answer."""
    fixed_tokens: int = 0
    """The size of the system prompt and the tools."""
    compaction: Compaction | None = None
    """The state of the chat's latest window. None if that window was whole, or is unknown."""

    @property
    def reserve(self) -> int:
        """The number of tokens that are kept free for the answer."""
        rest = max(0, (self.limit or 0) - self.fixed_tokens * self.token_ratio)
        ceilings = filter(None, (self.max_tokens, self.ceiling_max))
        return min(int(rest * ANSWER_SHARE), ANSWER_TOKENS_MAX, *ceilings)

    @property
    def budget(self) -> int | None:
        """The largest window that leaves `reserve` free, or None if no limit is known."""
        return self.budget_leaving(self.reserve)

    @property
    def steady_budget(self) -> int | None:
        """`budget`, rounded down by at most `RATIO_STEP`. A slightly different ratio, in the next
        request or at another gateway, then usually gives the same window."""
        steps = math.ceil(math.log(self.token_ratio, RATIO_STEP))
        return replace(self, token_ratio=RATIO_STEP**steps).budget

    def budget_leaving(self, answer_tokens: int) -> int | None:
        """Return the largest window that leaves `answer_tokens` free, or None if there is no
        limit."""
        named = self.limit and max(1, int((self.limit - answer_tokens) / self.token_ratio))
        return min(filter(None, (named, self.budget_max)), default=None)

    def is_exceeded_by(self, window_tokens: int) -> bool:
        """Whether a window of this size is too long even without an answer."""
        return self.limit is not None and window_tokens * self.token_ratio > self.limit

    def ceiling(self, wanted: int, window_tokens: int) -> int:
        """Return the `max_tokens` to send to the model: `wanted`, reduced if necessary to fit
        beside a prompt of `window_tokens`. vLLM rejects a request if its longest possible answer
        would not fit."""
        wanted = min(wanted, self.ceiling_max or wanted)
        if self.limit is None:
            return wanted
        counted = math.ceil(window_tokens * self.token_ratio)
        least = max(1, min(self.reserve, self.limit - counted))
        return min(wanted, max(least, self.limit - counted * 5 // 4))

    def with_count(self, window_tokens: int, counted: int) -> ModelLimits:
        """Return these limits with the token ratio of a window in which the model server has
        `counted` so many tokens. A count that says nothing, or may be wrong, is ignored."""
        if counted <= 0 or window_tokens < SAMPLE_TOKENS_MIN:
            return self
        ratio = min(counted, RATIO_MAX * window_tokens) / window_tokens
        # Ollama reports the count after it has truncated the prompt.
        if self.may_cut and window_tokens * RATIO_MAX > (self.limit or 0):
            return replace(self, token_ratio=max(ratio, min(self.token_ratio, RATIO_MAX)))
        least = CUTTING_RATIO_MIN if self.may_cut else RATIO_MIN
        return replace(self, token_ratio=max(ratio, least))

    def after(self, error: ApiError, refused: Prompt, limit: int | None) -> ModelLimits | None:
        """Return tighter limits for retrying the prompt `refused` after `error`, or None if they
        would not help. `limit` is the latest known context length."""
        limits = replace(self, limit=limit)
        if isinstance(error, Overflow):
            if explained := limits._after_overflow(error, refused, is_new=limit != self.limit):
                return explained
        elif error.reply is None or error.reply.status not in (400, 413, 422):
            return None
        if ceiling_max := ceiling_allowed(error.server_text, refused.max_tokens):
            return replace(limits, ceiling_max=ceiling_max)
        if not isinstance(error, Overflow):
            if "stream_options" in error.message:
                return None  # The server rejected this field, not the prompt's size.
            if (images := images_allowed(error.message)) is not None and images < refused.images:
                return replace(self, images_max=images)
            if refused.tokens < BLIND_TOKENS_MIN:
                return None
        return replace(limits, budget_max=max(1, int(refused.tokens * BLIND_RETRY_SHARE)))

    def _after_overflow(
        self, error: Overflow, refused: Prompt, *, is_new: bool
    ) -> ModelLimits | None:
        """Return limits for a retry if the numbers in `error` explain it, and otherwise None.
        `is_new` says whether `limit` was unknown when the prompt was built."""
        if not (self.limit and (budget := self.budget)):
            return None
        if error.prompt_tokens and refused.tokens:
            is_ceiling_alone = is_new and error.prompt_tokens < self.limit
            ratio = error.prompt_tokens / refused.tokens / (1 if is_ceiling_alone else RETRY_SHARE)
            return replace(self, token_ratio=max(self.token_ratio, ratio))
        wanted = refused.max_tokens or 0
        is_too_much = refused.tokens > budget or self.ceiling(wanted, refused.tokens) < wanted
        # A prompt this far below the limit was not rejected for its size.
        return self if is_new and (is_too_much or refused.tokens <= budget / 2) else None


Build = Callable[[ModelLimits], Awaitable[tuple[ModelLimits, Prompt]]]
"""A function that builds a request's prompt within some limits. It returns the limits too, with
what it has found out about the request."""


class _Learned(NamedTuple):
    limits: ModelLimits
    until_s: float


class LimitTracker:
    """Tracks the limits of all models on one server, and retries the calls that it rejects.
    `tokens_max` is the upper bound from `--context-tokens`."""

    def __init__(self, upstream: Upstream, queue: CallQueue, tokens_max: int | None) -> None:
        self._upstream, self._queue = upstream, queue
        self._tokens_max = tokens_max
        self._learned: dict[int, OrderedDict[bytes, _Learned]] = {}
        """The entries of each API key by the hash of their request, in the order of eviction."""
        self._count = 0

    async def limits(self, caller: Caller, max_tokens: int | None) -> ModelLimits:
        """Return the limits for a request with the ceiling `max_tokens`, including what earlier
        requests of its chat have revealed."""
        listed, learned = await self._listed_limit(caller), self._find(caller)
        is_valid = learned and learned.limits.listed_limit == listed
        limits = learned.limits if learned and is_valid else ModelLimits(listed, listed)
        if limits.max_tokens != max_tokens:  # The refused ceiling may have been another caller's.
            limits = replace(limits, ceiling_max=None)
        may_cut = self._upstream.cuts_silently or not self._upstream.is_strict
        return replace(limits, may_cut=may_cut, max_tokens=max_tokens)

    async def answer[Piece](
        self,
        caller: Caller,
        limits: ModelLimits,
        prompt: Prompt,
        rebuild: Build,
        call: Callable[[Prompt], AsyncGenerator[Piece]],
        *,
        may_shrink: bool,
        discard: Callable[[], None] | None = None,
    ) -> AsyncGenerator[Piece]:
        """Call the model with `prompt`, which was built for `limits`, and yield what `call` yields.

        If the server rejects the prompt and `may_shrink` is set, `rebuild` makes a smaller one for
        a retry. If retrying does not help, the first error is raised. A call that fails because
        other calls have filled the server's context is repeated alone. After the first piece, that
        needs `discard`, which must drop the pieces so far.
        """
        refusals, share = list[ApiError](), _share(limits, prompt)
        for tries_left in reversed(range(TRIES_MAX)):
            has_begun = False
            try:
                async with (
                    self._queue.turn(caller.api_key, share) as turn,
                    aclosing(call(prompt)) as sent,
                ):
                    async for piece in sent:
                        if piece and not has_begun:  # An empty piece is only a keep-alive.
                            has_begun = True
                            if refusals:
                                await self._learn_refusal(caller, limits)
                        with self._queue.waiting_for_caller(turn):
                            yield piece
                return
            except ContextFull as error:
                self._queue.enable()
                if not tries_left or (has_begun and discard is None):
                    raise
                if discard is not None:
                    discard()
                limits, prompt = await _rebuilt(limits, rebuild, error)
                share = 1.0
            except ApiError as error:
                if has_begun or not may_shrink:
                    raise
                refusals.append(error)
                limits, refused = self._tighter_limits(limits, prompt, refusals), prompt
                if not tries_left:
                    raise refusals[0] from None
                limits, prompt = await _rebuilt(limits, rebuild, refusals[0])
                if prompt.checksum == refused.checksum:
                    raise refusals[0] from None

    def learn(
        self, caller: Caller, limits: ModelLimits, window_tokens: int, usage: Json | None
    ) -> None:
        """Remember the token ratio and the window's state after an answer with this `usage`.
        `window_tokens` is 0 if the request was not fitted."""
        if limits.limit is None or (window_tokens < SAMPLE_TOKENS_MIN and not limits.compaction):
            return
        counts = read_usage(usage)
        limits = limits.with_count(window_tokens, counts.prompt_tokens if counts else 0)
        # A guess must expire even if the chat goes on.
        guess = self._find(caller) if limits.budget_max or limits.images_max is not None else None
        until_s = guess.until_s if guess else time.monotonic() + LEARNED_S
        self._remember(caller, _Learned(limits, until_s))

    def _tighter_limits(
        self, limits: ModelLimits, refused: Prompt, refusals: list[ApiError]
    ) -> ModelLimits:
        """Return tighter limits for retrying the rejected prompt `refused`. `refusals` are the
        server's errors so far; one of them is raised if another retry would be pointless."""
        first, last = refusals[0], refusals[-1]
        named = last.limit if isinstance(last, Overflow) else None
        tighter = limits.after(last, refused, self._capped(named or limits.limit))
        is_understood = isinstance(last, Overflow) or (
            tighter is not None and tighter.ceiling_max != limits.ceiling_max
        )
        if tighter is None or not (last is first or is_understood):
            raise last if last.status >= 500 else first
        return tighter

    async def _listed_limit(self, caller: Caller) -> int | None:
        return self._capped(await self._upstream.limit(caller.model, caller.api_key))

    def _capped(self, limit: int | None) -> int | None:
        return min(filter(None, (limit, self._tokens_max)), default=None)

    async def _learn_refusal(self, caller: Caller, limits: ModelLimits) -> None:
        listed, ratio = await self._listed_limit(caller), min(limits.token_ratio, RATIO_MAX)
        limits = replace(limits, listed_limit=listed, token_ratio=ratio)
        self._remember(caller, _Learned(limits, time.monotonic() + LEARNED_S))
        images = "" if limits.images_max is None else f" and {limits.images_max} images"
        answers = f", and its answers {limits.ceiling_max} tokens" if limits.ceiling_max else ""
        logger.warning(
            "The server has refused a request for %r. The windows of that chat now have at most %s"
            " tokens%s%s. The model's limit is taken to be %s.",
            *(caller.model, limits.budget or "any number of", images, answers),
            limits.limit or "unknown",
            extra={"event": "model_limit_learned"},
        )

    def _find(self, caller: Caller) -> _Learned | None:
        """Return the entry of the latest request that this one contains, unless it has expired."""
        entries = self._learned.get(hash(caller.api_key), OrderedDict())
        learned = next(filter(None, map(entries.get, reversed(caller.digests))), None)
        return learned if learned and learned.until_s > time.monotonic() else None

    def _remember(self, caller: Caller, learned: _Learned) -> None:
        entries = self._learned.setdefault(hash(caller.api_key), OrderedDict())
        *earlier, digest = caller.digests
        # The chat's previous entry is evicted first. Until then it serves an edit of the last turn.
        if previous := next(filter(entries.__contains__, reversed(earlier)), None):
            entries.move_to_end(previous, last=False)
        self._count += entries.pop(digest, None) is None
        entries[digest] = learned
        if self._count > LEARNED_MAX:  # The key with the most entries loses one.
            key, largest = max(self._learned.items(), key=lambda each: len(each[1]))
            largest.popitem(last=False)
            self._count -= 1
            if not largest:
                del self._learned[key]


def _share(limits: ModelLimits, prompt: Prompt) -> float:
    """Estimate the fraction of the model's context that a call needs, with its answer."""
    tokens = (prompt.tokens or estimated_tokens(prompt.size_bytes)) * limits.token_ratio
    return min(1.0, (tokens + limits.reserve) / limits.limit) if limits.limit else 1.0


async def _rebuilt(
    limits: ModelLimits, rebuild: Build, refusal: ApiError
) -> tuple[ModelLimits, Prompt]:
    """Build the prompt again. Raises `refusal`, the server's error, if no prompt fits `limits`."""
    hold(used_bytes())  # Reserve memory again: it was released when the first window was sent.
    try:
        return await rebuild(limits)
    except ApiError as error:
        raise error if error.status >= 500 else refusal from None
