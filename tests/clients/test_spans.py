"""An answer of `respond` is one span, as OpenTelemetry's own SDK records it."""

import asyncio
import json
import subprocess
import sys
import threading
from collections.abc import Iterator
from typing import Any

import httpx2
import pytest
from opentelemetry import baggage, context, trace
from opentelemetry.sdk.trace import ReadableSpan, TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.trace import SpanKind, StatusCode

from contextstore import AsyncStore, Context, Decision, Store
from support.machine.waiting import wait_until
from support.nodes.processes import RunningNode, clean_environment
from support.pages.questions import asked, call_of

ENDING = "contextstore.answer.ending"


class Traces:
    """An app's set-up of OpenTelemetry."""

    def __init__(self) -> None:
        self.provider, self.exporter = TracerProvider(), InMemorySpanExporter()
        self.provider.add_span_processor(SimpleSpanProcessor(self.exporter))
        self.span = self.provider.get_tracer("app").start_as_current_span

    def named(self, name: str) -> list[ReadableSpan]:
        return [each for each in self.exporter.get_finished_spans() if each.name == name]

    def endings(self) -> list[tuple[Any, Any, StatusCode]]:
        return [
            (each.attributes[ENDING], each.attributes.get("error.type"), each.status.status_code)
            for each in self.named("invoke_agent")
        ]

    def note_request(self, request: httpx2.Request) -> None:
        with self.span(request.url.path.rpartition("/")[2], attributes=dict(baggage.get_all())):
            pass


class App:
    """Calls either client in the same way. Each of its requests to the store is a span."""

    def __init__(self, kind: type, url: str, traces: Traces, **options: Any) -> None:
        async def note(request: httpx2.Request) -> None:
            traces.note_request(request)

        if kind is Store:
            http: Any = httpx2.Client(event_hooks={"request": [traces.note_request]})
        else:
            http = httpx2.AsyncClient(event_hooks={"request": [note]})
        self.store = kind(url, http=http, **options)

    async def call(self, method: Any, *arguments: Any, **options: Any) -> Any:
        if isinstance(self.store, Store):
            return await asyncio.to_thread(method, *arguments, **options)
        return await method(*arguments, **options)

    async def answer(self, chat: Any, *arguments: Any, **options: Any) -> Any:
        return await self.call((await self.call(chat.respond, *arguments, **options)).result)

    async def __aenter__(self) -> App:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.call(self.store.close)


@pytest.fixture
def traces(monkeypatch: pytest.MonkeyPatch) -> Traces:
    traces = Traces()
    monkeypatch.setattr(trace, "_TRACER_PROVIDER", traces.provider)  # It can be set only once.
    return traces


@pytest.fixture(params=[Store, AsyncStore])
def kind(request: pytest.FixtureRequest) -> type:
    return request.param


@pytest.fixture
def released() -> Iterator[threading.Event]:
    """What a slow tool waits for."""
    yield (released := threading.Event())
    released.set()


def model(window: Any) -> Any:
    return "A secret answer." if window.messages[-1]["role"] == "tool" else call_of("track")


async def test_an_answer_is_one_span_between_its_request_and_its_calls(
    kind: type, node: RunningNode, chat: Context, traces: Traces
) -> None:
    ask, run_tool = traces.span("chat")(model), traces.span("execute_tool")(lambda _: "A secret.")
    async with App(kind, node.url, traces, prefix="acme:") as app:
        own = app.store.context(chat.id, model="gpt-5.2")
        for _ in "first", "repeated":
            with traces.span("request") as current:
                await app.answer(own, asked("secret"), ask, run_tool=run_tool)
                assert trace.get_current_span() is current

    (answer,) = traces.named("invoke_agent")
    assert answer.parent == traces.named("request")[0].context
    assert dict(answer.attributes) == {
        "gen_ai.operation.name": "invoke_agent",
        "gen_ai.conversation.id": f"acme:{chat.id}",
        "gen_ai.request.model": "gpt-5.2",
        ENDING: "completed",
    }
    assert answer.kind == SpanKind.INTERNAL and answer.status.is_unset
    calls = [*traces.named("chat"), *traces.named("execute_tool")]
    assert len(calls) == 3
    for child in *calls, *traces.named("messages"):
        assert child.parent == answer.context and child.end_time <= answer.end_time


async def test_a_failure_has_its_type_and_not_its_text(
    kind: type, node: RunningNode, chat: Context, traces: Traces
) -> None:
    def ask(window: Any) -> str:
        raise ConnectionError("A secret key.")

    async with App(kind, node.url, traces) as app:
        await app.answer(app.store.context(chat.id), asked("secret"), ask)

    assert traces.endings() == [("failed", "ConnectionError", StatusCode.ERROR)]
    assert "secret" not in traces.named("invoke_agent")[0].to_json()


async def test_a_pause_and_a_stop_are_no_errors(
    kind: type, node: RunningNode, chat: Context, traces: Traces
) -> None:
    options = {"run_tool": lambda _: str(chat.stop()), "needs_approval": ["track"]}
    async with App(kind, node.url, traces) as app:
        own = app.store.context(chat.id)
        (call,) = (await app.answer(own, asked("q"), model, **options)).undecided
        await app.answer(own, Decision(call.id, True), model, **options)

    assert traces.endings() == [(each, None, StatusCode.UNSET) for each in ("paused", "stopped")]


@pytest.mark.slow
async def test_the_span_of_a_hung_tool_ends_with_its_answer(
    kind: type, node: RunningNode, chat: Context, traces: Traces, released: threading.Event
) -> None:
    is_running = threading.Event()

    def hang(call: Any) -> None:
        is_running.set()
        released.wait(60)

    async with App(kind, node.url, traces, shutdown_s=0) as app:
        own = app.store.context(chat.id)
        await app.answer(own, asked("a"), model, run_tool=hang, answer_s=1)
        is_running.clear()
        await app.call(own.respond, asked("b"), model, run_tool=hang)
        assert await asyncio.to_thread(is_running.wait, 60)
    endings = traces.endings()
    released.set()

    assert endings == [
        ("failed", "Stalled", StatusCode.ERROR),
        ("abandoned", None, StatusCode.UNSET),
    ]


@pytest.mark.slow
async def test_a_shutdown_ends_the_span_while_the_store_hangs(
    node: RunningNode, chat: Context, traces: Traces
) -> None:
    is_writing = asyncio.Event()

    async def hang(request: httpx2.Request) -> None:
        if request.url.path.endswith("/messages"):
            is_writing.set()
            await asyncio.Future()

    http = httpx2.AsyncClient(event_hooks={"request": [hang]})
    async with AsyncStore(node.url, http=http, shutdown_s=0) as store:
        await store.context(chat.id).respond(asked("q"), lambda _: "Hello.")
        await asyncio.wait_for(is_writing.wait(), 60)

    assert traces.endings() == [("abandoned", None, StatusCode.UNSET)]


@pytest.mark.slow
async def test_heartbeats_and_claims_belong_to_no_requests_trace(
    kind: type, node: RunningNode, chat: Context, traces: Traces
) -> None:
    def track(call: Any) -> str:
        wait_until(lambda: traces.named("live") and traces.named("takeovers"), "both requests")
        return "Here."

    async with App(kind, node.url, traces, app=chat.id) as app:
        token = context.attach(baggage.set_baggage("user", "ann"))
        with traces.span("request"):
            app.store.keep_taking_over(print)
            await app.answer(app.store.context(chat.id), asked("q"), model, run_tool=track)
        context.detach(token)

    for name in "live", "takeovers":
        assert {(each.parent, *each.attributes) for each in traces.named(name)} == {(None,)}


async def test_without_a_provider_the_current_span_stays_the_apps(
    kind: type, node: RunningNode, chat: Context
) -> None:
    traces, seen = Traces(), []

    def ask(window: Any) -> str:
        seen.append(trace.get_current_span())
        return "Hello."

    async with App(kind, node.url, traces) as app:
        with traces.span("request") as request:
            await app.answer(app.store.context(chat.id), asked("q"), ask)

    assert seen == [request]


def output_of(program: str, node: RunningNode) -> str:
    environment = clean_environment(CONTEXTSTORE_URL=node.url)
    command = [sys.executable, "-c", program]
    return subprocess.check_output(command, env=environment, text=True, timeout=60)


@pytest.mark.slow
def test_the_client_does_not_import_opentelemetry(node: RunningNode, chat: Context) -> None:
    program = f"""if True:
        import sys, contextstore
        reply = contextstore.Store().context({chat.id!r}).respond({asked("q")}, lambda _: "Hello.")
        print(reply.result().ending, "opentelemetry" in sys.modules)
    """
    assert output_of(program, node) == "completed False\n"


@pytest.mark.slow
def test_an_answer_that_ends_at_the_exit_is_exported(node: RunningNode, chat: Context) -> None:
    program = f"""if True:
        import threading, contextstore
        from opentelemetry import trace
        from opentelemetry.sdk.trace import TracerProvider
        from opentelemetry.sdk.trace.export import BatchSpanProcessor, ConsoleSpanExporter

        trace.set_tracer_provider(provider := TracerProvider())
        provider.add_span_processor(BatchSpanProcessor(ConsoleSpanExporter()))
        store = contextstore.Store()

        def ask(window):
            while not store._responder.is_closed:
                threading.Event().wait(0.01)
            return "Hello."

        store.context({chat.id!r}).respond({asked("q")}, ask)
    """
    assert json.loads(output_of(program, node))["attributes"][ENDING] == "completed"
