"""A request that is sent again stores nothing twice."""

import json
import threading
from concurrent.futures import ThreadPoolExecutor
from uuid import uuid4

import httpx
import pytest

from contextstore import Store
from support.gateway.gateways import WEATHER, Gateway, context_of, error_of, user
from support.gateway.model_server import Json, Model, call, chunk, end, text
from support.machine.waiting import wait_until

REUSED = (400, "idempotency_conflict")
RETRY = {"X-Stainless-Retry-Count": "1"}


@pytest.fixture
def key() -> dict[str, str]:
    return {"Idempotency-Key": uuid4().hex}


def post(gateway: Gateway, headers: dict[str, str], input: str, **body: object) -> httpx.Response:
    body = {"model": "chat", "input": input, **body}
    return gateway.http.post("/responses", json=body, headers=headers)


def place_of(gateway: Gateway, kind: str) -> Json:
    if kind == "first":
        return {}
    if kind == "chain":
        return {"previous_response_id": gateway.ask("One")["id"]}
    name = gateway.http.post("/conversations", json={}).json()["id"]
    if kind == "conversation":
        return {"conversation": name}
    return {"previous_response_id": gateway.ask("One", conversation=name)["id"]}


def questions(store: Store, response: Json) -> int:
    history = store.context(context_of(response)).history("openai", branch="all")
    return [*history].count(user("Two"))


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["first", "chain", "conversation", "fork"])
def test_a_repeat_with_a_key_gets_the_stored_response(
    gateway: Gateway, model: Model, store: Store, key: dict[str, str], kind: str
):
    place = place_of(gateway, kind)
    model.plays.append((500, "broken"))
    assert post(gateway, key, "Two", **place).status_code == 502
    first = post(gateway, key, "Two", **place).json()
    before, asked = store.key(), len(model.requests)

    assert post(gateway, key, "Two", **place).json() == first
    assert error_of(post(gateway, key, "Other", **place)) == REUSED
    assert error_of(post(gateway, key, "Two", user="ben", **place)) == REUSED

    assert (store.key(), len(model.requests), questions(store, first)) == (before, asked, 1)
    assert store.context(context_of(first)).info().expires_at is None


def test_a_repeat_as_a_stream_has_the_events_of_the_first(
    gateway: Gateway, model: Model, key: dict[str, str]
):
    def events() -> list[Json]:
        lines = post(gateway, key, "Go", stream=True, tools=tools).text.splitlines()
        found = [json.loads(line[6:]) for line in lines if line.startswith("data: {")]
        found = [{**each, "sequence_number": 0} for each in found]
        # The first stream closes its calls at the end.
        return sorted(found, key=lambda each: each.get("output_index", -1))

    tools = [WEATHER, {"type": "custom", "name": "patch"}]
    calls = [call("weather", "{}"), call("patch", '{"input": "+x"}', 1)]
    model.plays.append([chunk({"reasoning": "Hm"}), text("Wait"), *calls, end("tool_calls")])
    first, again = events(), events()

    assert [each["type"] for each in again] == [each["type"] for each in first]
    assert all(old.items() <= new.items() for old, new in zip(first, again, strict=True))
    assert len(model.requests) == 1


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["first", "chain", "conversation", "fork"])
def test_of_two_attempts_at_once_one_is_stored(
    gateway: Gateway, model: Model, store: Store, key: dict[str, str], kind: str
):
    place = place_of(gateway, kind)
    model.plays.append([text("Late"), go := threading.Event(), end()])
    with ThreadPoolExecutor(1) as pool:
        slow = pool.submit(post, gateway, key, "Two", **place)
        wait_until(lambda: not model.plays, "the model is asked")
        fast = post(gateway, key, "Two", **place).json()
        go.set()

    assert error_of(slow.result()) == (409, "idempotency_conflict")
    assert post(gateway, key, "Two", **place).json() == fast and questions(store, fast) == 1


def test_a_key_brings_no_deleted_response_back(gateway: Gateway, key: dict[str, str]):
    place = place_of(gateway, "chain")
    gateway.http.delete(f"/responses/{post(gateway, key, 'Two', **place).json()['id']}")
    assert error_of(post(gateway, key, "Two", **place)) == REUSED


def test_the_other_writes_take_a_key_too(gateway: Gateway, store: Store):
    def twice(path: str, body: Json, other: Json) -> Json:
        key = {"Idempotency-Key": uuid4().hex}
        first, before = gateway.http.post(path, json=body, headers=key).json(), store.key()
        assert gateway.http.post(path, json=body, headers=key).json() == first
        assert error_of(gateway.http.post(path, json=body | other, headers=key)) == REUSED
        assert store.key() == before
        return first

    one, other = {"items": [user("One")]}, {"items": [user("Other")]}
    twice(f"/conversations/{twice('/conversations', one, other)['id']}/items", one, other)
    twice("/responses/compact", {"model": "chat", "input": "One"}, {"input": "Other"})


def test_a_marked_retry_gets_the_response_behind_its_parent(gateway: Gateway):
    place = place_of(gateway, "chain")
    lost = post(gateway, {}, "Two", **place).json()
    assert post(gateway, RETRY, "Two", **place).json() == lost
    regenerated = post(gateway, {"X-Stainless-Retry-Count": "0"}, "Two", **place).json()
    other = post(gateway, RETRY, "Two", seed=1, **place).json()
    assert len({lost["id"], regenerated["id"], other["id"]}) == 3


@pytest.mark.sampled
@pytest.mark.parametrize("kind", ["first", "conversation", "fork"])
def test_a_marked_retry_gets_the_response_that_was_lost(gateway: Gateway, store: Store, kind: str):
    asked = place_of(gateway, kind) | {"user": uuid4().hex}
    lost, before = post(gateway, {}, "Two", **asked).json(), store.key()
    assert post(gateway, RETRY, "Two", **asked).json() == lost and store.key() == before
    assert post(gateway, {}, "Two", **asked).json()["id"] != lost["id"]


@pytest.mark.slow
def test_a_marked_retry_is_not_taken_for_a_request_that_looks_alike(gateway: Gateway, model: Model):
    for one, other in ({}, {}), ({"user": "ana"}, {"user": "ben"}):
        first = post(gateway, {}, "Yes", **one).json()
        assert post(gateway, RETRY, "Yes", **other).json()["id"] != first["id"]

    place = place_of(gateway, "conversation")
    first = post(gateway, {}, "Yes", **place).json()
    model.plays.append((500, "broken"))
    assert post(gateway, {}, "Yes", **place).status_code == 502
    assert post(gateway, RETRY, "Yes", **place).json()["id"] != first["id"]
