"""Handles one Responses API request: gets its window, calls the model, and stores the response.

    handler = ResponseHandler(services, tenant, api_key, request, names, attempt)
    async with aclosing(handler.events()) as batches:
        async for events in batches:
            ...

Invariants: the first event is not yielded until the model server sends its first chunk or
keep-alive, so an earlier failure can still set the HTTP status. The last event is yielded only
after the response is stored.
"""

import asyncio
import time
from collections.abc import AsyncGenerator, Callable
from contextlib import AsyncExitStack, aclosing, suppress
from dataclasses import replace
from functools import partial

from context_gateway.base.admission import hold, in_thread_if_large, used_bytes
from context_gateway.fitting.budgets import Count, RequestFitter
from context_gateway.fitting.checks import (
    AnyWindow,
    check_window,
    is_cramped,
    is_last_message_cut,
    report_headers,
)
from context_gateway.fitting.fitter import BUDGET_MAX, ITEMS_MAX, budget_within, recorded_settings
from context_gateway.fitting.limits import Caller, ModelLimits
from context_gateway.handlers.services import Services
from context_gateway.protocol.errors import ApiError, Json, Overflow, not_found
from context_gateway.protocol.histories import ends_with_question, ends_with_user
from context_gateway.protocol.ids import Group, new_chain, random_text
from context_gateway.protocol.items import (
    CALLS,
    FORMAT,
    envelopes_first,
    output_digest,
    without_logprobs,
)
from context_gateway.protocol.outputs import Output, ending_marks
from context_gateway.protocol.replays import replayed_events
from context_gateway.protocol.requests import Request
from context_gateway.protocol.usage import CallUsage, usage_for
from context_gateway.recording import retries, writes
from context_gateway.recording.chain import Chain, Record
from context_gateway.recording.deletions import erase_refused
from context_gateway.recording.positions import (
    Position,
    find_position,
    previous_not_found,
    with_loaded_tools,
)
from context_gateway.recording.recognition import remember_turns
from context_gateway.recording.recorder import Chat
from context_gateway.recording.retries import Attempt
from context_gateway.recording.tenants import Tenant
from context_gateway.upstream.client import Prompt
from context_windows import FittedWindow, model_profile
from contextstore import (
    Conflict,
    ContextStoreError,
    Deleted,
    InvalidRequest,
    NotFound,
    TooLarge,
    Window,
)

UNANSWERED_RETENTION = "1d"
"""How long the store keeps a new chat that has no response yet (one day), so that a crash of the
gateway leaves nothing behind for good. Storing the first response removes this expiry."""
PURGE_TIMEOUT_S = 5.0
STORE_RATIO_MIN = 0.6
"""The store corrects its own counts by the model's usage, but not if that is below this fraction of
its count. Only then does the gateway apply the token ratio to the store's budget."""


class ResponseHandler:
    """Handles one Responses API request, from finding its history to storing the model's output.

    `tenant` is the API key's access to the store, or None if the gateway has no store. `names`
    holds the request's `user` and `session`, if any. Methods raise `ApiError` and the errors of the
    store's client.
    """

    def __init__(
        self,
        services: Services,
        tenant: Tenant | None,
        api_key: str,
        request: Request,
        names: Json,
        attempt: Attempt,
    ) -> None:
        self.response: Json = {}
        """The API's response object, as of the latest event. It is final when `events` ends."""
        self.report: dict[str, str] = {}
        """The response headers that describe the window, unless the store has built it."""
        self._services, self._settings, self._tenant = services, services.settings, tenant
        self._request, self._names = request, names
        self._caller = Caller(api_key, request.model)
        self._attempt = attempt if request.is_stored else Attempt()
        self._limits = ModelLimits()
        self._named: Json | None = None
        """The policy (the strategy and settings for building windows) that applies to this request,
        or None for the default."""
        self._stored: tuple[Chain, writes.Opened] | None = None
        self._tools: list[Json] | None = None
        self._tokens = self._left_out_tokens = 0
        """Two token counts for usage reports: `_tokens` is the size of the last window, and
        `_left_out_tokens` is the size of the history left out of it (0 if the store built it)."""

    async def count_tokens(self) -> int:
        """Return the number of tokens in the window that the model would receive."""
        position = await find_position(self._tenant, self._request, self._names)
        self._request = await with_loaded_tools(self._request, position)
        await self._learn_model(position)
        count = None if self._limits.may_cut else self._count  # Ollama would run the model.
        return (await self._fitted(position, count)).used_tokens

    async def events(self) -> AsyncGenerator[list[Json]]:
        """Generate the response, and yield its stream events in batches as they become available.
        An empty batch is a keep-alive."""
        started_s, request = time.monotonic(), self._request
        position = await find_position(
            self._tenant, request, self._names, may_assume=request.is_stored
        )
        self._request = request = await with_loaded_tools(request, position)
        await self._learn_model(position)
        try:
            if earlier := await self._earlier_response(position):
                self.response = earlier
                yield replayed_events(earlier)
                return
            async with AsyncExitStack() as on_failure:
                is_new = request.is_stored and await self._store_input(position, on_failure)
                prompt = await self._first_prompt(position)
                self._services.metrics.window_seconds.observe(time.monotonic() - started_s)
                chain_id = self._stored[0].id if self._stored else new_chain()
                group = Group.of_response(chain_id, position.digest, self._attempt.nonce())
                output, events = Output(group, request.tools, request.model), self._begin(group)

                def discard() -> None:
                    nonlocal output
                    output = Output(group, request.tools, request.model)

                async with aclosing(self._answer(position, prompt, discard)) as answer:
                    async for chunks in answer:
                        # The model has started, so report its token usage even if the request
                        # fails.
                        if events:
                            on_failure.callback(lambda: self._report(self._count_usage(output)))
                        yield events + [event for chunk in chunks for event in output.feed(chunk)]
                        events = []
                events += output.finish()
                self._learn(output)
                ended = self._ended(output)
                await self._commit(output, ended, position, is_new=is_new)
                self._record(output)
                on_failure.pop_all()
        except (ApiError, InvalidRequest, TooLarge) as error:
            # Erase the input of an invalid request. After other failures it stays for the retry.
            if error.status in (400, 413, 422) and self._stored:
                with suppress(NotFound, Deleted):  # A new chat may already have been purged.
                    await erase_refused(*self._stored)
            raise
        except (NotFound, Deleted) as error:
            if isinstance(error, NotFound) and error.code == "policy_not_found":
                raise
            if request.conversation:
                raise not_found("conversation", request.conversation, "conversation") from error
            raise previous_not_found(request.body.previous_response_id or "") from error
        self.response = {**ended, "output": output.items}
        yield [*events, {"type": f"response.{ended['status']}", "response": self.response}]

    async def _earlier_response(self, position: Position) -> Json | None:
        """Return the stored response if this request repeats an earlier one, and otherwise None."""
        if self._tenant is None or not self._request.is_stored:
            return None
        self._attempt = self._attempt.at(self._tenant, self._request, position)
        asked = self._tenant, position, self._attempt
        keyed = await retries.earlier_response(*asked)
        return keyed or await retries.retried_response(*asked, self._request.user)

    async def _learn_model(self, position: Position) -> None:
        request, caller = self._request, self._caller
        if request.conversation or request.body.previous_response_id:
            # A chat with a view may be shared by other callers, so its id must not key learned
            # limits.
            own_id = position.chain.id if position.chain and not position.view else random_text()
            self._caller = await caller.in_chat([own_id, request.is_stored])
        else:
            history = [{"role": "system", "content": request.body.instructions}, *request.items]
            self._caller = await caller.with_history(self._names, request.settings(), history)
        if model_profile(self._settings.model_family or self._request.model).rules.tools:
            self._tools = [tool.definition for tool in self._request.tools.values()] or None
        tracker = self._services.limit_tracker
        self._limits = await tracker.limits(self._caller, request.body.max_output_tokens)
        self._named = await self._services.fitter.named_policy(self._tenant)

    def _learn(self, output: Output) -> None:
        tracker = self._services.limit_tracker
        tracker.learn(self._caller, self._limits, self._tokens, output.answer.usage)

    async def _count(self, request: Json) -> int:
        caller = self._caller
        return await self._services.upstream.count_tokens(caller.api_key, caller.model, request)

    def _request_fitter(self, items: list[Json]) -> RequestFitter:
        return RequestFitter(self._services.fitter, self._named, items, self._given(), BUDGET_MAX)

    def _given(self) -> Json:
        """Return the request's window settings, as arguments for the library's `fit`."""
        own = {"instructions": self._request.body.instructions, "tools": self._tools}
        return {"model": self._request.model} | {name: own[name] for name in own if own[name]}

    def _budget(self, limits: ModelLimits) -> int:
        budget = budget_within(limits, self._named) if self._request.truncation == "auto" else None
        # The store would reject a budget below the tools, but their count may be too high.
        return min(max(budget or BUDGET_MAX, limits.fixed_tokens + 1), BUDGET_MAX)

    def _window_settings(self) -> Json:
        """Return the request's window settings, as keyword arguments for `AsyncStore.context`."""
        request = self._request
        settings: Json = {
            "model": request.model,
            "instructions": request.body.instructions or None,
            "tools": self._tools,
            "budget": self._budget(_for_store(self._limits)),
        }
        if self._settings.model_family:
            settings["model_family"] = self._settings.model_family
        return settings

    async def _store_input(self, position: Position, on_failure: AsyncExitStack) -> bool:
        """Store the request's new input items. Returns True if they went into a newly created chat,
        and False if they extend an existing one."""
        assert self._tenant is not None
        if position.view is None:
            fitter = self._request_fitter([] if self._request.names_stored else self._request.items)
            self._limits = await fitter.with_fixed_tokens(_for_store(self._limits))
        chain, is_new = await writes.writable_chain(self._tenant, position, self._attempt)
        settings = self._window_settings()
        if is_new:
            # With an idempotency key, a retry may be using the same chat, so it must not be purged.
            if not self._attempt.key:
                on_failure.push_async_callback(_purge, chain)
            first = {
                "default_metadata": self._request.chat_metadata(),
                "retention": UNANSWERED_RETENTION,
            }
            own = {name: settings[name] for name in settings.keys() - {"budget"}}
            # Instructions and tools belong to one response, and must not outlive it.
            own |= {"instructions": None, "tools": None}
            model = model_profile(self._settings.model_family or self._request.model)
            if model.is_open or not model.is_known:
                # The store would guess a budget, which may be too small for a policy's tools.
                own["token_budget"] = settings["budget"]
            fields = own | first | self._settings.policy_field()
            await writes.configure(chain, fields, key=self._attempt.nonce())
        if position.view is not None:
            self._stored = chain, await writes.store_input(chain, position)
            return False
        self._stored = chain, (opened := await writes.open_window(chain, position, settings))
        assert opened.window is not None
        if self._request.truncation == "disabled" and await chain.has_lost(opened.window):
            advice = 'This chat has outgrown it before. Use truncation "auto".'
            raise Overflow(advice, self._limits.limit)
        return chain is not position.chain

    async def _fitted(self, position: Position, count: Count | None = None) -> FittedWindow[Json]:
        """Build the window in the gateway with the library's `fit`, instead of asking the store.

        This is needed if the request is not stored, or if its stored chat may contain other
        callers' messages, which must be filtered out first.
        """
        request, items = self._request, position.items
        if not request.names_stored:
            items = await in_thread_if_large(lambda: envelopes_first(request.items))
        elif position.chain is not None:
            head_seq = position.parent_seq
            earlier = await position.chain.history(
                position.view, head_seq, ITEMS_MAX, is_visible=True
            )
            if earlier.has_more and request.truncation == "disabled":
                raise Overflow(f'More than {ITEMS_MAX} items need truncation "auto".', None)
            items = [item for _, item in earlier.items] + items
            hold(used_bytes())  # Reserve memory for the copies that fitting makes.
        if request.truncation == "disabled":
            given = self._given() | {"budget": BUDGET_MAX}
            window = await self._services.fitter.fit(items, self._named, **given)
        else:
            self._limits, window = await self._request_fitter(items).fit(self._limits, count)
        self._left_out_tokens = window.left_out_tokens
        return window

    def _answer(
        self, position: Position, prompt: Prompt, discard: Callable[[], None]
    ) -> AsyncGenerator[list[Json]]:
        return self._services.limit_tracker.answer(
            self._caller,
            self._limits,
            prompt,
            partial(self._next_prompt, position),
            partial(self._services.upstream.complete, self._caller.api_key),
            may_shrink=self._request.truncation == "auto",
            # Without a stream, the caller has seen nothing of an answer that breaks off.
            discard=None if self._request.body.stream else discard,
        )

    async def _first_prompt(self, position: Position) -> Prompt:
        if self._stored is None or (window := self._stored[1].window) is None:
            return await self._prompt(await self._fitted(position, self._count))
        chain, opened = self._stored
        if (own := await self._better_window(position, window)) is not None:
            self._stored = chain, replace(opened, window=None)
            return await self._prompt(own)
        self._stored = chain, opened.without_text()
        return await self._prompt(window)

    async def _better_window(self, position: Position, stored: Window) -> FittedWindow[Json] | None:
        """Return the library's window if the store's lacks something that may fit after all. The
        store can neither take room from the answer nor ask the model server for its count."""
        request, limits = self._request, self._limits
        if request.truncation == "disabled" or limits.limit is None:
            return None
        if is_cramped(stored) or (ends_with_user(request.items) and is_last_message_cut(stored)):
            return await self._fitted(position, self._count)
        may_be_whole = not (request.names_stored or limits.compaction or limits.may_cut)
        if may_be_whole and stored.body["rewritten_version"] and self._named is None:
            window = await self._fitted(position, self._count)
            if self._limits.compaction is None:
                return window
            self._limits, self._left_out_tokens = _for_store(self._limits), 0
        return None

    def _has_cut_question(self, window: AnyWindow) -> bool:
        items, is_continued = self._request.items, self._request.names_stored
        return ends_with_question(items, is_continued=is_continued) and is_last_message_cut(window)

    async def _prompt(self, window: AnyWindow) -> Prompt:
        request, limits = self._request, self._limits
        check_window(request, window)
        if window.over_budget and limits.is_exceeded_by(window.used_tokens):
            raise Overflow("Shorten the instructions, the tools or the last message.", limits.limit)
        is_summary = not request.names_stored and self._request_fitter(request.items).is_summary
        if self._has_cut_question(window) and not is_summary:
            raise Overflow("Shorten the last message.", limits.limit)
        if self._services.upstream.cuts_silently and limits.is_exceeded_by(window.used_tokens):
            raise Overflow('Send less, or use truncation "auto".', limits.limit)
        within = self._services.fitter.within
        messages, images = await within(limits, window.messages, request.model)
        if isinstance(window, FittedWindow):
            self.report = report_headers(window, is_without_images=messages is not window.messages)
        arguments = {**window.request, "messages": messages}
        body = {**request.options(has_tools="tools" in arguments), **arguments}
        if (wanted := request.body.max_output_tokens) is not None:
            body["max_tokens"] = limits.ceiling(wanted, window.used_tokens)
        body |= {"stream": True, "stream_options": {"include_usage": True}}
        self._tokens = window.used_tokens
        return Prompt(body, window.used_tokens, images)

    async def _next_prompt(
        self, position: Position, limits: ModelLimits
    ) -> tuple[ModelLimits, Prompt]:
        """Build the prompt for a retry."""
        is_undercounted = limits.token_ratio > max(1, self._limits.token_ratio)
        self._limits = limits
        if self._stored is None or self._stored[1].window is None:
            prompt = await self._prompt(await self._fitted(position))
            return self._limits, prompt
        (chain, opened), settings = self._stored, self._window_settings()
        read = partial(writes.reread_window, chain, opened.input_seq, settings)
        try:
            window = await read(None)
            if is_undercounted:
                # Report the count twice, because the store uses the median of three reports.
                counted = {"input_tokens": int(window.used_tokens * limits.token_ratio)}
                for _ in range(2):
                    await chain.context.report_usage(counted, window)
                window = await read(None)
            if window.used_tokens > (budget := self._budget(limits)):
                window = await read(budget)
        except InvalidRequest:  # The caller then receives the model server's original error.
            raise Overflow("Shorten the instructions or the tools.", limits.limit) from None
        self._stored = chain, replace(opened, window=window).without_text()
        return limits, await self._prompt(window)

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
        """Return the response object with its final status and usage, but without output items."""
        usage = output.usage and output.usage.as_response()
        ending: Json = {"status": "completed", "completed_at": int(time.time())}
        if reason := output.incomplete_reason:
            ending = {"status": "incomplete", "incomplete_details": {"reason": reason}}
        return {**self.response, **ending, "usage": usage}

    async def _commit(
        self, output: Output, ended: Json, position: Position, *, is_new: bool
    ) -> None:
        if self._stored is None:
            return
        (chain, opened), fingerprint = self._stored, ""
        items, lookups = envelopes_first([*map(without_logprobs, output.items)]), {}
        if (carried := position.carried) is not None:
            history = await in_thread_if_large(lambda: carried.history.extended(items))
            start = len(carried.history.messages)
            items, fingerprint = history.with_fingerprints(carried.fingerprint, start)
            if is_new:
                lookups = {"default_metadata": history.metadata_patch({}, is_whole=True)}
            else:
                await remember_turns(chain, history, is_whole=carried.is_whole)
        if is_new:
            await writes.change(chain, {"retention": None, **lookups})
        record = Record(
            response=ended,
            parent_seq=opened.parent_seq,
            input_seq=opened.input_seq,
            outputs={item["id"]: output_digest(chain.tenant.hasher, item) for item in output.items},
            sent_items=len(self._request.items),
            waits_for_results=any(item["type"] in CALLS for item in output.items),
            may_have_tools=self._request.loads_tools,
            request=self._attempt.body,
            fingerprint=fingerprint,
            view=position.view,
        )
        try:
            await writes.commit(chain, opened, items, record)
        except Conflict as conflict:
            if conflict.code != "idempotency_conflict":
                raise
            raise retries.answered_twice() from None

    def _record(self, output: Output) -> None:
        """Add a finished response's token usage to the metrics, and make sure that the store counts
        it. With `--record-all`, also save the chat of a request that has `store: false`."""
        request, usage = self._request, self._count_usage(output)
        if self._stored:
            if usage.is_estimate:  # Exact usage was already stored with the response.
                self._report(usage)
        elif self._tenant is None or not self._settings.record_all or request.names_stored:
            self._report(usage)
        else:
            answer = [*map(without_logprobs, output.items)]
            settings = recorded_settings(request.model, self._limits, self._named, self._settings)
            asked, answer = envelopes_first(request.items), envelopes_first(answer)
            calls_tools = any(item["type"] in CALLS for item in output.items)
            marks = ending_marks(output.incomplete_reason, calls_tools=calls_tools)
            chat = Chat(asked, answer, FORMAT, usage, self._names, settings, marks)
            self._services.recorder.record(self._tenant, chat)

    def _count_usage(self, output: Output) -> CallUsage:
        """Return the model call's token usage and add it to the metrics. Call this only once."""
        usage = usage_for(output.answer, self._request.model, self._tokens, self._left_out_tokens)
        self._services.metrics.count_tokens(usage)
        return usage

    def _report(self, usage: CallUsage) -> None:
        if self._tenant is not None:
            self._services.recorder.report(self._tenant, usage)


def _for_store(limits: ModelLimits) -> ModelLimits:
    """Return the limits for a window that the store builds, and counts in its own way."""
    return limits if limits.token_ratio < STORE_RATIO_MIN else replace(limits, token_ratio=1.0)


async def _purge(chain: Chain) -> None:
    """Permanently delete a new chat whose first response failed, since no client can continue
    it."""
    with suppress(ContextStoreError, TimeoutError):  # If this fails, the chat expires later anyway.
        async with asyncio.timeout(PURGE_TIMEOUT_S):
            await chain.context.delete(purge=True)
