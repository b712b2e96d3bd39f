"""Calls wait for each other after llama-server has aborted some that did not fit together."""

import asyncio
import json
import threading
from collections.abc import AsyncGenerator, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import aclosing
from unittest.mock import Mock

import pytest

from context_gateway.fitting.limits import Caller, LimitTracker, ModelLimits
from context_gateway.protocol.errors import ApiError
from context_gateway.upstream.call_queue import CallQueue
from context_gateway.upstream.client import Prompt
from support.gateway.gateways import Gateway, running_gateway, user
from support.gateway.model_server import Model, end, text
from support.machine.waiting import wait_until
from support.nodes.processes import RunningNode

FULL = {
    "error": {"code": 500, "message": "Context size has been exceeded.", "type": "server_error"}
}
LONG = [user("word " * 700), {"role": "assistant", "content": "Fine."}, user("word " * 700)]


@pytest.fixture(scope="module")
def own(node: RunningNode, shared_model: Model, keys: dict[str, str]) -> Iterator[Gateway]:
    with running_gateway(node.url, shared_model.url, key=keys["acme"]) as gateway:
        yield gateway


@pytest.mark.slow
def test_an_aborted_call_is_repeated_if_its_caller_has_seen_nothing(own: Gateway, model: Model):
    for ask, failure in (
        (lambda: own.chat(LONG), (500, FULL)),
        (lambda: own.chat(LONG, stream=True), [FULL]),
        (lambda: own.post(LONG, stream=True), (500, FULL)),
        (lambda: own.post(LONG, truncation="disabled"), (500, FULL)),
    ):
        model.plays.extend([failure, [text("Whole"), end()]])
        assert "Whole" in ask().text
    assert all(each["messages"] == LONG for each in model.requests), "it teaches no limit"
    wait_until(lambda: "--parallel" in "".join(own.running.errors), "the log")
    assert "".join(own.running.errors).count("--parallel") == 1


@pytest.mark.slow
def test_an_error_that_quotes_the_words_is_no_abort(own: Gateway, model: Model):
    quote = {"error": {"code": 500, "message": f"Unknown value: {FULL['error']['message']}"}}
    for failure in ((500, quote), [quote]):
        model.plays.append(failure)
        assert "Unknown value" in own.chat(LONG, stream=True).text


@pytest.mark.slow
def test_only_a_stream_that_has_begun_fails_in_the_middle(own: Gateway, model: Model):
    padding = b": " + b"." * 20_000 + b"\n\n"  # The gateway reads it in several fragments.
    model.plays.extend([[text("Half"), padding, FULL], [text("Whole"), end()]])
    assert own.ask(LONG)["output"][0]["content"][0]["text"] == "Whole"

    model.plays.append([text("Half"), go := threading.Event(), FULL])
    body = {"model": "chat", "messages": LONG, "stream": True}
    with own.http.stream("POST", "/chat/completions", json=body) as response:
        lines = filter(None, response.iter_lines())
        assert "Half" in next(lines)
        go.set()
        assert "concurrent requests" in json.loads(next(lines)[6:])["error"]["message"]


@pytest.mark.slow
def test_long_calls_then_wait_for_each_other(own: Gateway, model: Model):
    model.plays.append((500, FULL))
    own.chat(LONG).raise_for_status()
    model.requests.clear()
    model.plays.append([text("First"), go := threading.Event(), end()])
    model.refusal = lambda body: (
        (500, FULL) if len(model.requests) > 1 and not go.is_set() else None
    )

    def windows() -> str:
        page = own.http.get(own.url.replace("/v1", "/metrics")).text
        return page.partition("window_seconds_count ")[2].split()[0]

    before = float(windows())
    with ThreadPoolExecutor() as pool:
        answers = [pool.submit(own.chat, LONG) for _ in range(3)]
        wait_until(lambda: model.requests and float(windows()) == before + 3, "three requests")
        go.set()
    assert [each.result().status_code for each in answers] == [200] * 3 and not model.refusals


def test_keys_take_turns_and_short_calls_run_together():
    async def started(*calls: tuple[str, float]) -> list[str]:
        queue, log = CallQueue(60), list[str]()
        queue.enable()

        async def run(key: str, share: float) -> None:
            async with queue.turn(key, share):
                log.append(key.upper())
                await asyncio.sleep(0)
                log.append(key)

        await asyncio.gather(*[run(*each) for each in calls])
        return log

    assert "".join(asyncio.run(started(*[("a", 0.8)] * 4, ("b", 0.8)))) == "AaAaBbAaAa"
    assert "".join(asyncio.run(started(("a", 0.3), ("b", 0.3), ("c", 1)))) == "ABabCc"


def test_a_call_that_waits_too_long_fails_and_leaves_the_queue():
    async def check() -> None:
        queue = CallQueue(0)
        queue.enable()
        async with queue.turn("a", 0.5):
            with pytest.raises(ApiError, match="busy"):
                async with queue.turn("b", 1):
                    pass
            async with queue.turn("c", 0.5):
                pass

    asyncio.run(check())


def test_a_caller_who_stops_reading_loses_its_turn(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("context_gateway.upstream.call_queue.STALL_S", 0, raising=False)

    async def call(prompt: Prompt) -> AsyncGenerator[str]:
        yield "First"
        yield "Last"

    async def check() -> None:
        queue = CallQueue(3)
        queue.enable()
        tracker, asked = LimitTracker(Mock(), queue, None), (ModelLimits(), Prompt({}), Mock())
        stalled, other = (
            tracker.answer(Caller(key, "chat"), *asked, call, may_shrink=False) for key in "ab"
        )
        async with aclosing(stalled):
            assert await anext(stalled) == "First"
            assert [piece async for piece in other] == ["First", "Last"]
            assert [piece async for piece in stalled] == ["Last"]

    asyncio.run(check())
