"""A server of Chat Completions that records its requests, and answers as a test says.

    with running_model() as model:
        model.plays.append([text("Hi"), end()])     # The next answer. By default it is `answer`.

Its chunks, its list of models and its refusal have the shapes of llama-server b9222. By default it
counts a token for every three characters, which is more than the store does.
"""

import asyncio
import json
import threading
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any

from aiohttp import ClientSession, web

from context_gateway.protocol.answers import Answer

Json = dict[str, Any]
Step = Json | threading.Event | bytes
"""A chunk, an event to wait for, or raw bytes."""
KEY = "the-key-of-the-model"


def common_prefix_length(one: str, other: str) -> int:
    differences = (at for at, (a, b) in enumerate(zip(one, other, strict=False)) if a != b)
    return next(differences, min(len(one), len(other)))


def chunk(delta: Json, reason: str | None = None) -> Json:
    return {"choices": [{"index": 0, "delta": delta, "finish_reason": reason}]}


def text(content: str) -> Json:
    return chunk({"content": content})


def call(name: str | None, arguments: str, index: int = 0) -> Json:
    named = {"id": f"id{index}", "type": "function"} if name else {}
    function = {"arguments": arguments, **({"name": name} if name else {})}
    return chunk({"tool_calls": [{"index": index, **named, "function": function}]})


def end(reason: str = "stop") -> Json:
    return chunk({}, reason)


def answer(request: Json) -> list[Step]:
    """Calls the first tool for a question about the weather. Otherwise it repeats the beginning of
    the last message."""
    last = request["messages"][-1]
    content = last["content"] if isinstance(last["content"], str) else json.dumps(last["content"])
    if last["role"] == "user" and "weather" in content and not content.startswith("[result"):
        name = request["tools"][0]["function"]["name"] if request.get("tools") else "weather"
        return [call(name, '{"city":'), call(None, ' "Paris"}'), end("tool_calls")]
    return [text("Re: "), text(content[:40]), end()]


def prompt_of(request: Json) -> str:
    return json.dumps([request.get("tools"), request["messages"]])


@dataclass
class Model:
    url: str = ""
    limit: int = 100_000
    lists_limit: bool = True
    owner: str = ""
    """The `owned_by` in its list of models. As "vllm", it is asked to count prompts."""
    count: Callable[[Json], int] = field(default=lambda request: len(prompt_of(request)) // 3)
    refusal: Callable[[Json], tuple[int, Any] | None] = field(default=lambda request: None)
    """Returns a status with its body for a request that it refuses, whatever the prompt's size."""
    bills: bool = True
    """Whether an answer has its usage. A stream has it only if the request asks for that."""
    plays: deque[list[Step] | tuple[int, Any]] = field(default_factory=deque)
    """Streams, or a status with its body."""
    requests: list[Json] = field(default_factory=list)
    refusals: int = 0
    real_url: str = ""
    """A server that gives all answers except calls of tools."""
    usages: list[Json] = field(default_factory=list)
    cancelled: threading.Event = field(default_factory=threading.Event)
    _cached: str = ""

    def said(self, number: int = -1) -> list[tuple[str, Any]]:
        """The roles and contents of a request's messages."""
        return [(each["role"], each["content"]) for each in self.requests[number]["messages"]]

    async def models(self, request: web.Request) -> web.Response:
        meta = {"meta": {"n_ctx": self.limit}} if self.lists_limit else {}
        listed = {"id": "chat", "owned_by": self.owner, **meta}
        return web.json_response({"object": "list", "data": [listed]})

    async def tokenize(self, request: web.Request) -> web.Response:
        return web.json_response({"tokens": [0] * self.count(await request.json())})

    async def complete(self, request: web.Request) -> web.StreamResponse:
        assert request.headers["Authorization"] == f"Bearer {KEY}"
        self.requests.append(body := await request.json())
        if self.real_url and answer(body)[-1] == end():
            return await self._forward(body)
        prompt = prompt_of(body)
        if refusal := self.refusal(body):
            self.refusals += 1
            return web.json_response(refusal[1], status=refusal[0])
        if (tokens := self.count(body)) > self.limit and not self.real_url:
            self.refusals += 1
            sizes = {"n_prompt_tokens": tokens, "n_ctx": self.limit}
            error = {"code": 400, "message": "too long", "type": "exceed_context_size_error"}
            return web.json_response({"error": error | sizes}, status=400)
        play = self.plays.popleft() if self.plays else answer(body)
        if isinstance(play, tuple):
            return web.json_response(play[1], status=play[0])
        cached, self._cached = common_prefix_length(prompt, self._cached) // 3, prompt
        usage = {"prompt_tokens": tokens, "completion_tokens": 5}
        usage |= {"prompt_tokens_details": {"cached_tokens": cached}}  # type: ignore[dict-item]
        if not self.real_url:
            self.usages.append(usage)
        if not body.get("stream"):
            joined = Answer()
            for step in play:
                while isinstance(step, threading.Event) and not step.is_set():  # noqa: ASYNC110
                    await asyncio.sleep(0.005)
                joined.feed(step if isinstance(step, dict) else {})
            choice = {
                "index": 0,
                "message": joined.message(),
                "finish_reason": joined.finish_reason,
            }
            return web.json_response({"choices": [choice], "usage": usage if self.bills else None})
        stream = web.StreamResponse(headers={"Content-Type": "text/event-stream"})
        await stream.prepare(request)
        try:
            billed: Json = {"choices": [], "usage": None if self.real_url else usage}
            is_asked = (body.get("stream_options") or {}).get("include_usage")
            for step in [*play, *[billed] * bool(is_asked and self.bills), b"data: [DONE]\n\n"]:
                while isinstance(step, threading.Event) and not step.is_set():  # noqa: ASYNC110
                    await asyncio.sleep(0.005)
                if not isinstance(step, threading.Event):
                    data = (
                        step
                        if isinstance(step, bytes)
                        else f"data: {json.dumps(step)}\n\n".encode()
                    )
                    await stream.write(data)
        except asyncio.CancelledError, ConnectionError:
            self.cancelled.set()
            raise
        return stream

    async def _forward(self, body: Json) -> web.Response:
        url = f"{self.real_url}/v1/chat/completions"
        # A tiny model rambles, and the Agents SDK raises for an answer that is cut.
        body = {**body, "grammar": 'root ::= [A-Za-z][A-Za-z ,]{1,30} "."', "max_tokens": 40}
        async with ClientSession() as http, http.post(url, json=body) as response:
            whole = await response.text()
        self.refusals += not response.ok
        lines = [line for line in whole.splitlines() if line.startswith("data: {")]
        self.usages += [usage for line in lines if (usage := json.loads(line[6:]).get("usage"))]
        return web.Response(text=whole, status=response.status, content_type=response.content_type)


@contextmanager
def running_model(
    limit: int = 100_000, *, lists_limit: bool = True, address: tuple[str, int] = ("127.0.0.1", 0)
) -> Iterator[Model]:
    """In a thread, by default on a free port."""
    model, loop = Model(limit=limit, lists_limit=lists_limit), asyncio.new_event_loop()
    app = web.Application(client_max_size=64 << 20)
    app.add_routes(
        [web.get("/v1/models", model.models), web.post("/v1/chat/completions", model.complete)]
    )
    app.add_routes([web.post("/tokenize", model.tokenize)])
    runner = web.AppRunner(app, handler_cancellation=True, shutdown_timeout=0.1)
    thread = threading.Thread(target=loop.run_forever)
    thread.start()
    asyncio.run_coroutine_threadsafe(runner.setup(), loop).result()
    asyncio.run_coroutine_threadsafe(web.TCPSite(runner, *address).start(), loop).result()
    model.url = f"http://127.0.0.1:{runner.addresses[0][1]}/v1"
    try:
        yield model
    finally:
        asyncio.run_coroutine_threadsafe(runner.cleanup(), loop).result()
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.close()
