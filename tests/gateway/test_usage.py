"""The store counts each call of the model once, whether or not its answer is stored."""

import re
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor as Pool
from functools import partial
from uuid import uuid4

import httpx
import pytest

from contextstore import Store
from support.gateway.gateways import Gateway, running_gateway, user
from support.gateway.llama import running_llama
from support.gateway.model_server import Json, Model, end, text
from support.machine.waiting import wait_until
from support.nodes.processes import RunningNode

pytestmark = pytest.mark.slow

NAMES = "calls", "input_tokens", "cache_read_tokens", "output_tokens"


def totals(store: Store) -> list[int]:
    total = store.request("GET", "/v1/usage")["total"]
    return [total[name] for name in NAMES]


def added(store: Store) -> Callable[[], list[int]]:
    before = totals(store)
    return lambda: [now - old for now, old in zip(totals(store), before, strict=True)]


def call_in_every_way(gateway: Gateway) -> int:
    """Returns the number of calls."""
    history: list[Json] = [{"role": "system", "content": str(uuid4())}]
    options: Json = {"max_tokens": 8, "temperature": 0, "user": str(uuid4())}
    for question in ("Name a city.", "Another one.", "And a river."):
        history.append(user(question))
        answer = gateway.chat(history, **options).raise_for_status().json()
        gateway.chat(history, **options).raise_for_status()  # Another try, with the same answer.
        history.append(answer["choices"][0]["message"])
    first = gateway.ask("Name a city.", max_output_tokens=16)
    gateway.ask("Another one.", max_output_tokens=16, previous_response_id=first["id"])
    gateway.ask("Name a river.", max_output_tokens=16, store=False)
    return 9


def test_the_totals_are_those_of_the_model_and_of_one_tenant(
    gateway: Gateway, model: Model, store: Store, node: RunningNode, keys: dict[str, str]
):
    counted, first = added(store), len(model.usages)
    calls = call_in_every_way(gateway)
    billed = [
        (1, each["prompt_tokens"], each["prompt_tokens_details"]["cached_tokens"], 5)
        for each in model.usages[first:]
    ]

    wait_until(lambda: counted()[0] >= calls, "the reports", every_s=0.02)
    assert counted() == [*map(sum, zip(*billed, strict=True))]
    with Store(node.url, keys["other"]) as other, Store(node.url, keys["admin"]) as admin:
        assert totals(other) == [0] * 4 and not other.request("GET", "/v1/usage")["keys"]
        assert [each["name"] for each in admin.request("GET", "/v1/usage")["keys"]] == ["acme"]
    assert 'contextstore_model_calls_total{key="' in httpx.get(f"{node.url}/metrics").text


def test_a_model_that_always_says_the_same_is_counted_each_time(
    gateway: Gateway, model: Model, store: Store
):
    model.plays.extend([[text("Fine."), end()]] * 9)
    counted, calls = added(store), call_in_every_way(gateway)
    wait_until(lambda: counted()[0] == calls, "the reports", every_s=0.02)


def test_a_caller_who_gives_up_before_the_answer_is_counted(
    gateway: Gateway, model: Model, store: Store
):
    counted, body = added(store), {"model": "chat", "messages": [user("word " * 100)]}
    model.plays.append([late := threading.Event()])
    with pytest.raises(httpx.ReadTimeout):
        gateway.http.post("/chat/completions", json=body, timeout=httpx.Timeout(30, read=2))
    wait_until(lambda: counted()[0] == 1, "the report", every_s=0.02)
    late.set()


def test_equal_requests_to_two_gateways_at_once_are_each_counted(
    gateway: Gateway, model: Model, store: Store, node: RunningNode, keys: dict[str, str]
):
    counted = added(store)
    with running_gateway(node.url, model.url, key=keys["acme"]) as other, Pool(4) as pool:
        for _ in range(5):
            history = [user(str(uuid4())), {"role": "assistant", "content": "Yes"}, user("More")]
            assert all(pool.map(partial(Gateway.chat, messages=history), [gateway, other] * 2))
        wait_until(lambda: counted()[0] == 20, "the reports", every_s=0.02)


def test_streams_that_ask_for_no_usage_are_counted_exactly(
    gateway: Gateway, model: Model, store: Store
):
    counted, first = added(store), len(model.usages)
    for number in range(5):
        gateway.chat([user(f"Stream {number}")], stream=True).raise_for_status()
    wait_until(lambda: counted()[0] == 5, "the reports", every_s=0.02)
    assert counted()[1] == sum(each["prompt_tokens"] for each in model.usages[first:])


def test_the_metrics_count_a_miss_for_a_new_chat_and_a_hit_for_its_next_turn(
    gateway: Gateway, store: Store
):
    def lookups() -> list[float]:
        page = httpx.get(gateway.url.replace("/v1", "/metrics"), trust_env=False).text
        found = re.findall(r'(?m)^\w+cache_lookups_total{outcome="(?:hit|miss)"} (\S+)', page)
        return [*map(float, found)]

    counted = added(store)
    (hits, misses), messages = lookups(), [user("Is this chat in the cache?"), user("And now?")]
    tools = [{"type": "function", "function": {"name": "act", "parameters": {"type": "object"}}}]
    gateway.chat(messages[:1], model="gpt-4o", tools=tools).raise_for_status()
    assert lookups()[1] > misses
    misses = lookups()[1]
    gateway.chat(messages, model="gpt-4o", tools=tools).raise_for_status()
    assert lookups()[0] > hits and lookups()[1] == misses
    # Usage is reported after the response, so the next test would count a late report.
    wait_until(lambda: counted()[0] == 2, "the reports", every_s=0.02)


@pytest.mark.parametrize("leaves", [True, False], ids=["caller leaves", "server is silent"])
@pytest.mark.parametrize("front", ["chat", "stored", "unstored"])
def test_a_call_without_a_usage_is_estimated(
    gateway: Gateway, model: Model, store: Store, front: str, leaves: bool
):
    def estimates() -> float:
        page = httpx.get(gateway.url.replace("/v1", "/metrics"), trust_env=False).text
        return float(re.findall(r"(?m)^\w+estimated_calls_total (\S+)", page)[0])

    counted, before, model.bills = added(store), estimates(), False
    asked = {"messages" if front == "chat" else "input": [user("word " * 100)]}
    body = {"model": "gpt-4o", "stream": True, "store": front == "stored", **asked}
    path, never = "/chat/completions" if front == "chat" else "/responses", threading.Event()
    for _ in range(5):
        model.plays.append([text("word " * 39 + "last"), never if leaves else end()])
        with gateway.http.stream("POST", path, json=body) as response:
            next(line for line in response.iter_lines() if ("last" if leaves else "DONE") in line)

    wait_until(lambda: counted()[0] == 5, "the reports", every_s=0.02)
    _, read, _, written = counted()
    assert 500 <= read < 600 and 200 <= written <= 250 and estimates() == before + 5


def test_what_the_window_of_an_unstored_request_lacks_is_counted(
    gateway: Gateway, model: Model, store: Store
):
    def left_out() -> int:
        return store.request("GET", "/v1/usage")["total"]["left_out_tokens"]

    before, turn = left_out(), [user("word " * 500), {"role": "assistant", "content": "Fine."}]
    gateway.ask([*turn * 20, user("And?")], store=False)
    wait_until(lambda: left_out() > before, "the report", every_s=0.02)
    kept = sum("word" in str(each) for each in model.requests[-1]["messages"])
    assert 1 <= (left_out() - before) / (500 * (20 - kept)) < 1.5  # The model's count is estimated.


@pytest.mark.full
@pytest.mark.timeout(900)
def test_the_totals_are_those_of_a_real_llama_server(
    node: RunningNode, keys: dict[str, str], store: Store
):
    """Its metrics count the tokens that it has read anew, and those that it has written."""
    counted = added(store)
    with (
        running_llama(2_048, "--metrics") as llama,
        running_gateway(node.url, str(llama.base_url), key=keys["acme"]) as gateway,
    ):
        calls = call_in_every_way(gateway) + 1
        stream = gateway.chat([user("Name a sea.")], stream=True, max_tokens=8).raise_for_status()
        assert '"timings"' in stream.text and '"usage"' not in stream.text
        wait_until(lambda: counted()[0] >= calls, "the reports", every_s=0.02)
        lines = llama.get("/metrics").text.splitlines()
    own = {name: float(value) for name, value in (x.split() for x in lines if x[0] != "#")}

    count, read, cached, written = counted()
    assert count == calls and cached > 0
    assert read - cached == own["llamacpp:prompt_tokens_total"]
    assert written == own["llamacpp:tokens_predicted_total"]
