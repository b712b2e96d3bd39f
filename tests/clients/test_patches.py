"""The Python client's cache of windows, and its step, against a real node."""

import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import httpx
import pytest

import contextstore
from contextstore import Context, Store
from support.nodes.processes import RunningNode

TOOLS = [{"name": "look", "description": "Looks.", "input_schema": {"type": "object"}}]


class Wire(httpx.HTTPTransport):
    """Notes the responses. It can take the window from that of an append, and refuse reads."""

    def __init__(self) -> None:
        super().__init__()
        self.responses: list[dict[str, Any]] = []
        self.loses_windows = self.refuses_reads = False

    def handle_request(self, request: httpx.Request) -> httpx.Response:
        if self.refuses_reads and request.url.path.endswith("/context"):
            return httpx.Response(503)
        response = super().handle_request(request)
        body = json.loads(response.read() or b"{}")
        if self.loses_windows and body.pop("window", None):
            body["window_error"] = {"error": "unavailable", "message": "No.", "details": {}}
        self.responses.append(body)
        return httpx.Response(response.status_code, json=body)


@pytest.fixture
def wire() -> Wire:
    return Wire()


@pytest.fixture
def whole(node: RunningNode) -> Iterator[Store]:
    """A client that always reads whole windows."""
    with Store(node.url, window_cache_bytes=0) as store:
        yield store


def said(number: int) -> dict[str, str]:
    return {"role": ("user", "assistant")[number % 2], "content": f"{number} " + "word " * 100}


def spoil(value: Any) -> None:
    for each in value.values() if isinstance(value, dict) else value:
        if isinstance(each, dict | list):
            spoil(each)
    value.clear()


@pytest.mark.sampled
@pytest.mark.parametrize("format", ["openai-responses", "anthropic", "gemini", "bedrock", "parts"])
def test_w8_an_app_may_change_its_windows(
    format: str, node: RunningNode, chat: Context, whole: Store, wire: Wire
) -> None:
    with Store(node.url, http=httpx.Client(transport=wire)) as store:
        own = store.context(chat.id, instructions="Be brief.", tools=TOOLS)
        spoil(own.step(format, said(0)).body)
        for number in range(1, 12):
            wire.responses.clear()
            window = own.step(format, said(number))

            (response,) = wire.responses
            assert window.appended is not None and window.appended.seq == number + 1
            # Claude's cache marks move in the last three messages.
            assert len(json.dumps(response)) < (4_200 if format == "anthropic" else 2_200)
            assert window.body == whole.context(chat.id).window(format).body
            spoil(window.body)
            spoil(own.window(format).body)


@pytest.mark.slow
def test_threads_share_a_cache_that_keeps_its_limit(
    node: RunningNode, chat: Context, whole: Store
) -> None:
    with Store(node.url, window_cache_bytes=120_000) as store:

        def step(number: int) -> tuple[str, contextstore.Window]:
            name = f"{chat.id}-{number % 3}"
            return name, store.context(name).step("parts", said(number))

        with ThreadPoolExecutor(6) as threads:
            results = list(threads.map(step, range(60)))

        assert 0 < store._shared.windows.size_bytes <= 120_000
    for name, window in results:
        assert window.messages == whole.context(name).window("parts").messages[: window.version]


def test_a_deleted_context_leaves_the_cache(store: Store, chat: Context) -> None:
    chat.step("openai", {**said(0), "id": "a", "open": True})
    chat.delete(purge=True)

    assert store._shared.windows.size_bytes == 0


def test_a_step_without_its_window_reads_it_or_says_that_it_has_appended(
    node: RunningNode, chat: Context, wire: Wire
) -> None:
    with Store(node.url, retry_s=0, http=httpx.Client(transport=wire)) as store:
        own, wire.loses_windows = store.context(chat.id), True
        assert own.step("openai", said(0)).messages == [said(0)]

        wire.refuses_reads = True
        with pytest.raises(contextstore.WindowNotRead) as raised:
            own.step("openai", said(1))

    assert raised.value.appended is not None and raised.value.appended.seq == 2


def test_a_step_of_a_turn_returns_the_window_and_ends_the_turn(chat: Context) -> None:
    with chat.turn({"id": "q", **said(0)}) as turn:
        window = turn.step("openai", {"role": "assistant", "content": "Yes."})

    assert turn.answer == "Yes." == window.messages[-1]["content"]
