"""The fair queue in virtual time, under a model of the event loop."""

import heapq
import random
from collections import Counter, defaultdict
from dataclasses import dataclass, field

import pytest

from context_node.admission.fair_queue import (
    JOBS_MAX,
    REJECTED_BYTES_PER_S,
    REJECTED_SHARE,
    REJECTIONS_PER_S,
    RETRY_AFTER_S_MAX,
    SLICE_S,
    FairQueue,
    Lane,
    Ticket,
)
from context_node.base.config.settings import MIB, AdmissionLimits

LIMITS = AdmissionLimits()
TURN_S, REFUSAL_S = 0.00001, 0.0001


@dataclass(order=True)
class Request:
    """It works for `steps` times `step_s`, with a chance to pause between steps."""

    due_s: float
    client: str = field(compare=False)
    step_s: float = field(compare=False)
    steps: int = field(default=1, compare=False)


class Loop:
    """Does what `FairQueue` asks of its caller. Refused requests return after their pause."""

    def __init__(self, requests: list[Request]) -> None:
        self.queue = FairQueue(LIMITS)
        self.now_s = self.longest_turn_s = 0.0
        self.latencies: defaultdict[str, list[float]] = defaultdict(list)
        self.worked_s: defaultdict[str, float] = defaultdict(float)
        self.refused: Counter[str] = Counter()
        self._due = sorted(requests)
        self._requests: dict[Ticket, Request] = {}

    def run(self, until_s: float) -> Loop:
        while self.now_s < until_s and (self._due or self._requests):
            if not self.queue.is_busy and self._due:
                self.now_s = max(self.now_s, self._due[0].due_s)
            self._turn()
        return self

    def _turn(self) -> None:
        began_s = self.now_s
        while self._due and self._due[0].due_s <= began_s:
            request = heapq.heappop(self._due)
            ticket = self.queue.arrive((request.client, Lane.WRITES), 0, self.now_s)
            self._requests[ticket] = request
            if self.queue.try_run(ticket, self.now_s):
                self._work(ticket)
            else:
                assert self.queue.wait(ticket)
        called, refused = self.queue.next_turn(self.now_s)
        for ticket in called:
            if self.queue.try_run(ticket, self.now_s, is_called=True):
                self._work(ticket)
        for ticket in refused:
            assert ticket.is_new
            request = self._requests.pop(ticket)
            self.queue.leave(ticket)
            self.refused[request.client] += 1
            self.now_s += REFUSAL_S
            request.due_s = self.now_s + self.queue.retry_after_s(ticket, self.now_s)
            heapq.heappush(self._due, request)
        self.now_s += TURN_S
        self.longest_turn_s = max(self.longest_turn_s, self.now_s - began_s)

    def _work(self, ticket: Ticket) -> None:
        request = self._requests[ticket]
        while True:
            self.now_s += request.step_s
            self.worked_s[request.client] += request.step_s
            request.steps -= 1
            if not request.steps:
                break
            if not self.queue.try_run(ticket, self.now_s):
                assert self.queue.wait(ticket)
                return
        del self._requests[ticket]
        self.queue.leave(ticket)
        self.latencies[request.client].append(self.now_s - request.due_s)


def steady(client: str, rate: float, step_s: float, steps: int = 1) -> list[Request]:
    """Requests at random times in six seconds."""
    times = random.Random(client)
    return [Request(times.uniform(0, 6), client, step_s, steps) for _ in range(round(6 * rate))]


@pytest.mark.slow
@pytest.mark.parametrize(("step_s", "steps"), [(0.002, 1), (0.001, 20), (0.02, 1)])
def test_at_three_times_the_capacity_the_excess_is_refused_and_a_light_client_hardly_waits(
    step_s: float, steps: int
) -> None:
    heavy = steady("heavy", 3 / (step_s * steps), step_s, steps)

    loop = Loop(heavy + steady("light", 20, 0.0002)).run(6)

    assert loop.worked_s["heavy"] > 0.8 * 6
    assert set(loop.refused) == {"heavy"}
    assert max(loop.latencies["light"]) < 2 * (SLICE_S + step_s) + 0.002
    assert loop.longest_turn_s < 2 * (SLICE_S + step_s) + 0.002
    assert max(loop.latencies["heavy"][-20:]) < LIMITS.queue_wait_s


@pytest.mark.slow
def test_clients_that_all_ask_for_too_much_get_equal_time_whatever_their_requests_cost() -> None:
    loads = (
        steady("small", 1000, 0.001) + steady("large", 200, 0.02) + steady("long", 30, 0.001, 50)
    )

    shares = Loop(loads).run(6).worked_s.values()

    assert min(shares) > 0.9 * max(shares)


def test_bursts_that_end_are_not_refused() -> None:
    loop = Loop([Request(at_s, "app", 0.003) for at_s in (0, 1.6, 3.2) * 500]).run(10)

    assert len(loop.latencies["app"]) == 1500 and not loop.refused
    assert loop.queue.held_bytes == loop.queue.waiting == 0


def test_a_stall_of_the_process_refuses_nothing() -> None:
    loop = Loop([Request(0, "app", 0.001) for _ in range(200)]).run(0.01)

    loop.now_s += 3

    assert len(loop.run(10).latencies["app"]) == 200 and not loop.refused


def test_short_requests_pass_long_work_of_their_own_client() -> None:
    loop = Loop([Request(0, "app", 0.001, 7000), *steady("app", 20, 0.0002)]).run(6)

    assert len(loop.latencies["app"]) > 100
    assert max(loop.latencies["app"]) < 5 * SLICE_S


def start(queue: FairQueue, client: str, body_bytes: int) -> Ticket | None:
    """A request in a turn of its own; None if it would have to wait."""
    queue.next_turn(0)
    ticket = queue.arrive((client, Lane.UPLOADS), body_bytes, 0)
    return ticket if queue.try_run(ticket, 0) else None


def test_large_bodies_of_many_clients_stay_within_the_limit_and_leave_room_for_small_ones() -> None:
    queue = FairQueue(LIMITS)

    started = [sum(bool(start(queue, f"{n}", 8 * MIB)) for _ in range(10)) for n in range(10)]

    assert started[0] * 8 * MIB <= LIMITS.in_flight_bytes_max / 2 and started[1] > 0
    assert queue.held_bytes < LIMITS.in_flight_bytes_max
    assert start(queue, "small", 1000)


def test_a_body_above_the_limit_starts_on_an_empty_node() -> None:
    assert start(FairQueue(LIMITS), "app", 2 * LIMITS.in_flight_bytes_max)


def test_a_flow_with_too_much_work_in_threads_starts_no_more() -> None:
    queue = FairQueue(LIMITS)
    ticket = start(queue, "app", 0)
    assert ticket

    ticket.flow.thread_jobs = JOBS_MAX

    assert not start(queue, "app", 0) and start(queue, "other", 0)


def test_when_waiting_bodies_fill_the_memory_only_long_queues_refuse_at_once() -> None:
    queue = FairQueue(LIMITS)

    queued = sum(queue.wait(queue.arrive(("heavy", Lane.UPLOADS), MIB, 0)) for _ in range(1000))

    assert 200 < queued < 300
    assert queue.wait(queue.arrive(("light", Lane.UPLOADS), MIB, 0))


def test_the_pause_grows_with_the_rejections_of_a_flow() -> None:
    queue = FairQueue(LIMITS)
    heavy, light = (queue.arrive((name, Lane.READS), 0, 0) for name in ("heavy", "light"))

    pauses = Counter(queue.retry_after_s(heavy, 0) for _ in range(20 * REJECTIONS_PER_S))

    assert sorted(pauses) == list(range(1, RETRY_AFTER_S_MAX + 1))
    assert pauses[2] == pytest.approx(REJECTIONS_PER_S, abs=2)
    assert queue.retry_after_s(light, 0) == queue.retry_after_s(heavy, 60) == 1


def test_a_flow_whose_requests_start_fast_has_shorter_pauses() -> None:
    queue = FairQueue(LIMITS)
    for _ in range(1000):
        ticket = queue.arrive(("app", Lane.WRITES), 0, 0)
        assert queue.try_run(ticket, 0)
        queue.leave(ticket)

    pauses = Counter(queue.retry_after_s(ticket, 1) for _ in range(1000))

    assert pauses[2] == pytest.approx(1000 * REJECTED_SHARE, abs=2)


def test_a_refused_body_adds_to_the_pause() -> None:
    queue = FairQueue(LIMITS)
    upload = queue.arrive(("app", Lane.UPLOADS), 3 * REJECTED_BYTES_PER_S, 0)

    assert [queue.retry_after_s(upload, 0) for _ in range(2)] == [4, 7]


def test_a_very_large_body_waits_rather_than_take_the_room_of_small_requests() -> None:
    queue = FairQueue(LIMITS)

    def start(client: str, body_bytes: int) -> Ticket | None:
        queue.next_turn(0.0)
        ticket = queue.arrive((client, Lane.UPLOADS), body_bytes, 0.0)
        return ticket if queue.try_run(ticket, 0.0) else None

    first, second = start("a", 13 * MIB), start("d", 13 * MIB)
    assert first and second and not start("b", 43 * MIB)
    queue.leave(first)
    queue.leave(second)
    large, small = start("b", 43 * MIB), start("c", 100)
    assert large and small and not queue.is_too_much(large)
    queue.hold(small, 30 * MIB)  # Its length was not announced.
    assert queue.is_too_much(small)


@pytest.mark.parametrize(("turn_s", "passes"), [(0.002, False), (0.1, True)])
def test_a_light_flow_passes_the_queue_only_while_turns_are_long(
    turn_s: float, passes: bool
) -> None:
    queue = FairQueue(LIMITS)
    heavy = [queue.arrive(("heavy", Lane.WRITES), 0, 0.0) for _ in range(2)]
    assert queue.try_run(heavy[0], 0.0)
    light = queue.arrive(("light", Lane.READS), 0, turn_s)
    assert not queue.try_run(light, turn_s)

    assert queue.try_overtake(light, turn_s) == passes
    assert not queue.try_overtake(heavy[1], turn_s)


def test_a_flow_that_was_charged_with_a_long_turn_still_passes_the_queue() -> None:
    queue = FairQueue(LIMITS)
    first = queue.arrive(("light", Lane.READS), 0, 0.0)
    assert queue.try_run(first, 0.0)
    queue.leave(first)
    queue.next_turn(0.1)  # Most of that turn went to the entries of other nodes.
    assert queue.try_run(queue.arrive(("heavy", Lane.WRITES), 0, 0.1), 0.1)

    assert queue.try_overtake(queue.arrive(("light", Lane.READS), 0, 0.2), 0.2)


def test_a_flow_that_was_charged_with_a_long_turn_is_called_while_the_queue_rests() -> None:
    queue = FairQueue(LIMITS)
    first = queue.arrive(("light", Lane.READS), 0, 0.0)
    assert queue.try_run(first, 0.0)
    queue.leave(first)
    queue.next_turn(0.1)
    assert queue.try_run(queue.arrive(("heavy", Lane.WRITES), 0, 0.1), 0.1)
    assert queue.wait(queue.arrive(("heavy", Lane.WRITES), 0, 0.1))
    assert queue.next_turn(0.2) == ([], [])

    assert queue.wait(second := queue.arrive(("light", Lane.READS), 0, 0.205))

    assert queue.next_turn(0.205) == ([second], [])


def test_requests_that_grow_after_their_start_leave_room_for_other_flows() -> None:
    queue = FairQueue(LIMITS)
    exports = [queue.arrive(("heavy", Lane.READS), 0, 0.0) for _ in range(50)]
    assert all(queue.try_run(each, 0.0) for each in exports)

    for each in exports:
        if queue.may_grow(each, 4 * MIB):
            queue.hold(each, 4 * MIB)

    assert queue.held_bytes > 16 * MIB
    assert queue.try_run(queue.arrive(("light", Lane.READS), 0, 0.0), 0.0)


def test_s2_large_requests_start_far_apart_while_little_memory_is_free() -> None:
    queue = FairQueue(LIMITS)
    queue.free_bytes = lambda: 60 * MIB
    first, second = (queue.arrive((name, Lane.UPLOADS), 4 * MIB, 0) for name in "ab")
    assert queue.try_run(first, 0)
    queue.leave(first)
    queue.next_turn(1)

    assert not queue.try_run(second, 1)
    assert queue.try_run(queue.arrive(("b", Lane.WRITES), 1000, 1), 1)
    queue.next_turn(2)
    assert queue.try_run(second, 2)


def test_s2_no_large_request_starts_while_almost_no_memory_is_free() -> None:
    queue = FairQueue(LIMITS)
    queue.free_bytes = lambda: 20 * MIB
    large = queue.arrive(("a", Lane.UPLOADS), 4 * MIB, 0)

    assert not queue.try_run(large, 0)
    assert queue.try_run(queue.arrive(("b", Lane.WRITES), 1000, 0), 0)
    queue.free_bytes = lambda: 100 * MIB
    assert queue.try_run(large, 0)


@pytest.mark.parametrize(("free_mib", "starts"), [(100, False), (170, True)])
def test_s2_the_largest_requests_are_spaced_only_below_the_usual_headroom(
    free_mib: int, starts: bool
) -> None:
    queue = FairQueue(LIMITS)
    queue.free_bytes = lambda: free_mib * MIB
    first, second = (queue.arrive((name, Lane.UPLOADS), 12 * MIB, 0) for name in "ab")
    assert queue.try_run(first, 0)
    queue.leave(first)
    queue.next_turn(1)

    assert queue.try_run(second, 1) == starts
