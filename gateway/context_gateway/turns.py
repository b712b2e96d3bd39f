"""Makes one response: gets its window, asks the model, and stores the answer.

    async with aclosing(Turn(services, tenant, api_key, request, names).events()) as batches:
        async for events in batches:
            ...

Invariants: the first event comes with the first chunk or comment of the model's server, so an
earlier failure has an HTTP status. The last event comes when the response is stored.
"""

import asyncio
import time
from collections.abc import AsyncGenerator
from contextlib import AsyncExitStack, aclosing, suppress
from dataclasses import replace
from functools import partial

from context_gateway.admission import hold, in_thread_if_large, used_bytes
from context_gateway.chains import retries, writes
from context_gateway.chains.chain import Chain, Record
from context_gateway.chains.deletions import erase_refused
from context_gateway.chains.places import Place, find_place, previous_not_found, with_loaded_tools
from context_gateway.chains.recognition import MARK, newest_mark
from context_gateway.chains.recorder import Bill, Chat
from context_gateway.chains.retries import Attempt
from context_gateway.chains.tenants import Tenant
from context_gateway.checks import AnyWindow, check_window
from context_gateway.fitting import BUDGET_MAX, budget_within, chosen_policy, recorded_settings
from context_gateway.limits import Asker, Prompt, Room
from context_gateway.protocol.errors import ApiError, Json, Overflow, not_found
from context_gateway.protocol.histories import opening_digest
from context_gateway.protocol.ids import Group, group_of, new_chain
from context_gateway.protocol.items import (
    CALLS,
    FORMAT,
    envelopes_first,
    output_digest,
    without_logprobs,
)
from context_gateway.protocol.outputs import Output
from context_gateway.protocol.replays import replayed_events
from context_gateway.protocol.requests import Request
from context_gateway.services import Services
from context_windows import FittedWindow
from context_windows.api.settings import ITEMS_MAX
from context_windows.formats.acceptance import find_rules
from context_windows.formats.usage import read_counts
from contextstore import Conflict, ContextStoreError, Deleted, InvalidRequest, NotFound, TooLarge

UNANSWERED_RETENTION = "1d"
"""For a new chain until its first response, in case this gateway dies."""
PURGE_TIMEOUT_S = 5.0


class Turn:
    """One request for a response. `tenant` is None without a store, and `names` are those of
    `chat_names`. Methods raise `ApiError`, and the errors of the store."""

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
        """As the last event has it."""
        self._services, self._settings, self._tenant = services, services.settings, tenant
        self._request, self._names = request, names
        before = group_of(request.body.previous_response_id)
        chat = request.conversation or (before.chain if before else opening_digest(request.items))
        self._asker = Asker(api_key, request.model, chat)
        self._attempt = attempt if request.is_stored else Attempt()
        self._room = Room()
        self._named: Json | None = None
        """The `named_policy`."""
        self._stored: tuple[Chain, writes.Opened] | None = None
        self._tools: list[Json] | None = None
        self._left_out_tokens = 0
        """Of the last window from the library."""

    async def count_tokens(self) -> int:
        """The size of the window that the model would get."""
        place = await find_place(self._tenant, self._request)
        self._request = await with_loaded_tools(self._request, place)
        await self._learn_model()
        return (await self._fitted(place)).used_tokens

    async def events(self) -> AsyncGenerator[list[Json], None]:
        """The events of the response, as many at once as there are; none for a sign of life."""
        started_s, request = time.monotonic(), self._request
        place = await find_place(self._tenant, request, may_assume=request.is_stored)
        self._request = request = await with_loaded_tools(request, place)
        await self._learn_model()
        try:
            if earlier := await self._earlier_response(place):
                self.response = earlier
                yield replayed_events(earlier)
                return
            async with AsyncExitStack() as on_failure:
                is_new = request.is_stored and await self._store_input(place, on_failure)
                stored = None if place.is_guessed else self._stored
                window = stored[1].window if stored else await self._fitted(place)
                prompt = await self._prompt(window)
                self._services.metrics.window_seconds.observe(time.monotonic() - started_s)
                chain_id = self._stored[0].id if self._stored else new_chain()
                group = Group(chain_id, place.digest, self._attempt.nonce())
                output, events = Output(group, request.tools, request.model), self._begin(group)
                async with aclosing(self._answer(place, prompt)) as answer:
                    async for chunks in answer:
                        yield events + [event for chunk in chunks for event in output.feed(chunk)]
                        events = []
                events += output.finish()
                ended = self._ended(output)
                await self._commit(output, ended, place, is_new=is_new)
                self._record(output, ended)
                on_failure.pop_all()
        except (ApiError, InvalidRequest, TooLarge) as error:
            # After other failures the input stays, and the retry finds it.
            if error.status in (400, 413, 422) and self._stored:
                with suppress(NotFound, Deleted):  # A new chain may be purged by now.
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

    async def _earlier_response(self, place: Place) -> Json | None:
        """The response to an earlier attempt of this request."""
        if self._tenant is None or not self._request.is_stored:
            return None
        self._attempt = self._attempt.at(self._request, place)
        asked = self._tenant, place, self._attempt
        keyed = await retries.earlier_response(*asked)
        return keyed or await retries.retried_response(*asked, self._request.user)

    async def _learn_model(self) -> None:
        if find_rules("openai", self._settings.model_family or self._request.model).tools:
            self._tools = [tool.definition for tool in self._request.tools.values()] or None
        self._room = await self._services.limits.room(self._asker)
        self._named = await self._services.fitter.named_policy(self._tenant)

    def _budget(self, room: Room) -> int:
        budget = budget_within(room, self._named) if self._request.truncation == "auto" else None
        return min(budget or BUDGET_MAX, BUDGET_MAX)

    def _window_settings(self) -> Json:
        """As arguments of `AsyncStore.context`."""
        request = self._request
        settings: Json = {
            "model": request.model,
            "instructions": request.body.instructions or None,
            "tools": self._tools,
            "budget": self._budget(replace(self._room, excess=1)),  # The store corrects its counts.
        }
        if self._settings.model_family:
            settings["model_family"] = self._settings.model_family
        if request.conversation and self._tools and self._named is None:
            # A conversation was created before its tools were known.
            settings["policy"] = chosen_policy((), None, has_tools=True)
        return settings

    async def _store_input(self, place: Place, on_failure: AsyncExitStack) -> bool:
        """Returns whether the chain begins with this response."""
        assert self._tenant is not None
        chain, is_new = await writes.writable_chain(self._tenant, place, self._attempt)
        settings = self._window_settings()
        if is_new:
            if not self._attempt.key:  # With a key, a retry may be using the chain.
                on_failure.push_async_callback(_purge, chain)
            first = {
                "default_metadata": self._request.chat_metadata(),
                "retention": UNANSWERED_RETENTION,
            }
            if self._named is None and place.chain is None:
                first["policy"] = chosen_policy(place.items, None, has_tools=bool(self._tools))
            own = {name: settings[name] for name in settings.keys() - {"budget"}}
            own |= {"instructions": None, "tools": None}  # They must not outlive their response.
            members = own | first | self._settings.policy_member()
            await writes.configure(chain, members, key=self._attempt.nonce())
        self._stored = (
            chain,
            await writes.open_window(chain, place, settings),
        )
        if self._request.truncation == "disabled" and await chain.has_lost(self._stored[1].window):
            advice = 'This chat has outgrown it before. Use truncation "auto".'
            raise Overflow(advice, self._room.limit)
        return chain is not place.chain

    async def _fitted(self, place: Place) -> FittedWindow:
        """The window from the library, for a request that stores nothing or has a guessed place."""
        request, items, head = self._request, place.items, place.parent_seq
        if place.is_guessed:
            items = envelopes_first(request.items)
        elif place.chain is not None:
            earlier = await place.chain.items(
                0, head, head, ITEMS_MAX, is_descending=True, is_visible=True
            )
            if earlier.has_more and request.truncation == "disabled":
                raise Overflow(f'More than {ITEMS_MAX} items need truncation "auto".', None)
            items = [item for _, item in reversed(earlier.items)] + items
            hold(used_bytes())  # For the copies that fitting makes.
        own = {"instructions": request.body.instructions, "tools": self._tools}
        given: Json = {name: value for name, value in own.items() if value}
        given |= {"model": request.model, "budget": self._budget(self._room)}
        window = await self._services.fitter.fit(items, self._named, **given)
        self._left_out_tokens = window.left_out_tokens
        return window

    def _answer(self, place: Place, prompt: Prompt) -> AsyncGenerator[list[Json], None]:
        call = partial(self._services.upstream.complete, self._asker.api_key)
        if self._request.truncation == "disabled":
            return call(prompt.body)
        smaller = partial(self._smaller_prompt, place)
        return self._services.limits.answer(self._asker, self._room, prompt, smaller, call)

    async def _prompt(self, window: AnyWindow) -> Prompt:
        request, room = self._request, self._room
        check_window(request, window, room.limit)
        # The operator sets a limit for a server that would cut the input in silence.
        if window.used_tokens > (self._settings.context_tokens or BUDGET_MAX):
            raise Overflow('Send less, or use truncation "auto".', room.limit)
        within = self._services.fitter.within
        messages, images = await within(room, window.messages, request.model)
        body = {**request.options(has_tools="tools" in window), **window, "messages": messages}
        if (wanted := request.body.max_output_tokens) is not None:
            body["max_tokens"] = room.ceiling(wanted, window.used_tokens)
        return Prompt(body, window.used_tokens, images)

    async def _smaller_prompt(self, place: Place, room: Room) -> Prompt:
        growth, self._room = room.excess / self._room.excess, room
        if self._stored is None or place.is_guessed:
            return await self._prompt(await self._fitted(place))
        (chain, opened), settings = self._stored, self._window_settings()
        try:
            opened = await writes.reopen_window(chain, opened, settings, None)
            if growth > 1:
                # The store takes the median of three reports.
                counted = {"input_tokens": int(opened.window.used_tokens * room.excess)}
                for _ in range(2):
                    await chain.context.report_usage(counted, opened.window)
                opened = await writes.reopen_window(chain, opened, settings, None)
            if opened.window.used_tokens > (budget := self._budget(room)):
                opened = await writes.reopen_window(chain, opened, settings, budget)
        except InvalidRequest:  # The caller then gets the server's own refusal.
            raise Overflow("Shorten the instructions or the tools.", room.limit) from None
        self._stored = chain, opened
        return await self._prompt(opened.window)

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
            self._services.metrics.count_tokens(read_counts(usage))
        ending: Json = {"status": "completed", "completed_at": int(time.time())}
        if reason := output.incomplete_reason:
            ending = {"status": "incomplete", "incomplete_details": {"reason": reason}}
        return {**self.response, **ending, "usage": usage}

    async def _commit(self, output: Output, ended: Json, place: Place, *, is_new: bool) -> None:
        if self._stored is None:
            return
        (chain, opened), request, mark = self._stored, self._request, ""
        if place.is_guessed or (place.chain is None and not request.names_stored):
            history = [*request.items, *output.items]
            mark = await in_thread_if_large(lambda: newest_mark(history, request.user))
        if is_new:
            marked = {"default_metadata": {MARK: mark}} if mark else {}
            await writes.change(chain, {"retention": None, **marked})
        record = Record(
            response=ended,
            parent_seq=opened.parent_seq,
            input_seq=opened.input_seq,
            outputs={item["id"]: output_digest(item) for item in output.items},
            sent_items=len(self._request.items),
            waits_for_results=any(item["type"] in CALLS for item in output.items),
            may_have_tools=self._request.loads_tools,
            request=self._attempt.body,
            mark=mark,
        )
        items = envelopes_first([*map(without_logprobs, output.items)])
        try:
            await writes.commit(chain, opened, items, record)
        except Conflict as conflict:
            if conflict.code != "idempotency_conflict":
                raise
            raise retries.answered_twice() from None

    def _record(self, output: Output, ended: Json) -> None:
        """Record a history with `store: false` if the operator wants that, or else its usage."""
        request, usage = self._request, ended["usage"]
        if self._tenant is None or self._stored:
            return
        is_billed = usage and any(read_counts(usage))
        bill = Bill(usage, request.model, self._left_out_tokens) if is_billed else None
        if not self._settings.record_all or request.names_stored:
            self._services.recorder.report(self._tenant, bill)
        else:
            chat = Chat(
                envelopes_first([*request.items, *map(without_logprobs, output.items)]),
                FORMAT,
                bill,
                self._names,
                recorded_settings(
                    request.model, request.items, self._room, self._named, self._tools
                ),
            )
            self._services.recorder.record(self._tenant, chat)


async def _purge(chain: Chain) -> None:
    """No caller has got an id of this chain that it could use."""
    with suppress(ContextStoreError, TimeoutError):  # Its retention ends it later.
        async with asyncio.timeout(PURGE_TIMEOUT_S):
            await chain.context.delete(purge=True)
