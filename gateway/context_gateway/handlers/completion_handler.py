"""Handles one Chat Completions request: fits its messages, and passes everything else through.

Invariants: the model's input depends only on the request, the model's limit, and earlier requests
of the same chat. The caller receives the model server's bytes unchanged, except for usage data that
only the gateway asked for. A request that the library cannot parse is sent unchanged.
"""

import asyncio
import time
from collections.abc import AsyncGenerator, Mapping
from contextlib import aclosing
from functools import partial

import msgspec

from context_gateway.base.admission import ANSWER_COPIES, hold, hold_chunk, used_bytes
from context_gateway.fitting.budgets import Count, RequestFitter
from context_gateway.fitting.checks import check_files, report_headers
from context_gateway.fitting.fitter import recorded_settings
from context_gateway.fitting.limits import Caller, ModelLimits
from context_gateway.handlers.services import Services
from context_gateway.protocol.answers import Answer
from context_gateway.protocol.chat_requests import CEILINGS, ChatRequest, chat_names, max_tokens_of
from context_gateway.protocol.errors import ApiError, Json, Overflow, Reply
from context_gateway.protocol.event_streams import LineBuffer, event_data
from context_gateway.protocol.outputs import ENDINGS, ending_marks
from context_gateway.protocol.usage import UsageFilter, estimated_tokens, usage_for
from context_gateway.recording.recorder import Chat
from context_gateway.recording.tenants import Tenant
from context_gateway.upstream.client import Prompt


class Completion:
    """Handles one Chat Completions request: fits the messages into a window, relays the model
    server's response, and saves the chat to the store.

    `api_key` is the caller's key. `tenant` is that key's access to the store, or None if the
    gateway has no store.
    """

    def __init__(
        self,
        services: Services,
        tenant: Tenant | None,
        api_key: str,
        request: ChatRequest,
        headers: Mapping[str, str],
    ) -> None:
        self.report: dict[str, str] = {}
        """The response headers that tell the caller the window's size and what it omitted."""
        self._services, self._tenant = services, tenant
        self._request, self._headers = request, headers
        self._names = chat_names(request.fields, headers)
        self._caller = Caller(api_key, request.model)
        self._adds_usage = request.lacks_usage and not services.upstream.is_llama_server
        self._named: Json | None = None
        self._limits = ModelLimits()
        self._window_tokens = 0
        """The size of the last window, or 0 if the request was not fitted."""
        self._tokens = self._left_out_tokens = 0
        """Two token counts for usage reports: `_tokens` is the size of the last prompt, and
        `_left_out_tokens` is the size of the history that was left out of it."""

    async def replies(self) -> AsyncGenerator[Reply]:
        """Call the model, and yield its server's response in fragments. Raises `ApiError`."""
        self._named = await self._services.fitter.named_policy(self._tenant, may_wait=False)
        reader, hidden, last = _Reader(), UsageFilter(), None
        try:
            async with aclosing(self._relayed()) as replies:
                async for last in replies:
                    reader.feed(last.body)
                    yield last._replace(body=hidden.feed(last.body)) if self._adds_usage else last
            if last is not None and (rest := hidden.finish()):
                yield last._replace(body=rest)
        except asyncio.CancelledError:
            # The caller left before any output, but the prompt has still cost tokens.
            if last is None and self._tokens:
                self._note(reader.finish())
            raise
        finally:  # Record here, because a client may disconnect as soon as it has the last token.
            if last is not None:
                self._note(reader.finish())

    async def _relayed(self) -> AsyncGenerator[Reply]:
        try:
            async with aclosing(await self._ask()) as replies:
                async for reply in replies:
                    yield reply
        except ApiError as error:
            # Some servers reject unknown fields before they start to respond. Retry without the
            # `stream_options` that the gateway added.
            if not (self._adds_usage and error.reply and b"stream_options" in error.reply.body):
                raise
            self._adds_usage = False
            # Reserve memory again: it was released when the first window was sent.
            hold(used_bytes())
            async with aclosing(await self._ask()) as replies:
                async for reply in replies:
                    yield reply

    async def _ask(self) -> AsyncGenerator[Reply]:
        services, request, started_s = self._services, self._request, time.monotonic()
        self._caller = caller = await self._caller.with_history(
            self._names, request.settings(), request.fields["messages"]
        )
        limits = await services.limit_tracker.limits(caller, max_tokens_of(request.fields))
        count = partial(services.upstream.count_tokens, caller.api_key, caller.model)
        limits, prompt = await self._prompt(limits, count)
        if may_shrink := services.settings.truncation == "auto":
            services.metrics.window_seconds.observe(time.monotonic() - started_s)
        call = partial(services.upstream.relay, caller.api_key, self._headers)
        return services.limit_tracker.answer(
            caller, limits, prompt, self._prompt, call, may_shrink=may_shrink
        )

    def _as_prompt(self, changes: Json, tokens: int = 0, images: int = 0) -> Prompt:
        """Build the model request from the caller's request, overriding the fields in `changes`."""
        body = self._request.fields | changes
        if self._adds_usage:
            body["stream_options"] = {**(body.get("stream_options") or {}), "include_usage": True}
        prompt = Prompt(body, tokens, images)
        self._window_tokens = tokens
        self._tokens = tokens or estimated_tokens(prompt.size_bytes)
        return prompt

    async def _prompt(
        self, limits: ModelLimits, count: Count | None = None
    ) -> tuple[ModelLimits, Prompt]:
        if self._services.settings.truncation == "disabled":
            return limits, self._as_prompt({})
        request, fitter, self._limits = self._request, self._services.fitter, limits
        cuts_silently = self._services.upstream.cuts_silently
        given = {"model": request.model, "tools": request.tools}
        request_fitter = RequestFitter(fitter, self._named, request.messages, given)
        try:
            limits, window = await request_fitter.fit(limits, count)
            if request.messages[-1].get("role") == "user":
                check_files(window)
        except ApiError as error:
            if isinstance(error, Overflow) and cuts_silently:
                raise
            # Send the request unchanged. The model server may understand the format, be able to
            # read the file, or accept more than the budget.
            self.report = {"Contextstore-Not-Fitted": ascii(error.message[:300])[1:-1]}
            return limits, self._as_prompt({})
        if request_fitter.lacks_question(window):
            raise Overflow("Shorten the last message.", limits.limit)
        if cuts_silently and limits.is_exceeded_by(window.used_tokens):
            raise Overflow("Shorten the system prompt or the tools.", limits.limit)
        messages, images = await fitter.within(limits, window.messages, request.model)
        ceilings = {
            name: limits.ceiling(wanted, window.used_tokens)
            for name in CEILINGS
            if type(wanted := request.fields.get(name)) is int
        }
        self._limits, self._left_out_tokens = limits, window.left_out_tokens
        self.report = report_headers(window, is_without_images=messages is not window.messages)
        changes = {**ceilings, "messages": messages}
        return limits, self._as_prompt(changes, window.used_tokens, images)

    def _note(self, answer: Answer) -> None:
        """Add the answer's token usage to the metrics, and save the chat to the store, if there is
        one. For an unfinished answer, the store receives only the usage."""
        request, services = self._request, self._services
        services.limit_tracker.learn(self._caller, self._limits, self._window_tokens, answer.usage)
        usage = usage_for(answer, request.model, self._tokens, self._left_out_tokens)
        services.metrics.count_tokens(usage)
        if self._tenant is not None and answer.finish_reason is None:
            services.recorder.report(self._tenant, usage)
        elif self._tenant is not None:
            settings = recorded_settings(
                request.model, self._limits, self._named, services.settings
            )
            message, reason = answer.message(), (answer.finish_reason or "").lower()
            marks = ending_marks(ENDINGS.get(reason, reason), calls_tools="tool_calls" in message)
            chat = Chat(request.messages, [message], "openai", usage, self._names, settings, marks)
            services.recorder.record(self._tenant, chat)


class _Reader:
    """Extracts the assistant message from the bytes of a Chat Completions response, streamed or
    not, so that it can be saved to the store. If memory runs out, it gives up without raising an
    error."""

    def __init__(self) -> None:
        self._answer = Answer()
        self._buffer = LineBuffer()
        self._is_stream: bool | None = None
        self._has_room = True

    def feed(self, data: bytes) -> None:
        try:
            if self._has_room:
                self._read(data)
        except ApiError:
            self._answer.finish_reason, self._buffer, self._has_room = None, LineBuffer(), False

    def _read(self, data: bytes) -> None:
        if self._is_stream is None and (text := data.lstrip()):
            self._is_stream = not text.startswith(b"{")
        if not self._is_stream:
            self._buffer.rest += data
        elif lines := self._buffer.feed(data):
            for text in filter(None, map(event_data, lines)):
                hold_chunk(text)
                self._answer.feed(_decoded(text))
            return
        hold(ANSWER_COPIES * len(data))

    def finish(self) -> Answer:
        match whole := _decoded(self._buffer.rest.removeprefix(b"data:")):
            case {"choices": [{"message": dict(message)} as choice, *_]}:
                calls = message.get("tool_calls")
                calls = calls if isinstance(calls, list) else []
                numbered = [
                    call | {"index": at} for at, call in enumerate(calls) if type(call) is dict
                ]
                delta = {**message, "tool_calls": numbered}
                self._answer.feed({**whole, "choices": [{**choice, "delta": delta}]})
            case _:
                self._answer.feed(whole)
        return self._answer


def _decoded(data: bytes | bytearray) -> Json:
    """Decode a JSON object. Returns an empty dict for anything else, such as `[DONE]`."""
    try:
        return msgspec.json.decode(data, type=Json)
    except msgspec.DecodeError, RecursionError, UnicodeDecodeError:
        return {}
