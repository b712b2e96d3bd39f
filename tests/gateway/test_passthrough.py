"""Other routes for inference pass through unchanged, with the gateway's keys, limits and counts."""

import json
import re
import threading
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest

from context_gateway.protocol.other_apis import PASSTHROUGH_ROUTES, UsageScanner
from context_windows import read_usage
from contextstore import Store
from support.gateway.gateways import Gateway, error_of, running_gateway, user
from support.gateway.model_server import KEY, Json
from support.gateway.plain_server import (
    PlainServer,
    Response,
    as_events,
    as_json,
    running_plain_server,
)
from support.machine.waiting import wait_until
from support.nodes.processes import RunningNode, run_command, running_node

slow = pytest.mark.slow

PAGE, LIMIT = "https://app.example", 1_000
START: Json = {
    "type": "message_start",
    "message": {"usage": {"input_tokens": 30, "cache_read_input_tokens": 70, "output_tokens": 1}},
}
END: Json = {"type": "message_delta", "usage": {"output_tokens": 9}}


@pytest.fixture(scope="module")
def shared_server() -> Iterator[PlainServer]:
    with running_plain_server() as server:
        yield server


@pytest.fixture
def server(shared_server: PlainServer) -> PlainServer:
    shared_server.routes.clear()
    shared_server.posts.clear()
    return shared_server


@pytest.fixture(scope="module")
def gateway(
    node: RunningNode, shared_server: PlainServer, keys: dict[str, str]
) -> Iterator[Gateway]:
    options = "--cors-origins", PAGE, "--context-tokens", str(LIMIT), "--memory-mib", "256"
    with running_gateway(node.url, shared_server.url, *options, key=keys["acme"]) as gateway:
        gateway.http.base_url = httpx.URL(gateway.url.removesuffix("/v1"))
        yield gateway


def ask(gateway: Gateway, *messages: Json, model: str = "qwen3", **body: object) -> httpx.Response:
    return gateway.http.post("/v1/messages", json={"model": model, "messages": messages, **body})


@slow
def test_any_bytes_pass_in_both_directions(gateway: Gateway, server: PlainServer) -> None:
    sent, answer = bytes(range(256)), Response([b"\xff\x00", b"RIFF"], "audio/wav")
    headers = {"Content-Type": "multipart/form-data; boundary=x", "Anthropic-Beta": "b"}
    for path in PASSTHROUGH_ROUTES:
        server.routes[path] = answer
        response = gateway.http.post(f"{path}?beta=true", content=sent, headers=headers)

        assert (response.content, response.headers["Content-Type"]) == (
            b"\xff\x00RIFF",
            "audio/wav",
        )
        target, received, body = server.posts.pop()
        assert (target, body) == (f"{path}?beta=true", sent)
        assert {name: received[name] for name in headers} == headers
        assert received["Authorization"] == f"Bearer {KEY}"


@slow
def test_a_body_that_is_not_decoded_is_limited_only_by_its_size(
    gateway: Gateway, server: PlainServer
):
    server.routes["/v1/embeddings"] = as_json({})
    tokens = {"input": [[7] * 1_000] * 200}
    assert gateway.http.post("/v1/embeddings", json=tokens).status_code == 200
    assert gateway.http.post("/v1/messages", json=tokens).status_code == 413
    assert gateway.http.post("/v1/audio/transcriptions", content=bytes(9 << 20)).status_code == 413


@slow
def test_routes_that_manage_the_server_are_not_passed(gateway: Gateway, server: PlainServer):
    paths = ["/api/pull", "/api/generate", "/slots/0", "/lora-adapters", "/props", "/models/load"]
    for path in [*paths, "/v1/load_lora_adapter", "/v1/files", "/infill/%2e%2e/props"]:
        assert error_of(gateway.http.post(path, json={})) == (404, "unknown_url")
    assert not server.posts


@slow
def test_each_route_needs_a_key_that_may_write(
    gateway: Gateway, server: PlainServer, keys: dict[str, str]
):
    def post(path: str, key: str) -> httpx.Response:
        return gateway.http.post(path, json={}, headers={"Authorization": "", "X-Api-Key": key})

    for path in PASSTHROUGH_ROUTES:
        assert [post(path, key).status_code for key in ("", keys["reader"])] == [401, 403]
    assert not server.posts
    refusal = post("/v1/messages", "wrong").json()
    assert (refusal["type"], refusal["error"]["type"]) == ("error", "authentication_error")
    server.routes["/infill"] = as_json({})
    assert post("/infill", keys["acme"]).status_code == 200
    assert "X-Api-Key" not in server.posts[0].headers


@slow
def test_a_stream_arrives_as_it_is_written_and_is_counted(
    gateway: Gateway, server: PlainServer, store: Store
):
    stream, has_start = as_events(START, END), threading.Event()
    first, last = stream.pieces
    server.routes["/v1/messages"] = stream._replace(pieces=[first, has_start, last])
    body = {"model": "counted", "messages": [user("Hi")]}
    with gateway.http.stream("POST", "/v1/messages", json=body) as response:
        pieces = response.iter_bytes()
        assert next(pieces) == first
        has_start.set()
        assert b"".join(pieces) == last

    def rows() -> list[Json]:
        return [
            row for row in store.request("GET", "/v1/usage")["models"] if row["name"] == "counted"
        ]

    wait_until(rows, "the store has the usage")
    assert [rows()[0][f"{kind}_tokens"] for kind in ("input", "cache_read", "output")] == [
        100,
        70,
        9,
    ]
    metrics = gateway.http.get("/metrics").text
    assert 'tokens_total{kind="cached"} 70' in metrics
    assert 'requests_total{route="/v1/messages",status="200"}' in metrics
    assert not [*store.list()]


@slow
def test_the_servers_errors_pass_and_a_broken_stream_ends_with_one(
    gateway: Gateway, server: PlainServer
):
    refusal = {"error": {"message": "request (9 tokens) exceeds the available context size"}}
    server.routes["/v1/messages"] = as_json(refusal, 400)
    response = ask(gateway, user("Hi"))
    assert (response.status_code, response.json(), len(server.posts)) == (400, refusal, 1)

    server.routes["/v1/messages"] = as_events(START)._replace(is_complete=False)
    name, data = ask(gateway, user("Hi")).text.strip().split("\n")[-2:]
    assert (name, json.loads(data[5:])["error"]["type"]) == ("event: error", "api_error")


@slow
def test_no_connection_to_llama_server_is_used_again(gateway: Gateway, server: PlainServer):
    server.routes["/v1/messages"] = server.routes["/v1/chat/completions"] = as_events(START, END)
    for owner, header in (("llamacpp", "close"), ("other", None)):
        server.routes["/v1/models"] = as_json({"data": [{"id": "qwen3", "owned_by": owner}]})
        gateway.http.get("/v1/models").raise_for_status()
        for path in ("/v1/messages", "/v1/chat/completions"):
            gateway.http.post(path, json={"model": "qwen3", "messages": [user("Hi")]})
            assert server.posts.pop().headers["Connection"] == header


@slow
def test_messages_that_the_server_would_cut_are_refused(gateway: Gateway, server: PlainServer):
    server.routes["/v1/messages"] = as_json({})
    words, tool = "word " * (LIMIT * 13 // 10), {"name": "t", "input_schema": {"type": "object"}}
    for response in (
        ask(gateway, user(words)),
        ask(gateway, user("Hi"), system=[{"type": "text", "text": words}]),
        ask(gateway, user("Hi"), tools=[{**tool, "description": words}]),
    ):
        error = response.json()["error"]
        assert (response.status_code, error["type"]) == (400, "invalid_request_error")
        assert re.match(rf"prompt is too long: 1\d\d\d tokens > {LIMIT} maximum", error["message"])
    assert not server.posts


@slow
def test_messages_that_may_fit_are_not_refused(gateway: Gateway, server: PlainServer):
    server.routes["/v1/messages"] = as_json({})
    thought = {"type": "thinking", "thinking": "word " * 5 * LIMIT, "signature": ""}
    image = {"type": "image", "source": {"type": "url", "url": "https://example.com/a.png"}}
    chat = [{"role": "user", "content": [image]}, {"role": "assistant", "content": [thought]}]
    assert ask(gateway, *chat, user("Hi")).status_code == 200
    assert ask(gateway, user("word " * LIMIT), model="an-alias").status_code == 200
    assert ask(gateway, {"content": 7, "more": "word " * 5 * LIMIT}).status_code == 200


@slow
def test_only_pages_of_the_listed_origins_may_call(gateway: Gateway, server: PlainServer):
    def preflight(origin: str) -> httpx.Headers:
        asked = {"Origin": origin, "Access-Control-Request-Headers": "x-stainless-os"}
        return gateway.http.options("/v1/responses", headers=asked | {"Authorization": ""}).headers

    assert preflight(PAGE)["Access-Control-Allow-Origin"] == PAGE
    assert preflight(PAGE)["Access-Control-Allow-Headers"] == "x-stainless-os"
    assert "Access-Control-Allow-Origin" not in preflight("https://other.example")
    other = gateway.http.post("/infill", json={}, headers={"Origin": "https://other.example"})
    assert error_of(other) == (403, "browser_refused")
    server.routes["/infill"] = as_json({})
    for path, status in (("/infill", 200), ("/v1/chat/completions", 400)):
        response = gateway.http.post(path, json={}, headers={"Origin": PAGE})
        assert (response.status_code, response.headers["Access-Control-Allow-Origin"]) == (
            status,
            PAGE,
        )
        assert response.headers["Access-Control-Expose-Headers"] == "*"
    assert "Origin" not in server.posts[0].headers  # Ollama would refuse it.


@slow
def test_any_origin_is_allowed_only_with_api_keys(server: PlainServer, tmp_path: Path) -> None:
    assert run_command("gateway", "--upstream", server.url, "--cors-origins", "*").returncode == 2
    with (
        running_node(tmp_path, "--shards", "1") as open_node,
        running_gateway(open_node.url, server.url, "--cors-origins", "*") as gateway,
    ):
        response = gateway.http.post("/embeddings", json={}, headers={"Origin": PAGE})
    assert error_of(response) == (403, "browser_refused")


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("response", "expected", "is_estimate"),
    [
        (as_events(START, END), (100, 9, 70), False),
        # Ollama's first figure is a guess.
        (
            as_events(START, END | {"usage": {"input_tokens": 80, "output_tokens": 9}}),
            (80, 9, 0),
            False,
        ),
        (as_json({"usage": {"prompt_tokens": 8}, "data": [0.5] * 1_000}), (8, 0, 0), False),
        (as_json({"timings": {"cache_n": 5, "prompt_n": 3, "predicted_n": 2}}), (8, 2, 5), False),
        (
            as_json({"input": {"usage": {"prompt_tokens": 1}}, **START["message"]}),
            (100, 1, 70),
            False,
        ),
        (as_json({"text": json.dumps(START), "usage": None}), (50, 0, 0), True),
        (as_events({"type": "text"}, {"type": "text"}), (50, 2, 0), True),
    ],
)
def test_usage_is_found_wherever_the_response_is_split(
    response: Response, expected: tuple[int, int, int], is_estimate: bool
) -> None:
    whole = b"".join(piece for piece in response.pieces if isinstance(piece, bytes))
    for at in range(min(len(whole), 300)):
        scanner = UsageScanner()
        scanner.feed(whole[:at])
        scanner.feed(whole[at:])
        usage = scanner.usage("model", 50)
        assert usage and (read_usage(usage.counts)[:3], usage.is_estimate) == (
            expected,
            is_estimate,
        )
