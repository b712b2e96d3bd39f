"""The gateway reads Ollama's limits. The server here keeps its processes as Ollama 0.24.0 does, and
`make bench NAME=gateway ARGS=ollama` runs the real one."""

import json
from collections.abc import Iterator

import pytest

from support.gateway.gateways import Gateway, error_of, running_gateway, user
from support.gateway.model_server import Json
from support.gateway.plain_server import PlainServer, Response, as_json, running_plain_server

pytestmark = pytest.mark.slow

MODELS = {
    "cold:latest": ("a", 1_000),
    "resized:8b": ("b", 2_000),
    "original:latest": ("c", 3_000),
    "copy:latest": ("c", 3_000),
}
"""The weights and the default context length of each model."""
LONG = [user("word " * 200), {"role": "assistant", "content": "Yes"}] * 40 + [user("And now?")]


@pytest.fixture(scope="module")
def server() -> Iterator[PlainServer]:
    running = {
        "b": {"name": "resized:8b", "context_length": 32_000},  # by another client's num_ctx
        "c": {"name": "original:latest", "context_length": 3_000},
    }

    def load(body: Json) -> Response:
        weights, limit = MODELS[body["model"]]
        if running.get(weights, {}).get("context_length") != limit:
            running[weights] = {"name": body["model"], "context_length": limit}
        return as_json({"done_reason": "load"})

    with running_plain_server() as server:
        server.routes |= {
            "/v1/models": lambda _: as_json({"data": [{"id": name} for name in MODELS]}),
            "/api/ps": lambda _: as_json({"models": [*running.values()]}),
            "/api/show": lambda body: as_json({"modelfile": f"FROM {MODELS[body['model']][0]}"}),
            "/api/generate": load,
            "/v1/chat/completions": as_json({}),
            "/v1/messages": as_json({}),
        }
        yield server


@pytest.fixture(scope="module")
def gateway(server: PlainServer) -> Iterator[Gateway]:
    with running_gateway(None, server.url) as gateway:
        yield gateway
        assert "--context-tokens" not in "".join(gateway.running.errors)


@pytest.mark.parametrize(
    ("name", "limit"), [("Cold", 1_000), ("resized:8b", 2_000), ("copy", 3_000)]
)
def test_even_the_first_request_gets_the_limit_of_its_model(
    gateway: Gateway, server: PlainServer, name: str, limit: int
) -> None:
    server.posts.clear()
    window = gateway.chat(LONG, model=name, options={"num_ctx": 64}).headers
    assert limit / 4 < int(window["Contextstore-Window-Tokens"]) < limit
    refusal = gateway.http.post("/messages", json={"model": name, "messages": LONG})
    assert f"> {limit} maximum" in refusal.json()["error"]["message"]
    loads = [json.loads(each.body) for each in server.posts if each.target == "/api/generate"]
    assert [load.keys() for load in loads] == [{"model", "stream"}]


def test_an_unknown_model_is_left_to_the_server(gateway: Gateway, server: PlainServer) -> None:
    server.posts.clear()
    gateway.chat(LONG, model="unknown")
    assert [each.target for each in server.posts] == ["/v1/chat/completions"]


def test_a_system_prompt_that_ollama_would_cut_is_refused(gateway: Gateway) -> None:
    messages = [{"role": "system", "content": "word " * 2_000}, user("And now?")]
    assert error_of(gateway.chat(messages, model="cold")) == (400, "context_length_exceeded")


@pytest.mark.parametrize("role", ["system", "user"])
def test_what_fits_by_ollamas_own_count_is_not_refused(
    gateway: Gateway, server: PlainServer, monkeypatch: pytest.MonkeyPatch, role: str
) -> None:
    def count(body: Json) -> Response:
        assert (body["truncate"], body["options"]) == (False, {"num_predict": 1})
        return as_json({"prompt_eval_count": 700})

    monkeypatch.setitem(server.routes, "/api/chat", count)
    long = {"role": role, "content": "word " * 1_100}
    messages = [long, user("And now?")] if role == "system" else [long]
    gateway.chat(messages, model="cold").raise_for_status()
    assert json.loads(server.posts[-1].body)["messages"] == messages
