"""The model's server, the caller, a gateway or a node fails in the middle of a response."""

import asyncio
import os
import signal
import threading
from pathlib import Path

import httpx
import pytest

from context_gateway.protocol.ids import Hasher
from context_gateway.recording import writes
from context_gateway.recording.chain import Chain
from context_gateway.recording.positions import Position
from context_gateway.recording.tenants import Key, Tenant
from context_gateway.routes.calls import as_api_error
from contextstore import AsyncStore, NotFound, Store, Window
from support.gateway.gateways import (
    Gateway,
    announced_url,
    context_of,
    error_of,
    running_gateway,
    user,
)
from support.gateway.model_server import KEY, Json, Model, Step, call, end, text
from support.machine.ports import free_port
from support.machine.waiting import wait_until
from support.nodes.processes import COMMAND, RunningNode, running_node, running_process

ACME = Key("acme", "acme:", frozenset())
BROKEN: dict[str, list[Step]] = {
    "ends early": [],
    "reports an error": [{"error": {"message": f"out of memory with {KEY}"}}],
    "sends no JSON": [b"data: <html>\n\n"],
    "aborts": [end("abort")],
}


@pytest.mark.slow
@pytest.mark.parametrize("ending", BROKEN.values(), ids=BROKEN)
def test_a_broken_answer_fails_and_its_retry_stores_nothing_twice(
    gateway: Gateway, model: Model, store: Store, ending: list[Step]
):
    first, go = gateway.ask("One"), threading.Event()
    model.plays.append([text("Half"), call("weather", "{}"), go, *ending])
    with gateway.streaming("Two", previous_response_id=first["id"]) as stream:
        events = [next(stream)]
        go.set()
        events += stream
    assert [each["type"] for each in events[-2:]] == ["error", "response.failed"]
    assert [each["sequence_number"] for each in events] == [*range(len(events))]
    assert KEY not in str(events) and "function_call_arguments.done" not in str(events)
    assert gateway.http.get(f"/responses/{events[0]['response']['id']}").status_code == 404
    model.plays.append([text("Half"), *ending])
    assert error_of(gateway.post("Two", previous_response_id=first["id"])) == (
        502,
        "upstream_error",
    )
    gateway.ask("Two", first)
    assert model.said() == [("user", "One"), ("assistant", "Re: One"), ("user", "Two")]
    assert store.context(context_of(first)).info().last_seq == 6


@pytest.mark.sampled
@pytest.mark.parametrize(("status", "shown"), [(400, 400), (401, 502), (429, 429), (500, 502)])
def test_a_refused_first_request_has_a_status_and_leaves_nothing(
    gateway: Gateway, model: Model, store: Store, status: int, shown: int
):
    before = store.key().contexts
    model.plays.append((status, {"error": {"message": f"No, {KEY}"}}))
    response = gateway.post("One", stream=True)
    assert response.status_code == shown and KEY not in response.text
    assert store.key().contexts == before


def test_an_answer_that_is_cut_is_incomplete(gateway: Gateway, model: Model):
    model.plays.append([call("weather", '{"ci'), end("length")])
    response = gateway.events("One")[-1]
    assert response["type"] == "response.incomplete"
    assert response["response"]["incomplete_details"] == {"reason": "max_output_tokens"}
    assert response["response"]["output"][0]["status"] == "incomplete"


def test_a_caller_that_leaves_cancels_the_model(gateway: Gateway, model: Model, store: Store):
    before = store.key().contexts
    model.plays.append([text("Half"), threading.Event()])
    with gateway.streaming("One") as events:
        next(events)
    assert model.cancelled.wait(60)
    wait_until(lambda: store.key().contexts == before, "the chain is purged")


@pytest.mark.slow
def test_a_relayed_stream_counts_by_its_last_event(model: Model):
    def wait_for(line: str) -> None:
        metrics = one.url.removesuffix("/v1") + "/metrics"
        wait_until(lambda: f"upstream_calls_total{line}" in one.http.get(metrics).text, line)

    with running_gateway(None, model.url) as one:
        model.plays.append([text("Half"), {"error": {"message": "out of memory", "code": 500}}])
        assert one.chat([user("One")], stream=True).status_code == 200
        wait_for('{outcome="failed"} 1')

        # This answer only quotes an error, and its caller leaves before the server closes.
        model.plays.append([text('data: {"error"'), end(), b"data: [DONE]\n\n", threading.Event()])
        body = {"model": "chat", "messages": [user("Two")], "stream": True}
        with one.http.stream("POST", "/chat/completions", json=body) as response:
            assert "data: [DONE]" in response.iter_lines()
        wait_for('{outcome="ok"} 1')


@pytest.mark.slow
def test_a_server_that_stalls_or_is_gone_is_named(
    model: Model, node: RunningNode, keys: dict[str, str]
):
    with running_gateway(node.url, model.url, "--upstream-timeout-s", "1", key=keys["acme"]) as one:
        model.plays.append([text("Half"), threading.Event()])
        assert error_of(one.post("One")) == (504, "upstream_timeout")
    with running_gateway(node.url, f"http://127.0.0.1:{free_port()}", key=keys["acme"]) as one:
        assert "unreachable" in one.post("One").json()["error"]["message"]
        root = one.url.removesuffix("/v1")
        assert one.http.get(f"{root}/health/dependencies").status_code == 503
        assert 'upstream_calls_total{outcome="failed"} 1' in one.http.get(f"{root}/metrics").text


@pytest.mark.slow
@pytest.mark.crash
def test_another_gateway_goes_on_after_one_is_killed(
    gateway: Gateway, model: Model, node: RunningNode, keys: dict[str, str], store: Store
):
    with running_gateway(node.url, model.url, key=keys["acme"]) as doomed:
        first = doomed.events("One")[-1]["response"]
        model.plays.append([text("Half"), threading.Event()])
        with doomed.streaming("Two", previous_response_id=first["id"]) as events:
            next(events)
            doomed.running.process.kill()
            with pytest.raises(httpx.TransportError):
                list(events)
    gateway.ask("Two", first)
    assert model.said() == [("user", "One"), ("assistant", "Re: One"), ("user", "Two")]
    assert store.context(context_of(first)).info().last_seq == 6


@pytest.mark.slow
@pytest.mark.crash
def test_a_response_is_completed_only_when_a_node_has_it(model: Model, tmp_path: Path):
    port, go = ("--port", str(free_port())), threading.Event()
    with running_node(tmp_path, *port) as node, running_gateway(node.url, model.url) as gateway:
        first = gateway.ask("One")
        model.plays.append([text("Whole"), go, end()])
        with gateway.streaming("Two", previous_response_id=first["id"]) as events:
            next(events)
            node.process.kill()
            node.process.wait()
            go.set()
            with running_node(tmp_path, *port):
                last = [*events][-1]
                # On a slow machine the node may start after the gateway has given up.
                stored = gateway.http.get(f"/responses/{last['response']['id']}")
    assert (last["type"], stored.status_code) in [
        ("response.completed", 200),
        ("response.failed", 404),
    ]


@pytest.mark.slow
def test_dev_runs_a_gateway_that_ends_with_it(model: Model, tmp_path: Path):
    words = [
        "dev",
        "--port",
        str(free_port()),
        "--data-dir",
        str(tmp_path),
        "--upstream",
        model.url,
    ]
    environment = {"CONTEXTSTORE_GATEWAY_PORT": "0", "UPSTREAM_API_KEY": KEY}
    with running_process([*COMMAND, *words], ready=False, **environment) as dev:
        url, body = f"{announced_url(dev)}/responses", {"model": "chat", "input": "Hi"}
        assert httpx.post(url, json=body, timeout=60).json()["status"] == "completed"
        elsewhere = httpx.post(url, json=body, headers={"Host": "example.com"})
        assert error_of(elsewhere) == (403, "open_store")
        os.kill(dev.process.pid, signal.SIGKILL)

        def is_gone() -> bool:
            try:
                return not httpx.get(url)
            except httpx.TransportError:
                return True

        wait_until(is_gone, "the gateway has ended")


def test_h8_new_settings_do_not_bring_back_a_chat_that_was_just_purged(
    gateway: Gateway, store: Store, node: RunningNode, keys: dict[str, str]
):
    name = context_of(gateway.ask("One"))

    async def check() -> None:
        async with AsyncStore(node.url, keys["acme"], prefix="acme:") as client:
            chain = Chain(Tenant(client, ACME, Hasher(b"secret")), name)
            before = await chain.get()
            await chain.context.delete(purge=True)
            with pytest.raises(NotFound) as gone:
                await writes.configure(chain, {"instructions": "Ana likes tea."}, before)
            error = as_api_error(gone.value)
            assert (error.status, error.body()["code"]) == (404, "not_found")

    asyncio.run(check())
    assert not [*store.list(name, status="any")]


def test_a_window_has_its_own_instructions_if_another_gateway_writes_after_its_switch(
    gateway: Gateway, node: RunningNode, keys: dict[str, str]
):
    name, others = context_of(gateway.ask("One")), ["Theirs"]

    class Overtaken(httpx.AsyncHTTPTransport):
        async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
            if others and request.url.path.endswith("/context"):
                async with AsyncStore(node.url, keys["acme"], prefix="acme:") as other:
                    await other.context(name, instructions=others.pop()).window("openai")
            return await super().handle_async_request(request)

    async def read() -> Window:
        http = httpx.AsyncClient(transport=Overtaken())
        async with AsyncStore(node.url, keys["acme"], prefix="acme:", http=http) as client:
            chain = Chain(Tenant(client, ACME, Hasher(b"secret")), name)
            return await writes.reread_window(chain, 1, {"instructions": "Mine"}, None)

    assert asyncio.run(read()).messages[0]["content"] == "Mine" and not others


@pytest.mark.slow
@pytest.mark.parametrize(
    ("said", "theirs"),
    [
        ((), {"instructions": "Theirs"}),
        (("One",), {"model": "gemma-3"}),
        (("One",), {"token_budget": 3_000}),
    ],
)
def test_a_window_has_its_own_settings_also_where_others_leave_the_version_as_it_is(
    gateway: Gateway, node: RunningNode, keys: dict[str, str], said: tuple[str, ...], theirs: Json
):
    name = gateway.http.post("/conversations", json={"items": [*map(user, said)]}).json()["id"]
    settings = {"instructions": "Mine", "model": "qwen3", "budget": 2_000}

    async def read() -> Window:
        async with AsyncStore(node.url, keys["acme"], prefix="acme:") as client:
            chain = Chain(Tenant(client, ACME, Hasher(b"secret")), name)
            await client.context(name, **settings).window("openai")
            await client.request("PUT", chain.path, theirs)
            position = Position(chain, len(said), [{"type": "message", **user("Two")}], "")
            return (await writes.open_window(chain, position, settings)).window

    window = asyncio.run(read())
    assert window.messages[0]["content"] == "Mine"
    assert (window.body["model"], window.token_budget) == ("qwen3", 2_000)


def test_a_new_chain_expires_only_until_it_has_a_response(
    gateway: Gateway, model: Model, store: Store
):
    model.plays.append([text("Half"), go := threading.Event(), end()])
    with gateway.streaming("One") as stream:
        path = f"/v1/contexts/acme:{context_of(next(stream)['response'])}"
        unanswered = store.request("GET", path)
        go.set()
        assert [*stream][-1]["type"] == "response.completed"
    assert "expires_at" in unanswered and "expires_at" not in store.request("GET", path)
