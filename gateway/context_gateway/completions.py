"""Answers one request of Chat Completions: fits its messages, and passes the rest through.

Invariants: the model's input depends only on the request and on the model's limit. The caller gets
the bytes of the model's server. A request that the library cannot read goes to the model as it is.
"""

import time
from collections import Counter
from collections.abc import AsyncGenerator, Mapping
from contextlib import aclosing
from functools import partial

import msgspec

from context_gateway.admission import ANSWER_COPIES, hold, hold_chunk
from context_gateway.chains.recorder import Bill, Chat
from context_gateway.chains.tenants import Tenant
from context_gateway.checks import check_files, is_cut
from context_gateway.fitting import budget_within, recorded_settings
from context_gateway.limits import Asker, Prompt, Room
from context_gateway.protocol.answers import Answer
from context_gateway.protocol.chat_requests import CEILINGS, ChatRequest, chat_names
from context_gateway.protocol.errors import ApiError, Json, Overflow, Reply
from context_gateway.protocol.histories import opening_digest
from context_gateway.services import Services
from context_windows import FittedWindow
from context_windows.formats.usage import read_counts


class Completion:
    """`api_key` is the caller's. `tenant` is None without a store."""

    def __init__(
        self,
        services: Services,
        tenant: Tenant | None,
        api_key: str,
        request: ChatRequest,
        headers: Mapping[str, str],
    ) -> None:
        self.report: dict[str, str] = {}
        """Headers for the response, which say what the model has got."""
        self._services, self._tenant = services, tenant
        self._request, self._headers = request, headers
        self._asker = Asker(api_key, request.model, opening_digest(request.messages))
        self._named: Json | None = None
        self._room = Room()
        self._left_out_tokens = 0
        """Both of the last prompt."""

    async def replies(self) -> AsyncGenerator[Reply, None]:
        """The response of the model's server, piece by piece. Raises `ApiError`."""
        services, started_s, reader = self._services, time.monotonic(), _Reader()
        call = partial(services.upstream.relay, self._asker.api_key, self._headers)
        self._named = await services.fitter.named_policy(self._tenant, may_wait=False)
        if services.settings.truncation == "disabled":
            replies = call(self._request.members)
        else:
            prompt = await self._prompt(room := await services.limits.room(self._asker))
            services.metrics.window_seconds.observe(time.monotonic() - started_s)
            replies = services.limits.answer(self._asker, room, prompt, self._prompt, call)
        try:
            async with aclosing(replies):
                async for reply in replies:
                    reader.feed(reply.body)
                    yield reply
        finally:  # A client may leave as soon as it has the last chunk.
            self._note(reader.finish())

    async def _prompt(self, room: Room) -> Prompt:
        request, fitter, self._room = self._request, self._services.fitter, room
        tokens_max = self._services.settings.context_tokens
        try:
            window = await self._window(budget_within(room, self._named))
            if self._lacks_question(window) and room.utmost:
                window = await self._window(room.utmost)
        except ApiError as error:
            if isinstance(error, Overflow) and tokens_max:
                raise
            # The model's server may know the shape, read the file, or take more than the budget.
            self.report = {"Contextstore-Not-Fitted": ascii(error.message[:300])[1:-1]}
            return Prompt(request.members, 0)
        if self._lacks_question(window):
            raise Overflow("Shorten the last message.", room.limit)
        # The operator sets a limit for a server that would cut the input in silence.
        if tokens_max and window.used_tokens > tokens_max:
            raise Overflow("Shorten the system prompt or the tools.", room.limit)
        messages, images = await fitter.within(room, window.messages, request.model)
        ceilings = {
            name: room.ceiling(wanted, window.used_tokens)
            for name in CEILINGS
            if type(wanted := request.members.get(name)) is int
        }
        self._left_out_tokens = window.left_out_tokens
        self.report = _report(window, is_without_images=messages is not window.messages)
        return Prompt(
            {**request.members, **ceilings, "messages": messages}, window.used_tokens, images
        )

    async def _window(self, budget: int | None) -> FittedWindow:
        request = self._request
        given = {"model": request.model, "instructions": None, "tools": request.tools}
        window = await self._services.fitter.fit(
            request.messages, self._named, budget=budget, **given
        )
        if request.messages[-1].get("role") == "user":
            check_files(window)
        return window

    def _lacks_question(self, window: FittedWindow) -> bool:
        last = self._request.messages[-1]
        return last.get("role") == "user" and bool(window.messages) and is_cut(last, window)

    def _note(self, answer: Answer) -> None:
        """Count and record the answer, if the model has ended it."""
        request, services = self._request, self._services
        bill = None
        if answer.usage and any(counts := read_counts(answer.usage)):
            services.metrics.count_tokens(counts)
            bill = Bill(answer.usage, request.model, self._left_out_tokens)
        if self._tenant is not None and answer.finish_reason is None:
            services.recorder.report(self._tenant, bill)
        elif self._tenant is not None:
            chat = Chat(
                [*request.messages, answer.message()],
                "openai",
                bill,
                chat_names(request.members, self._headers),
                recorded_settings(
                    request.model, request.messages, self._room, self._named, request.tools
                ),
            )
            services.recorder.record(self._tenant, chat)


def _report(window: FittedWindow, *, is_without_images: bool) -> dict[str, str]:
    codes = Counter(each["code"] for each in window.omitted)
    codes["media_over_limit"] += is_without_images
    omitted = ", ".join(f"{code}={count}" for code, count in sorted((+codes).items()))
    tokens = {"Contextstore-Window-Tokens": str(window.used_tokens)}
    return tokens | ({"Contextstore-Omitted": omitted} if omitted else {})


class _Reader:
    """Finds the answer in the bytes of a response, which is a stream or one JSON object. An answer
    for which the gateway has no room is passed on, but neither counted nor recorded."""

    def __init__(self) -> None:
        self._answer = Answer()
        self._rest = bytearray()
        self._is_stream: bool | None = None
        self._has_room = True

    def feed(self, data: bytes) -> None:
        try:
            if self._has_room:
                self._read(data)
        except ApiError:
            self._answer, self._rest, self._has_room = Answer(), bytearray(), False

    def _read(self, data: bytes) -> None:
        self._rest += data
        if self._is_stream is None and (text := self._rest.lstrip()):
            self._is_stream = not text.startswith(b"{")
        if self._is_stream and b"\n" in data:
            *lines, self._rest = self._rest.split(b"\n")
            for line in lines:
                if line.startswith(b"data:"):
                    hold_chunk(line[5:])
                    self._answer.feed(_decoded(line[5:]))
        else:
            hold(ANSWER_COPIES * len(data))

    def finish(self) -> Answer:
        match whole := _decoded(self._rest.removeprefix(b"data:")):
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
    """Empty for `[DONE]`, and for all else that is no object."""
    try:
        return msgspec.json.decode(data, type=Json)
    except (msgspec.DecodeError, RecursionError, UnicodeDecodeError):
        return {}
