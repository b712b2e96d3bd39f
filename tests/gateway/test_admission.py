"""Requests wait for memory, and no request takes too much of it."""

import asyncio
import gc
import json
import threading
import tracemalloc
import weakref
from collections import Counter
from collections.abc import AsyncIterator, Callable, Coroutine, Generator
from contextlib import AsyncExitStack, suppress
from functools import wraps
from itertools import count
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import msgspec
import pytest
from aiohttp import web
from aiohttp.test_utils import TestClient, TestServer

from context_gateway.base import admission, pacing
from context_gateway.base.admission import Admission, briefly, hold, weigh
from context_gateway.protocol.errors import ApiError
from context_gateway.routes import calls
from context_node.base.memory_limit import memory_limit
from support.fault_runs.largest_run import Row
from support.gateway.gateways import Gateway, error_of, running_gateway, user
from support.gateway.largest_bodies import MARK, picture
from support.gateway.largest_run import gateway_rows
from support.gateway.model_server import Model, running_model
from support.machine.cgroups import NoCgroup

MEMORY_BYTES, KEY = 32 << 20, "key"
LARGE = json.dumps(["x" * 1_000_000]).encode()
"""One has room at a time."""


def in_loop(test: Callable[..., Coroutine[None, None, None]]) -> Callable[..., None]:
    return wraps(test)(lambda **arguments: asyncio.run(test(**arguments)))


async def pieces(body: bytes) -> AsyncIterator[bytes]:
    yield body


async def admit(gate: Admission, body: bytes, *, has_length: bool = True, key: str = KEY) -> None:
    async with gate.admitted(key, len(body) if has_length else None, pieces(body)) as read:
        assert read == body


@in_loop
async def test_garbage_is_collected_before_a_large_request_starts() -> None:
    class Connection:
        def __init__(self) -> None:
            self.cycle = self

    connection = Connection()
    gc.collect()  # It is now in the oldest generation, which Python rarely collects.
    left = weakref.ref(connection)
    del connection
    async with Admission(MEMORY_BYTES).admitted(KEY, len(LARGE), pieces(LARGE)):
        assert left() is None


@in_loop
async def test_requests_with_the_most_values_run_one_at_a_time(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(admission, "WAIT_S", 0)
    gate = Admission(MEMORY_BYTES)
    body = json.dumps([user("Hi")] * (gate.weight_max.values // 3)).encode()
    async with gate.admitted(KEY, len(body), pieces(body)):
        await admit(gate, b"{}")
        with pytest.raises(ApiError, match="too many large requests"):
            await admit(gate, body)


@pytest.mark.parametrize("burst", ["started", "ended"])
@in_loop
async def test_another_key_overtakes_callers_who_arrive_or_leave_together(
    monkeypatch: pytest.MonkeyPatch, burst: str
) -> None:
    monkeypatch.setattr(pacing, "monotonic", lambda: 0.0)
    gate, counts, all_started = Admission(8 * MEMORY_BYTES), Counter[str](), asyncio.Barrier(51)

    async def call() -> None:
        with suppress(asyncio.CancelledError):
            async with gate.admitted(KEY, 2, pieces(b"{}")):
                counts["started"] += 1
                await all_started.wait()
                await asyncio.Future()
        counts["ended"] += 1

    callers = [asyncio.create_task(call()) for _ in range(50)]
    if burst == "ended":
        await all_started.wait()
        for caller in callers:
            caller.cancel()

    await asyncio.create_task(admit(gate, b"{}", key="other"))

    assert counts[burst] <= 1


@in_loop
async def test_freed_memory_is_returned_before_a_large_body_is_copied(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    calls = Mock(**{"weigh.side_effect": weigh})
    monkeypatch.setattr(admission, "_libc", calls)
    monkeypatch.setattr(admission, "weigh", calls.weigh)
    await admit(Admission(16 * MEMORY_BYTES), 3 * LARGE)
    assert [name for name, _, _ in calls.mock_calls][-2:] == ["malloc_trim", "weigh"]


@in_loop
async def test_small_requests_go_on_between_the_ends_of_large_ones(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    freeing_takes_an_hour = SimpleNamespace(monotonic=count(step=3600).__next__)
    monkeypatch.setattr(admission, "time", freeing_takes_an_hour)
    gate, all_started = Admission(16 * MEMORY_BYTES), asyncio.Barrier(4)

    async def call(body: bytes) -> None:
        async with gate.admitted(KEY, len(body), pieces(body)):
            await all_started.wait()
            await asyncio.Future()

    callers = [asyncio.create_task(call(body)) for body in (2 * LARGE, 2 * LARGE, b"{}")]
    await all_started.wait()
    for caller in callers:
        caller.cancel()
        await admit(gate, b"{}")
    await asyncio.wait(callers[-1:], timeout=60)

    assert [caller.done() for caller in callers] == [True, False, True]


@pytest.mark.parametrize(("callers", "wait_s_max"), [(10, 0.7), (300, 1.5)])
@in_loop
async def test_a_burst_waits_briefly_even_if_the_event_loop_is_slow(
    monkeypatch: pytest.MonkeyPatch, callers: int, wait_s_max: float
) -> None:
    gate, virtual_s = Admission(8 * MEMORY_BYTES), 0.0
    monkeypatch.setattr(pacing, "monotonic", lambda: virtual_s)
    burst = asyncio.gather(*[admit(gate, b"{}") for _ in range(callers)])
    while not burst.done():
        await asyncio.sleep(0)
        virtual_s += 0.05
    await burst
    assert virtual_s < wait_s_max


@in_loop
async def test_a_large_request_waits_for_room_and_small_ones_pass_it() -> None:
    gate = Admission(MEMORY_BYTES)
    async with gate.admitted(KEY, len(LARGE), pieces(LARGE)):
        second = asyncio.create_task(admit(gate, LARGE))
        await admit(gate, b"{}")
        await admission.in_thread(lambda: None)  # The second one is weighed before this.
        await admit(gate, b"{}")
        assert not second.done()
    await second


@pytest.mark.parametrize(
    ("body", "paused_bytes", "order"),
    [
        pytest.param(json.dumps(["x" * 100_000]).encode(), 500_000, "ababab", id="medium"),
        pytest.param(
            json.dumps(["x" * 100_000]).encode(), MEMORY_BYTES * 9, "aaabbb", id="no room"
        ),
        pytest.param(json.dumps(["x" * 1_100_000]).encode(), 0, "aaabbb", id="large"),
    ],
)
@in_loop
async def test_long_work_takes_turns_if_its_memory_is_reserved(
    monkeypatch: pytest.MonkeyPatch, body: bytes, paused_bytes: int, order: str
) -> None:
    monkeypatch.setattr(admission, "SLICE_S", 0)
    done, are_queued = list[str](), threading.Event()

    def steps(name: str) -> Generator[None, None, str]:
        for _ in range(3):
            assert are_queued.wait(30)
            done.append(name)
            yield
        return name

    async with Admission(8 * MEMORY_BYTES).admitted(KEY, len(body), pieces(body)):
        both = asyncio.gather(*[admission.in_slices(steps(name), paused_bytes) for name in "ab"])
        await asyncio.sleep(0)
        are_queued.set()
        assert await both == ["a", "b"]
    assert "".join(done) == order


@in_loop
async def test_cancelled_work_stops_after_its_current_step(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(admission, "SLICE_S", 3600)
    has_begun, is_cancelled, done = threading.Event(), threading.Event(), list[int]()

    def steps() -> Generator[None]:
        for step in range(3):
            has_begun.set()
            assert is_cancelled.wait(30)
            done.append(step)
            yield

    work = asyncio.create_task(admission.in_slices(steps(), 0))
    assert await asyncio.to_thread(has_begun.wait, 30)
    work.cancel()
    is_cancelled.set()
    with pytest.raises(asyncio.CancelledError):
        await work
    assert done == [0]


@in_loop
async def test_the_recording_of_a_large_request_keeps_its_room(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(admission, "WAIT_S", 0)
    gate, stored = Admission(MEMORY_BYTES), asyncio.Future[None]()

    async def record() -> None:
        await stored

    async with gate.admitted(KEY, len(LARGE), pieces(LARGE)):
        admission.keep_memory_for(recording := asyncio.create_task(record()))
    with pytest.raises(ApiError):
        await admit(gate, LARGE)
    stored.set_result(None)
    await recording
    await admit(gate, LARGE)


@in_loop
async def test_a_request_that_gets_no_room_is_told_to_retry(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(admission, "WAIT_S", 0)
    gate = Admission(MEMORY_BYTES)
    async with gate.admitted(KEY, len(LARGE), pieces(LARGE)):
        with pytest.raises(ApiError) as refused:
            await admit(gate, LARGE)

    assert (refused.value.status, refused.value.retry_after) == (503, "5")


@in_loop
async def test_cancelled_requests_return_their_room(monkeypatch: pytest.MonkeyPatch) -> None:
    gate, has_begun = Admission(MEMORY_BYTES), asyncio.Event()

    async def stall() -> None:
        has_begun.set()
        await asyncio.Event().wait()

    async def unfinished() -> AsyncIterator[bytes]:
        yield b"["
        await stall()

    async def run(body: AsyncIterator[bytes]) -> None:
        async with gate.admitted(KEY, len(LARGE), body):
            await stall()

    for body in (unfinished(), pieces(LARGE)):
        has_begun.clear()
        task = asyncio.create_task(run(body))
        await has_begun.wait()
        task.cancel()
        await asyncio.wait([task])

    monkeypatch.setattr(admission, "WAIT_S", 0)
    await admit(gate, LARGE)


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("sent_bytes", "length"),
    [(0, 1_100_000), (100_000, None), (1_000_000, 1_100_000)],
    ids=["only headers", "chunked", "almost whole"],
)
@in_loop
async def test_a_key_with_stalled_uploads_does_not_hold_up_another(
    monkeypatch: pytest.MonkeyPatch, sent_bytes: int, length: int | None
) -> None:
    gate, arrived = Admission(MEMORY_BYTES), asyncio.Semaphore(0)

    async def stalled() -> AsyncIterator[bytes]:
        arrived.release()
        yield b" " * sent_bytes
        await asyncio.Event().wait()

    async def upload() -> None:
        async with gate.admitted(KEY, length, stalled()):
            pass

    uploads = [asyncio.create_task(upload()) for _ in range(50)]
    for _ in uploads:
        await arrived.acquire()
    monkeypatch.setattr(admission, "WAIT_S", 0)

    await admit(gate, LARGE, key="other")
    await admit(gate, LARGE, key="other", has_length=False)
    await admit(gate, b"{}", has_length=False)
    for task in uploads:
        task.cancel()


@in_loop
async def test_halves_of_bodies_never_block_each_other() -> None:
    async def slowly() -> AsyncIterator[bytes]:
        for start in range(0, len(LARGE), 100_000):
            await asyncio.sleep(0)
            yield LARGE[start : start + 100_000]

    async def upload(number: int) -> None:
        async with gate.admitted(f"key {number % 3}", len(LARGE) if number % 2 else None, slowly()):
            pass

    gate = Admission(MEMORY_BYTES)
    await asyncio.wait_for(asyncio.gather(*map(upload, range(12))), 60)


@in_loop
async def test_a_body_that_stalls_gets_408(monkeypatch: pytest.MonkeyPatch) -> None:
    async def stalled() -> AsyncIterator[bytes]:
        yield b"["
        await asyncio.Event().wait()

    monkeypatch.setattr(admission, "READ_PAUSE_S", 0)
    with pytest.raises(ApiError, match="without a pause") as refused:
        async with Admission(MEMORY_BYTES).admitted(KEY, 10, stalled()):
            pass
    assert refused.value.status == 408


@pytest.mark.parametrize("size_bytes", [10, 60_000])
@in_loop
async def test_a_key_with_endless_answers_leaves_room_for_another(
    monkeypatch: pytest.MonkeyPatch, size_bytes: int
) -> None:
    monkeypatch.setattr(admission, "WAIT_S", 0)
    gate, body = Admission(MEMORY_BYTES), json.dumps(["x" * size_bytes]).encode()
    async with AsyncExitStack() as requests:
        with pytest.raises(ApiError, match="too many large requests"):
            while True:
                await requests.enter_async_context(gate.admitted(KEY, len(body), pieces(body)))
                with suppress(ApiError):
                    hold(100_000)
        await admit(gate, json.dumps(["x" * 500] * 300).encode(), key="other")


@in_loop
async def test_a_caller_that_stops_reading_is_disconnected(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def flood(request: web.Request) -> web.StreamResponse:
        await (response := web.StreamResponse()).prepare(request)
        with pytest.raises(ConnectionAbortedError):
            while True:
                await calls.write(request, response, b"x" * 10_000)
        has_ended.set()
        return response

    monkeypatch.setattr(calls, "WRITE_S", 0)
    app, has_ended = web.Application(), asyncio.Event()
    app.router.add_get("/", flood)
    async with TestClient(TestServer(app)) as client, client.get("/"):
        await asyncio.wait_for(has_ended.wait(), 60)


@pytest.mark.parametrize("has_length", [True, False])
@pytest.mark.parametrize(
    "value", [["x" * 600] * 2_000, [0] * 9_000, [""] * 30_000, ["x" * 700 + "🙂"] * 1_000]
)
@in_loop
async def test_too_many_bytes_values_or_wide_characters_get_413(
    value: object, has_length: bool
) -> None:
    with pytest.raises(ApiError, match="give the gateway more memory") as refused:
        await admit(Admission(MEMORY_BYTES), json.dumps(value).encode(), has_length=has_length)

    assert refused.value.status == 413


@pytest.mark.parametrize("section_bytes", [1, 2, 3, 7, 30])
def test_the_weight_does_not_depend_on_where_a_body_is_divided(
    section_bytes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    body = json.dumps([user('\\", {[' * 9 + "🙂"), [1, 2, {}], "", "é" * 50]).encode()
    whole = weigh(body), weigh(body[:-9])
    monkeypatch.setattr("context_gateway.base.admission.SECTION_BYTES", section_bytes)
    assert (weigh(body), weigh(body[:-9])) == whole


def test_marks_in_a_text_are_no_values() -> None:
    assert weigh(json.dumps(['\\", {[' * 100 + "\\", "\\ud83d"]).encode()).values == 2


@pytest.mark.parametrize("escapes", [True, False])
@pytest.mark.parametrize("end", ["", "é", "\N{EM DASH}", "🙂"])
def test_the_weight_of_a_history_is_at_least_its_memory(end: str, escapes: bool) -> None:
    body = json.dumps([user(f"{at:500}{end}") for at in range(200)], ensure_ascii=escapes).encode()
    tracemalloc.start()
    try:
        decoded = msgspec.json.decode(body)
        size_bytes = tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()

    assert decoded and size_bytes <= weigh(body).size_bytes < 2 * size_bytes


@in_loop
async def test_a_running_request_grows_while_there_is_room() -> None:
    gate = Admission(MEMORY_BYTES)
    async with AsyncExitStack() as requests:
        await requests.enter_async_context(gate.admitted(KEY, 0, pieces(b"")))
        for _ in range(2):
            with briefly():
                hold(5 << 20)
        with pytest.raises(ApiError, match="too large for the gateway"):
            hold(7 << 20)
        await requests.enter_async_context(gate.admitted(KEY, 0, pieces(b"")))
        with pytest.raises(ApiError, match="too many large requests"):
            hold(3 << 20)


@pytest.mark.slow
def test_huge_tools_get_413_in_both_fronts(gateway: Gateway, model: Model) -> None:
    tool = {"type": "function", "name": "huge", "description": "x" * (2 << 20)}
    for response in (gateway.post("Hi", tools=[tool]), gateway.chat([user("Hi")], tools=[tool])):
        assert error_of(response) == (413, "request_too_large")


@pytest.mark.slow
def test_27_screenshots_arrive_with_the_default_memory() -> None:
    if memory_limit(machine_share=0.25) < 1 << 30:
        pytest.skip("The machine or its container has too little memory.")
    shots = [{"role": "user", "content": [picture(at, 680_000, is_chat=True)]} for at in range(27)]
    messages = [each for shot in shots for each in (shot, {"role": "assistant", "content": "Yes"})]
    body = json.dumps({"model": "chat", "messages": [*messages, user("Next")]}).replace(MARK, "A")
    with running_model(10_000_000) as model, running_gateway(None, model.url) as gateway:
        assert gateway.http.post("/chat/completions", content=body).status_code == 200
    assert json.dumps(model.requests).count("data:image/png") == 27


@pytest.mark.slow
@pytest.mark.full
def test_a_gateway_with_256_mib_answers_bursts_of_its_largest_requests(tmp_path: Path) -> None:
    """A short run of `make faults NAME=largest ARGS=gateway`."""

    async def send(cases: list[str], at_once: int) -> list[Row]:
        return [row async for row in gateway_rows(tmp_path, cases, 256 << 20, at_once)]

    try:
        cases = ["chat:pictures", "unstored:emoji-message", "stored:endless-error"]
        rows = asyncio.run(send(cases, 12))
    except NoCgroup as error:
        pytest.skip(str(error))

    assert not any(row.problems for row in rows), "\n".join(map(str, rows))
    assert [row.at_once for row in rows] == [{"200": 12}, {"200": 12}, {"502": 12}]
