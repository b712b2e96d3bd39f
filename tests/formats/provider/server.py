"""The provider's HTTP server."""

import asyncio
import json
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping
from contextlib import asynccontextmanager, contextmanager

from aiohttp import web

from formats.provider.answers import Answerer, Rejection, Request, tool_loop
from formats.provider.apis import Api, Body, Event, Refused
from formats.provider.apis.anthropic import ANTHROPIC
from formats.provider.apis.bedrock import BEDROCK
from formats.provider.apis.chat import CHAT
from formats.provider.apis.gemini import GEMINI
from formats.provider.apis.responses import responses_api
from formats.validators import problems
from formats.validators.models import is_mistral
from formats.validators.rules import READERS

Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]
Validator = Callable[[str, Body, str], list[str]]
"""Takes a format, a window and a model, and returns the reasons to refuse the request."""

START_DEADLINE_S = 30.0
REQUEST_BYTES_MAX = 64 << 20


class Provider:
    """Answers requests as `answer` says, which may be replaced, and keeps them."""

    def __init__(self, answer: Answerer, validate: Validator = problems) -> None:
        self.url = ""
        self.answered: list[Request] = []
        self.refused: list[tuple[Body, list[str]]] = []
        """Bodies with the reasons for their rejection."""
        self.rejected: list[Request] = []
        """Those for which `answer` has raised `Rejection`."""
        self.answer = answer
        self._validate = validate

    @property
    def environment(self) -> Mapping[str, str]:
        """Variables that send the providers' own SDKs here."""
        return {
            "OPENAI_BASE_URL": f"{self.url}/v1",
            "OPENAI_API_BASE": f"{self.url}/v1",  # read by LlamaIndex
            "OPENAI_API_KEY": "none",
            "ANTHROPIC_BASE_URL": self.url,
            "ANTHROPIC_API_KEY": "none",
            "GOOGLE_GEMINI_BASE_URL": self.url,
            "GEMINI_API_KEY": "none",
            "AWS_ENDPOINT_URL_BEDROCK_RUNTIME": self.url,
            "AWS_DEFAULT_REGION": "us-east-1",
            "AWS_ACCESS_KEY_ID": "none",
            "AWS_SECRET_ACCESS_KEY": "none",
        }

    def app(self) -> web.Application:
        app = web.Application(client_max_size=REQUEST_BYTES_MAX)
        for path, api in (
            ("/v1/chat/completions", CHAT),
            ("/v1/responses", responses_api()),
            ("/v1/messages", ANTHROPIC),
            ("/model/{model}/converse", BEDROCK),
            ("/{version}/models/{model}:{method}", GEMINI),
        ):
            app.router.add_post(path, self._handler(api))
        return app

    def _handler(self, api: Api) -> Handler:
        async def handle(http: web.Request) -> web.StreamResponse:
            body: Body = await http.json()
            model = http.match_info.get("model") or body["model"]
            is_streamed = body.get("stream") or http.match_info.get("method", "").startswith("s")
            try:
                window = api.window(body)
                # The validators take one window at a time, so this blocks the server, and should.
                found = self._validate(validator_format(api.format, model), window, model)
            except Refused as error:
                found = [str(error)]
            if found:
                self.refused.append((body, found))
                return web.json_response(api.error("; ".join(found)), status=400)
            steps = list(READERS[api.format](window))
            request = Request(api.format, model, body, window, steps, api.tools(body))
            self.answered.append(request)
            try:
                response = api.response(request, self.answer(request))
            except Rejection as rejection:
                self.rejected.append(self.answered.pop())
                sent = api.error(rejection.message)
                sent = {**sent, "error": {**sent["error"], **rejection.fields}}
                if rejection.status == 200:
                    event = Event("error", {"type": "error", "sequence_number": 0, **sent})
                    return await streamed(http, iter([event]))
                if api is GEMINI:  # Its SDK takes the status from the body.
                    sent["error"]["code"] = rejection.status
                return web.json_response(sent, status=rejection.status)
            if not is_streamed:
                return web.json_response(response)
            return await streamed(http, api.events(response))

        return handle


def validator_format(format: str, model: str) -> str:
    """The validators' name of a format: Mistral's dialect of Chat Completions has one of its
    own."""
    return "mistral" if format == "openai" and is_mistral(model) else format


async def streamed(http: web.Request, events: Iterator[Event]) -> web.StreamResponse:
    stream = web.StreamResponse(headers={"Content-Type": "text/event-stream"})
    await stream.prepare(http)
    for event in events:
        name = f"event: {event.name}\n" if event.name else ""
        data = event.data if isinstance(event.data, str) else json.dumps(event.data)
        await stream.write(f"{name}data: {data}\n\n".encode())
    await stream.write_eof()
    return stream


@asynccontextmanager
async def serving(provider: Provider, port: int) -> AsyncIterator[None]:
    """Serve on a loopback port; 0 takes a free one."""
    runner = web.AppRunner(provider.app(), access_log=None)
    await runner.setup()
    try:
        await web.TCPSite(runner, "127.0.0.1", port).start()
        provider.url = f"http://127.0.0.1:{runner.addresses[0][1]}"
        yield
    finally:
        await runner.cleanup()


@contextmanager
def running(answer: Answerer | None = None, validate: Validator = problems) -> Iterator[Provider]:
    """A provider on a free loopback port, in a thread that ends with the block."""
    provider = Provider(answer or tool_loop(), validate)
    loop = asyncio.new_event_loop()
    ended = asyncio.Event()
    started = threading.Event()

    async def run() -> None:
        async with serving(provider, 0):
            started.set()
            await ended.wait()

    thread = threading.Thread(target=loop.run_until_complete, args=(run(),))
    thread.start()
    try:
        assert started.wait(START_DEADLINE_S), "the provider has not started"
        yield provider
    finally:
        loop.call_soon_threadsafe(ended.set)
        thread.join()
        loop.close()
