"""Calls survive lost responses, busy nodes and restarts, and take effect once."""

import logging
import threading
import weakref
from collections.abc import Mapping
from pathlib import Path

import pytest

import contextstore
from contextstore import Store
from contextstore.core.exchange import Exchange, Lost, Nodes, Pause, Request, Response, Send
from support.machine.ports import free_port
from support.machine.tcp_proxy import tcp_proxy
from support.machine.waiting import wait_until
from support.nodes.processes import RunningNode, running_node

OK = Response(200, {}, b"{}")


def busy(retry_after: str = "") -> Response:
    headers: Mapping[str, str] = {"Retry-After": retry_after} if retry_after else {}
    return Response(503, headers, b'{"error":"unavailable","message":"Wait.","details":{}}')


class Played:
    """A call whose outcomes a test gives, in virtual time."""

    def __init__(self, nodes: int, *outcomes: Response | Lost, retry_s: float = 60.0) -> None:
        self.now = 0.0
        self.asked: list[str] = []
        self.keys: set[str] = set()
        self.paused: list[float] = []
        urls = [f"http://n{number}" for number in range(nodes)]
        exchange = Exchange(Nodes(urls, lambda: self.now, lambda: 0.5), {}, retry_s)
        steps = exchange.send(Request("POST", "/x", b"{}", "key"))
        left = iter(outcomes)
        outcome: Response | Lost | None = None
        try:
            while True:
                step = steps.send(outcome)
                outcome = None
                if isinstance(step, Pause):
                    self.now += step.seconds
                    self.paused.append(step.seconds)
                else:
                    assert isinstance(step, Send)
                    self.asked.append(step.url.removeprefix("http://").removesuffix("/x"))
                    self.keys.add(step.headers["Idempotency-Key"])
                    outcome = next(left, outcomes[-1])
        except StopIteration as end:
            self.result: Response = end.value


def test_another_node_is_asked_at_once_with_the_same_key() -> None:
    call = Played(3, Lost("refused"), busy("5"), OK)
    assert (call.asked, call.keys) == (["n0", "n1", "n2"], {"key"})
    assert call.now < 0.2


def test_a_node_is_left_alone_for_as_long_as_it_asks() -> None:
    assert 5.0 < Played(1, busy("5"), OK).now < 5.1
    assert 5.0 <= Played(2, busy("5"), busy("7"), OK).now < 6.0


def test_after_an_overload_no_node_is_asked_before_the_pause_and_some_jitter() -> None:
    body = b'{"error":"overloaded","message":"Wait.","details":{}}'
    assert Played(3, Response(503, {"Retry-After": "4"}, body), OK).paused == [5.0]


def test_a_handled_refusal_is_freed_without_a_garbage_collection() -> None:
    """Its traceback holds the variables of all callers, which may be large."""
    try:
        Played(1, Response(404, {}, b'{"error":"not_found","message":"None.","details":{}}'))
    except contextstore.NotFound as error:
        refusal = weakref.ref(error)
    assert refusal() is None


def test_another_server_is_recognised() -> None:
    with pytest.raises(contextstore.ContextStoreError, match="status 301"):
        Played(1, Response(301, {}, b""))
    with pytest.raises(contextstore.ServerError, match="Check that the URL"):
        Played(1, Response(200, {}, b"<html>")).result.json()


def test_pauses_grow_and_end_with_the_last_error() -> None:
    with pytest.raises(contextstore.Unavailable, match="refused") as error:
        Played(1, Lost("refused"), retry_s=20.0)
    assert error.value.key == "key"
    paused = Played(1, *[Lost("refused")] * 9, OK).paused
    assert paused == sorted(paused) and paused[-1] > 10 * paused[0]


def test_a_call_that_waits_says_so(caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level(logging.WARNING, "contextstore"):
        Played(2, *[Lost("refused")] * 5, OK)
    (record,) = caplog.records
    assert record.getMessage() == (
        "http://n1 does not respond: refused. Check the URL, and that a node runs there. "
        "Retrying for 60 s."
    )


@pytest.mark.slow
def test_a_write_whose_response_is_lost_takes_effect_once(node: RunningNode) -> None:
    with (
        tcp_proxy(int(node.url.rpartition(":")[2])) as wire,
        Store(f"http://127.0.0.1:{wire.port}") as store,
    ):
        chat = store.context("lost-responses")
        for number in range(1, 6):
            wire.lose_responses_to((b"POST", 0))
            assert chat.append({"role": "user", "content": "Again."}).seq == number
        assert wire.cuts == 5
        wire.lose_responses_to((b"DELETE", 0))
        chat.delete(purge=True)
        assert list(chat.history()) == []


def test_routes_without_a_method_are_retried_too(node: RunningNode) -> None:
    with (
        tcp_proxy(int(node.url.rpartition(":")[2])) as wire,
        Store(f"http://127.0.0.1:{wire.port}") as store,
    ):
        path, body = "/v1/contexts/raw", {"message": {"role": "user", "content": "Again."}}
        wire.lose_responses_to((b"POST", 0))
        query = {"create": "true", "format": None}
        assert store.request("POST", f"{path}/messages", body, query=query, key="k")["seq"] == 1
        wire.lose_responses_to((b"GET", 0))
        assert store.download(f"{path}/export", b"".join).count(b"Again.") == 1
        assert wire.cuts == 2
        with pytest.raises(contextstore.NotFound):
            store.download("/v1/contexts/missing/export", b"".join)


@pytest.mark.slow
def test_calls_and_streams_outlast_a_restart(tmp_path: Path) -> None:
    port = str(free_port())
    seen: list[str] = []

    def follow() -> None:
        with Store(f"http://127.0.0.1:{port}") as reader:
            for message in reader.context("chat").follow():
                seen.append(message["parts"][0]["text"])
                if seen[-1] == "end":
                    return

    follower = threading.Thread(target=follow)
    with Store(f"http://127.0.0.1:{port}") as store:
        chat = store.context("chat")
        arguments = ("--port", port, "--shards", "2")
        with running_node(tmp_path, *arguments):
            follower.start()
            chat.append({"role": "user", "content": "before"})
            wait_until(lambda: seen, "the first message")
        # The node is dead. The append waits for the next one.
        appending = threading.Thread(
            target=chat.append, args=({"role": "user", "content": "meanwhile"},)
        )
        appending.start()
        with running_node(tmp_path, *arguments):
            appending.join(30.0)
            chat.append({"role": "user", "content": "end"})
            follower.join(30.0)
    assert seen == ["before", "meanwhile", "end"]
