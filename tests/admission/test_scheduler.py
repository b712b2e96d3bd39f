"""Requests on a real event loop, with a clock that only their work advances."""

import asyncio
import itertools
import threading

import pytest

from context_node.admission.fair_queue import SLICE_S, Lane
from context_node.admission.scheduler import (
    THREADS_PER_FLOW_MAX,
    Admission,
    hold_body,
    in_thread,
    next_caller,
    next_slice,
    reserve_memory,
    wait_to_hold,
)
from context_node.base.config.settings import MIB, AdmissionLimits
from context_node.state.api.errors import Overloaded
from support.machine.waiting import until


class Work:
    """Requests whose steps each take a whole slice."""

    def __init__(self) -> None:
        self.steps: list[str] = []
        self.admission = Admission(clock=lambda: len(self.steps) * SLICE_S * 1.01)

    def start(self, client: str, steps: int = 1) -> asyncio.Task[None]:
        return asyncio.create_task(self._request(client, steps))

    async def _request(self, client: str, steps: int) -> None:
        with await self.admission.admit((client, Lane.WRITES)):
            for _ in range(steps):
                await next_slice()
                self.steps.append(client)


async def test_a_light_client_overtakes_the_queue_of_a_heavy_one() -> None:
    work = Work()

    await asyncio.gather(*[work.start("heavy", 3) for _ in range(20)], work.start("light"))

    assert work.steps.index("light") == 1 and len(work.steps) == 61


async def test_cancelled_requests_leave_nothing_behind() -> None:
    work = Work()
    tasks = [work.start("app", 100) for _ in range(20)]
    for _ in range(30):
        await asyncio.sleep(0)
    assert work.steps and work.admission.queue.waiting

    for task in tasks:
        task.cancel()
    await asyncio.wait(tasks)

    queue = work.admission.queue
    assert (queue.held_bytes, queue.waiting, queue._backlogged) == (0, 0, {})
    await work.start("app")


async def test_tasks_of_one_request_may_all_work_in_slices() -> None:
    work = Work()

    async def part() -> None:
        for _ in range(5):
            work.steps.append("part")
            await next_slice()

    with await work.admission.admit(("app", Lane.READS)):
        await asyncio.gather(part(), part(), part())

    assert len(work.steps) == 15


async def test_a_request_with_many_tasks_holds_no_other_client_up() -> None:
    work = Work()

    async def part() -> None:
        await next_slice()
        work.steps.append("part")

    with await work.admission.admit(("app", Lane.READS)):
        parts = [asyncio.create_task(part()) for _ in range(30)]
        await asyncio.sleep(0)
        parts.pop(1).cancel()  # It is the one that waits in the queue.
        await asyncio.gather(work.start("light"), *parts)

    assert work.steps.index("light") <= 3 and len(work.steps) == 30


async def test_a_task_that_outlives_its_request_calls_other_nodes_for_no_client() -> None:
    async def caller() -> object:
        return next_caller()

    with await Admission().admit(("app", Lane.READS)):
        later = asyncio.create_task(caller())

    assert await later is None


async def test_requests_that_wait_for_another_node_do_not_block_its_calls() -> None:
    admission, flow = Admission(AdmissionLimits(queue_wait_s=0.01)), ("app", Lane.UPLOADS)

    with await admission.admit(flow, 40 * MIB), await admission.admit_call((flow, True, None)):
        assert admission.refused == 0


async def test_a_flow_leaves_threads_to_others() -> None:
    admission, gate, started = Admission(), threading.Event(), []

    def block(client: str) -> None:
        started.append(client)
        gate.wait(30)

    async def request(client: str) -> None:
        with await admission.admit((client, Lane.READS)):
            await in_thread(block, client)

    tasks = [asyncio.create_task(request(client)) for client in ["heavy"] * 50 + ["light"]]
    await until(lambda: len(started) > THREADS_PER_FLOW_MAX, "three threads")
    assert "light" in started
    gate.set()
    await asyncio.gather(*tasks)


async def test_s2_large_reads_of_a_client_wait_for_memory_and_others_pass() -> None:
    admission, gate, started = Admission(AdmissionLimits(queue_wait_s=60)), asyncio.Event(), []

    async def read(client: str, size: int) -> None:
        with await admission.admit((client, Lane.READS)):
            await reserve_memory(size)
            started.append((client, size))
            await gate.wait()

    reads = [("heavy", 30 * MIB)] * 20 + [("heavy", 100), ("other", 30 * MIB)]
    tasks = [asyncio.create_task(read(*each)) for each in reads]
    await until(lambda: set(started) == set(reads), "one read of each kind")
    assert len(started) == 3
    gate.set()
    await asyncio.gather(*tasks)
    assert admission.queue.held_bytes == 0


async def test_a_read_that_gets_no_memory_in_time_is_refused() -> None:
    admission = Admission(AdmissionLimits(queue_wait_s=0.01))

    async def read() -> None:
        with await admission.admit(("app", Lane.READS)):
            await reserve_memory(30 * MIB)

    with await admission.admit(("app", Lane.READS)):
        await reserve_memory(30 * MIB)
        await reserve_memory(30 * MIB)  # It does not wait for itself.
        with pytest.raises(Overloaded):
            await asyncio.create_task(read())
    assert admission.queue.held_bytes == 0


async def test_the_tasks_of_a_request_share_one_reservation() -> None:
    work = Work()

    async def read() -> None:
        with await work.admission.admit(("app", Lane.READS)):
            work.steps.append("read")  # Its slice is over, so both tasks have to wait.
            await asyncio.gather(reserve_memory(30 * MIB), reserve_memory(30 * MIB))

    await asyncio.wait_for(read(), 30)

    assert work.admission.queue.held_bytes == 0


async def test_a_read_that_gets_no_memory_has_the_pause_of_a_small_request() -> None:
    seconds = itertools.count()
    admission = Admission(clock=lambda: next(seconds))

    async def read() -> None:
        with await admission.admit(("app", Lane.READS), is_new=False):
            await reserve_memory(30 * MIB)

    upload = await admission.admit(("other", Lane.UPLOADS), AdmissionLimits().in_flight_bytes_max)
    with upload, pytest.raises(Overloaded) as refusal:
        await read()

    assert refusal.value.details["retry_after_s"] == 1


async def test_a_request_does_not_wait_for_the_memory_of_its_own_body() -> None:
    admission = Admission(AdmissionLimits(queue_wait_s=0.01))

    with await admission.admit(("app", Lane.UPLOADS), 45 * MIB):
        await reserve_memory(30 * MIB)

    assert admission.refused == 0


async def test_a_new_size_of_a_body_replaces_the_earlier_one() -> None:
    admission = Admission(AdmissionLimits(in_flight_bytes_max=16 * MIB))

    with await admission.admit(("app", Lane.READS)) as request:
        for size in (MIB, 2 * MIB, 5 * MIB):
            hold_body(size)
        assert request.body_bytes == 5 * MIB
        await asyncio.wait_for(wait_to_hold(8 * MIB), 30)  # It does not wait for itself.
        assert request.body_bytes == 8 * MIB
