"""Makes one response: gets its window, asks the model, and stores the answer.

    async with aclosing(Turn(tenant, request, upstream, settings, metrics).events()) as batches:
        async for events in batches:
            ...

Invariants: the first event comes when the model has begun to answer, so an earlier failure has an
HTTP status. The last event comes when the response is stored.
"""

import asyncio
import time
from collections.abc import AsyncGenerator
from contextlib import AsyncExitStack, aclosing, suppress

from context_gateway.chains import writes
from context_gateway.chains.chain import Chain, Record
from context_gateway.chains.places import Place, find_place, previous_not_found, writable_chain
from context_gateway.chains.tenants import Tenant
from context_gateway.chains.unstored import unstored_window
from context_gateway.checks import AnyWindow, check_window
from context_gateway.metrics import Metrics
from context_gateway.protocol.chunks import Chunk
from context_gateway.protocol.errors import Json, Overflow, not_found
from context_gateway.protocol.ids import Group, new_chain, random_text
from context_gateway.protocol.items import CALLS, output_digest, without_logprobs
from context_gateway.protocol.outputs import INCOMPLETE, Output
from context_gateway.protocol.requests import Request
from context_gateway.settings import Settings
from context_gateway.upstream import Upstream
from context_windows import FittedWindow
from context_windows.formats.acceptance import find_rules
from contextstore import ContextStoreError, Deleted, NotFound

ANSWER_SHARE, ANSWER_TOKENS_MAX = 0.25, 16_384
"""The room for an answer without `max_output_tokens`. With it, the room is at most half."""
BUDGET_MAX = 10_000_000
"""The largest that the store takes, for a window that must lose nothing."""
RETRY_SHARE, BLIND_RETRY_SHARE = 0.95, 0.6
"""After a refusal the window shrinks to this share of what fits; to the second share of itself if
the server has not said what fits."""
EXCESS_MAX, MODELS_MAX = 2.0, 100
"""The largest of `Tenant.excesses`, and their maximum number."""
UNANSWERED_RETENTION = "1d"
"""For a new chain until its first response, in case this gateway dies."""
PURGE_TIMEOUT_S = 5.0


class Turn:
    """One request for a response. Methods raise `ApiError`, and the errors of the store."""

    def __init__(
        self,
        tenant: Tenant,
        request: Request,
        upstream: Upstream,
        settings: Settings,
        metrics: Metrics,
    ) -> None:
        self.response: Json = {}
        """As the last event has it."""
        self._tenant = tenant
        self._request = request
        self._upstream = upstream
        self._settings = settings
        self._metrics = metrics
        self._limit: int | None = None
        self._tools: list[Json] | None = None
        self._stored: tuple[Chain, writes.Opened] | None = None

    async def count_tokens(self) -> int:
        """The size of the window that the model would get."""
        await self._learn_model()
        return (await self._unstored(await find_place(self._tenant, self._request))).used_tokens

    async def events(self) -> AsyncGenerator[list[Json], None]:
        """The events of the response, as many at once as there are."""
        started_s, request = time.monotonic(), self._request
        await self._learn_model()
        place = await find_place(self._tenant, request, may_assume=request.is_stored)
        try:
            async with AsyncExitStack() as on_failure:
                is_new = request.is_stored and await self._store_input(place, on_failure)
                window = self._stored[1].window if self._stored else await self._unstored(place)
                self._metrics.window_seconds.observe(time.monotonic() - started_s)
                chain_id = self._stored[0].id if self._stored else new_chain()
                group = Group(chain_id, place.digest, random_text())
                output, events = Output(group, request.tools), self._begin(group)
                async with aclosing(self._answer(place, window)) as answer:
                    async for chunks in answer:
                        yield events + [event for chunk in chunks for event in output.feed(chunk)]
                        events = []
                events += output.finish()
                ended = self._ended(output)
                await self._commit(output, ended, is_new=is_new)
                on_failure.pop_all()
        except (NotFound, Deleted) as error:
            if isinstance(error, NotFound) and error.code == "policy_not_found":
                raise
            if request.conversation:
                raise not_found("conversation", request.conversation, "conversation") from error
            raise previous_not_found(request.body.previous_response_id or "") from error
        self.response = {**ended, "output": output.items}
        yield [*events, {"type": f"response.{ended['status']}", "response": self.response}]

    async def _learn_model(self) -> None:
        await self._learn_limit()
        model, tools = self._settings.model_family or self._request.model, self._request.tools
        if tools and find_rules("openai", model).tools:  # Otherwise they need no room.
            self._tools = [tool.definition for tool in tools.values()]

    async def _learn_limit(self) -> None:
        named = await self._upstream.limit(self._request.model)
        self._limit = min(filter(None, (named, self._settings.context_tokens)), default=None)

    def _answer_room(self, limit: int) -> int:
        default = min(int(limit * ANSWER_SHARE), ANSWER_TOKENS_MAX)
        return min(max(default, self._request.body.max_output_tokens or 0), limit // 2)

    def _window_settings(self) -> Json:
        """As arguments of `AsyncStore.context`. Without a limit, the context has its own budget,
        which may be from an earlier refusal."""
        request = self._request
        settings: Json = {
            "model": request.model,
            "instructions": request.body.instructions or None,
            "tools": self._tools,
        }
        if self._settings.model_family:
            settings["model_family"] = self._settings.model_family
        if request.truncation == "disabled":
            settings["budget"] = BUDGET_MAX
        elif self._limit:
            settings["budget"] = min(self._limit - self._answer_room(self._limit), BUDGET_MAX)
        return settings

    async def _store_input(self, place: Place, on_failure: AsyncExitStack) -> bool:
        """Returns whether the chain is a new one."""
        chain, is_new = await writable_chain(self._tenant, place)
        settings = self._window_settings()
        if is_new:
            on_failure.push_async_callback(_purge, chain)
            first = {
                "default_metadata": self._request.chat_metadata(),
                "retention": UNANSWERED_RETENTION,
            }
            own = {name: settings[name] for name in settings.keys() - {"budget"}}
            await writes.configure(chain, own | first | self._settings.policy_member())
        self._stored = (
            chain,
            await writes.open_window(chain, place, settings),
        )
        if self._request.truncation == "disabled" and await chain.has_lost(self._stored[1].window):
            raise Overflow('This chat has outgrown it before. Use truncation "auto".', self._limit)
        return is_new

    async def _unstored(self, place: Place, budget: int | None = None) -> FittedWindow:
        settings, may_drop = self._window_settings(), self._request.truncation == "auto"
        if self._limit and may_drop:
            excess = self._tenant.excesses.get(self._request.model, 1.0)
            settings["budget"] = int(settings["budget"] / excess)
        settings |= {"budget": budget} if budget else {}
        policy = self._settings.policy
        return await unstored_window(self._tenant, place, settings, policy, may_drop=may_drop)

    async def _answer(self, place: Place, window: AnyWindow) -> AsyncGenerator[list[Chunk], None]:
        """After a refusal for its size, the window is fitted and the model is asked once more."""
        for is_last in (self._request.truncation == "disabled", True):
            async with aclosing(self._upstream.complete(self._model_request(window))) as answer:
                try:
                    first = await anext(answer, None)
                except Overflow as overflow:
                    if self._request.truncation == "disabled":
                        raise
                    if is_last:
                        raise self._too_large() from overflow
                    window = await self._refitted(place, window, overflow)
                    continue
                if first:
                    yield first
                async for chunks in answer:
                    yield chunks
                return

    def _model_request(self, window: AnyWindow) -> Json:
        check_window(self._request, window, self._limit)
        # The operator sets a limit for a server that would cut the input in silence.
        if window.used_tokens > (self._settings.context_tokens or BUDGET_MAX):
            raise Overflow('Send less, or use truncation "auto".', self._limit)
        request = {**self._request.options(has_tools="tools" in window), **window}
        if (wanted := self._request.body.max_output_tokens) is not None:
            # vLLM refuses a request whose longest answer would not fit.
            if self._limit:
                left = self._limit - window.used_tokens * 5 // 4
                wanted = min(wanted, max(self._answer_room(self._limit), left))
            request["max_tokens"] = wanted
        return request

    def _too_large(self) -> Overflow:
        return Overflow("Shorten the instructions, the tools or the last message.", self._limit)

    async def _refitted(self, place: Place, refused: AnyWindow, overflow: Overflow) -> AnyWindow:
        was_known = self._limit is not None
        await self._learn_limit()
        budget = int(refused.used_tokens * BLIND_RETRY_SHARE)
        if self._limit and overflow.prompt_tokens:
            fitting = (self._limit - self._answer_room(self._limit)) / overflow.prompt_tokens
            budget = int(refused.used_tokens * min(1, fitting) * RETRY_SHARE)
        elif self._limit and refused.token_budget > self._limit:
            budget = int((self._limit - self._answer_room(self._limit)) * RETRY_SHARE)
        if self._stored is None:
            if overflow.prompt_tokens and len(self._tenant.excesses) < MODELS_MAX:
                excess = overflow.prompt_tokens / max(1, refused.used_tokens)
                self._tenant.excesses[self._request.model] = min(max(1.0, excess), EXCESS_MAX)
            return await self._unstored(place, max(1, budget))
        (chain, opened), settings = self._stored, self._window_settings()
        if not was_known:  # The next request may reach a gateway that has not learned it.
            await writes.change(chain, {"token_budget": settings.get("budget", max(1, budget))})
        opened = await writes.reopen_window(chain, opened, settings, None)
        if overflow.prompt_tokens:
            # The store takes the median of three reports. The excess is that of the refused window.
            window = opened.window
            counted = overflow.prompt_tokens * window.used_tokens // max(1, refused.used_tokens)
            for _ in range(2):
                await chain.context.report_usage({"input_tokens": counted}, window)
            opened = await writes.reopen_window(chain, opened, settings, None)
        if opened.window.used_tokens > budget:
            opened = await writes.reopen_window(chain, opened, settings, max(1, budget))
        self._stored = chain, opened
        return opened.window

    def _begin(self, group: Group) -> list[Json]:
        self.response = {
            "id": group.response_id,
            "object": "response",
            "created_at": int(time.time()),
            "status": "in_progress",
            "output": [],
            **dict.fromkeys(("completed_at", "incomplete_details", "error", "usage")),
            **self._request.echo(),
        }
        kinds = "response.created", "response.in_progress"
        return [{"type": kind, "response": self.response} for kind in kinds]

    def _ended(self, output: Output) -> Json:
        """The response as its record has it."""
        usage = output.usage and output.usage.as_response()
        if usage:
            self._metrics.tokens.labels("input").inc(max(0, usage["input_tokens"]))
            cached = usage["input_tokens_details"]["cached_tokens"]
            self._metrics.tokens.labels("cached").inc(max(0, cached))
            self._metrics.tokens.labels("output").inc(max(0, usage["output_tokens"]))
        ending: Json = {"status": "completed", "completed_at": int(time.time())}
        if reason := INCOMPLETE.get(output.finish_reason or ""):
            ending = {"status": "incomplete", "incomplete_details": {"reason": reason}}
        return {**self.response, **ending, "usage": usage}

    async def _commit(self, output: Output, ended: Json, *, is_new: bool) -> None:
        if self._stored is None:
            return
        chain, opened = self._stored
        if is_new:
            await writes.change(chain, {"retention": None})
        record = Record(
            response=ended,
            parent_seq=opened.parent_seq,
            input_seq=opened.input_seq,
            outputs={item["id"]: output_digest(item) for item in output.items},
            sent_items=len(self._request.items),
            waits_for_results=any(item["type"] in CALLS for item in output.items),
        )
        await writes.commit(chain, opened, [*map(without_logprobs, output.items)], record)


async def _purge(chain: Chain) -> None:
    """No caller has got an id of this chain that it could use."""
    with suppress(ContextStoreError, TimeoutError):  # Its retention ends it later.
        async with asyncio.timeout(PURGE_TIMEOUT_S):
            await chain.context.delete(purge=True)
