"""Decides which requests run in a turn of the event loop, and which are refused. It needs no I/O
and no clock.

Requests wait in flows: one for each client and lane. A turn runs them for one slice of time, and
the flow that has used the least time goes first (start-time fair queueing: Goyal et al., 1996). A
flow whose queue stays long loses its oldest requests (CoDel, as in Maurer: Fail at Scale, 2015).

Invariant: the new requests of a flow start in order.
"""

import math
from collections import OrderedDict
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from enum import IntEnum
from itertools import chain, islice

from context_node.base.config.settings import KIB, MIB, AdmissionLimits

SLICE_S = 0.001
"""Time after which a turn starts no more work."""
REST_TURNS = 2
"""Turns after a full slice in which only light flows run, so that requests in progress advance.
Fewer than the log's `QUIET_TURNS`: its batch stays open."""
LONG_REST_TURNS = 10
"""The same while a light flow has a request in progress. The log's batch closes."""
LONG_TURN_S, OVERTAKERS_MAX = 0.02, 4
"""Length of a turn after which so many light flows may start a small request without the queue.
The queue takes two more turns, and under large writes those are long too."""
BUSY_TURN_S = 0.004
"""Length of a turn that has had much other work than its slice."""
BURST_FACTOR, OVERLOAD_FACTOR, WAIT_MAX_FACTOR = 4, 0.2, 10
"""Multiples of `queue_wait_s`: how long requests may wait in a burst, in a flow whose queue has
stayed long, and at all."""
SHORT_QUEUE = 8
"""Number of waiting requests of a flow that are no overload, however slow the node is."""
JOBS_MAX = 8
"""Number of a flow's requests between two slices or in threads at which it starts no more."""
REJECTIONS_PER_TURN_MAX = 8
REJECTIONS_PER_S, REJECTED_BYTES_PER_S = 20, 4 * MIB
"""Rates of a flow's refusals and of their bodies above which `retry_after_s` grows, because
refusing takes time too."""
REJECTED_SHARE = 0.1
"""A flow whose requests start fast may have more refusals: this share of its starts."""
RETRY_AFTER_S_MAX = 10
REQUEST_BYTES = 32 * KIB
"""What a request in progress counts without its body."""
BUFFERED_BYTES_MAX = 256 * KIB
"""About how much of a body is read from its socket before its request starts."""
IDLE_FLOWS_MAX = 1024
PEAK_FACTOR, PEAK_BYTES_MAX, SETTLE_S = 16, 144 * MIB, 1.5
"""The memory that a large request and the flush after it may take: a multiple of its size, up to a
maximum. While less is free, such requests start so far apart."""
FREE_BYTES_MIN = 40 * MIB
"""While less than this is free too, none starts: a request may copy the largest window twice."""


class Lane(IntEnum):
    """The kinds of requests of one client that do not wait for each other."""

    READS = 0
    WRITES = 1
    UPLOADS = 2
    """Requests with large bodies."""
    STREAMS = 3
    """Only the memory of open streams."""


FlowId = tuple[str, Lane]
"""A client (an API key's id, or else an address) and a lane."""


@dataclass(slots=True, eq=False)
class Flow:
    """The requests of one client in one lane."""

    new: "OrderedDict[Ticket, None]" = field(default_factory=OrderedDict)
    """Requests that wait to start, oldest first."""
    paused: "OrderedDict[Ticket, None]" = field(default_factory=OrderedDict)
    """Requests that have started, and wait for another slice."""
    prefers_new: bool = False
    spent_s: float = 0.0
    """Virtual time: it grows by the time that the flow uses."""
    tickets: int = 0
    """Number of its requests, waiting or in progress."""
    thread_jobs: int = 0
    held_bytes: int = 0
    unsent_bytes: int = 0
    """The part of `held_bytes` that is responses."""
    waiting_streams: int = 0
    """Number of its streams that wait for memory, for their next messages or a file."""
    late_since_s: float = 0.0
    """The beginning of the period in which its queue has been too long."""
    starts: int = 0
    """Number of its requests that have started since then."""
    late_at_s: float = -math.inf
    """The end of that period, so far."""
    is_overloaded: bool = False
    """Whether that period is longer than a burst. Then an empty queue does not end it."""
    return_at_s: float = 0.0
    """When all its refused requests will have returned."""


@dataclass(slots=True, eq=False)
class Ticket:
    """One request, from `FairQueue.arrive` to `FairQueue.leave`."""

    flow: Flow
    body_bytes: int
    arrived_s: float
    is_new: bool
    """Whether it has yet to start, and so may be refused."""
    held_bytes: int = 0
    is_reservation: bool = False
    """Whether `body_bytes` stands for stored data that a request is about to read."""


class FairQueue:
    """The caller's duties for each request: `arrive`; `try_run` or `try_overtake`, and if these
    fail `wait` and `try_run` again whenever `next_turn` names the request; the same before each
    later slice, without `try_overtake`; `leave`.

    It calls `next_turn` once in each turn of the event loop while `is_busy`, and from time to time
    while requests wait. Times are monotonic seconds."""

    def __init__(self, limits: AdmissionLimits) -> None:
        self.held_bytes = 0
        """Memory of requests in progress and of unsent responses."""
        self.waiting = 0
        """Number of requests that wait to start."""
        self.is_busy = False
        """Whether work has run in this turn, or is ready for the next."""
        self.large_bytes = limits.in_flight_bytes_max // 4
        """Size above which a request starts only on a node that is almost empty."""
        self.free_bytes: Callable[[], float] = lambda: math.inf
        """Measures the memory that the process has left."""
        self._large_at_s: float | None = None
        """When the last large request started; None if that is `SETTLE_S` ago."""
        self._limits = limits
        self._flows: dict[FlowId, Flow] = {}
        self._flows_max = IDLE_FLOWS_MAX
        self._backlogged: dict[Flow, None] = {}
        self._buffered_bytes = 0
        self._floor_s = 0.0
        """The virtual time of the node. An idle flow saves no credit below it."""
        self._is_contended = False
        """Whether waiting requests are ready, so that no other may overtake them."""
        self._running: Ticket | None = None
        """The request that began to run last in this turn, at `_running_since_s`."""
        self._running_since_s = 0.0
        self._slice_ends_s = 0.0
        self._runs = 0
        """Number of requests that ran in this turn."""
        self._calls = 2
        """Number of requests to call in a turn: a few more than fitted into the last slice."""
        self._rest_turns = 0
        self._light: Ticket | None = None
        """The newest request in progress that overtook others as the only one of its flow."""
        self._turn_ended_s = math.inf
        """When the last turn ended, if requests were waiting."""
        self._turn_s = 0.0
        """The length of that turn, if they were waiting before it too."""
        self._overtakers = 0
        """Number of requests that have passed the queue in this turn."""

    def flow(self, id: FlowId) -> Flow:
        """The flow with this id. It may be forgotten while it has no requests and no memory."""
        return self._flows.get(id) or self._add_flow(id)

    def arrive(self, id: FlowId, body_bytes: int, now_s: float, is_new: bool = True) -> Ticket:
        """Register a request. Unless it `is_new`, it holds no memory and is never refused."""
        flow = self.flow(id)
        flow.tickets += 1
        return Ticket(flow, body_bytes, now_s, is_new)

    def try_run(self, ticket: Ticket, now_s: float, is_called: bool = False) -> bool:
        """Let a request start or continue now, if it may. `is_called`: by `next_turn`."""
        flow, running = ticket.flow, self._running
        if running is not None and now_s >= self._slice_ends_s:
            return False
        if running is ticket:
            return True
        if self._is_contended and not is_called:
            return False
        if ticket.is_new:
            if (flow.new and next(iter(flow.new)) is not ticket) or not self._may_start(ticket):
                return False
        elif not self._may_continue(flow):
            return False
        if is_called:
            self.withdraw(ticket)
            if flow.tickets == 1 and flow.spent_s <= self._floor_s and self._backlogged:
                self._light = ticket
        self._run(ticket, now_s)
        return True

    def try_overtake(self, ticket: Ticket, now_s: float) -> bool:
        """Let a request start that has just arrived and could not run, if turns are long and it
        is the only one of its flow."""
        flow, is_overdue = ticket.flow, now_s - self._slice_ends_s > LONG_TURN_S
        is_long = self._turn_s > LONG_TURN_S or (self._running is not None and is_overdue)
        is_small = ticket.is_new and ticket.body_bytes <= REQUEST_BYTES
        has_room = self._overtakers < OVERTAKERS_MAX and self._fits(ticket)
        if not (is_long and flow.tickets == 1 and is_small and has_room):
            return False
        self._overtakers += 1
        flow.spent_s = max(flow.spent_s, self._floor_s) + SLICE_S
        ticket.is_new = False
        self.hold(ticket, REQUEST_BYTES + ticket.body_bytes)
        return True

    def wait(self, ticket: Ticket) -> bool:
        """Queue a request that could not run. False: it is refused, as the queues are full."""
        flow = ticket.flow
        if not ticket.is_new:
            flow.paused[ticket] = None
        elif (
            self._buffered_bytes > self._limits.in_flight_bytes_max and len(flow.new) >= SHORT_QUEUE
        ):
            return False
        else:
            flow.new[ticket] = None
            self.waiting += 1
            self._buffered_bytes += min(ticket.body_bytes, BUFFERED_BYTES_MAX)
        flow.spent_s = max(flow.spent_s, self._floor_s)
        self._backlogged[flow] = None
        self.is_busy = self._is_contended = True
        return True

    def withdraw(self, ticket: Ticket) -> None:
        """Take a request out of the queue, if it waits."""
        flow = ticket.flow
        flow.paused.pop(ticket, None)
        if ticket in flow.new:
            del flow.new[ticket]
            self.waiting -= 1
            self._buffered_bytes -= min(ticket.body_bytes, BUFFERED_BYTES_MAX)
            if not flow.new and not flow.is_overloaded:
                flow.late_at_s = -math.inf
        if not flow.new and not flow.paused:
            self._backlogged.pop(flow, None)

    def leave(self, ticket: Ticket) -> None:
        """A request that does not wait has ended, or was refused."""
        if ticket is self._light:
            self._light = None
        ticket.flow.tickets -= 1
        self.hold(ticket, -ticket.held_bytes)

    def hold(self, ticket: Ticket, size: int) -> None:
        """Count `size` more bytes for a request until it leaves."""
        ticket.held_bytes += size
        ticket.flow.held_bytes += size
        self.held_bytes += size

    def may_grow(self, ticket: Ticket, size: int) -> bool:
        """Whether a request that has started may hold `size` more bytes, by the rule for new ones.
        One request of each flow always may."""
        flow, free = ticket.flow, self._limits.in_flight_bytes_max - self.held_bytes
        return flow.held_bytes <= flow.tickets * REQUEST_BYTES or flow.held_bytes + 2 * size <= free

    def is_too_much(self, ticket: Ticket) -> bool:
        """Whether a request has turned out so large that it should not have started yet."""
        bytes_max, own = self._limits.in_flight_bytes_max, ticket.held_bytes
        return self.held_bytes > bytes_max and min(own, self.held_bytes - own) > bytes_max // 8

    def add_unsent(self, flow: Flow, size: int) -> None:
        """Count bytes of a response that its client has not taken; negative when it has."""
        flow.unsent_bytes += size
        flow.held_bytes += size
        self.held_bytes += size

    def lacks_memory(self) -> bool:
        """Whether a request waits because others hold too much memory."""
        return any(
            not self._may_continue(flow) or (flow.new and not self._fits(next(iter(flow.new))))
            for flow in self._backlogged
        )

    def next_turn(self, now_s: float) -> tuple[list[Ticket], list[Ticket]]:
        """End a turn. Returns the requests to call in the next one, in order, and those that are
        refused."""
        if self._running is not None:
            self._end_slice(now_s)
        if self._large_at_s is not None and now_s - self._large_at_s > SETTLE_S:
            self._large_at_s = None
        self._turn_s, self._overtakers = max(0, now_s - self._turn_ended_s), 0
        self._turn_ended_s = now_s if self._backlogged else math.inf
        if not self._backlogged:
            self.is_busy = self._is_contended = False
            self._rest_turns = 0
            return [], []
        flows = sorted(self._backlogged, key=lambda flow: flow.spent_s)
        late = chain.from_iterable(self._late(flow, now_s) for flow in reversed(flows))
        refused = list(islice(late, REJECTIONS_PER_TURN_MAX))
        for ticket in refused:
            self.withdraw(ticket)
        is_resting = self._rest_turns > 0
        if is_resting:
            self._rest_turns -= 1
            flows = [flow for flow in flows if self._is_light(flow)]
        called = list(islice(chain.from_iterable(map(self._ready, flows)), self._calls))
        self.is_busy = self._is_contended = is_resting or bool(called or refused)
        return called, refused

    def retry_after_s(self, ticket: Ticket, now_s: float) -> int:
        """The pause for a refused request. A large body adds to it, because it is still read."""
        flow, sent_bytes = ticket.flow, 0 if ticket.is_reservation else ticket.body_bytes
        starts_per_s = flow.starts / max(1, now_s - flow.late_since_s)
        rejections_per_s = max(REJECTIONS_PER_S, REJECTED_SHARE * starts_per_s)
        spacing_s = 1 / rejections_per_s + sent_bytes / REJECTED_BYTES_PER_S
        return_at_s = max(flow.return_at_s, now_s) + spacing_s
        flow.return_at_s = min(return_at_s, now_s + RETRY_AFTER_S_MAX)
        return min(RETRY_AFTER_S_MAX, 1 + int(flow.return_at_s - now_s))

    def _add_flow(self, id: FlowId) -> Flow:
        if len(self._flows) >= self._flows_max:
            self._flows = {
                known: flow
                for known, flow in self._flows.items()
                if flow.tickets or flow.held_bytes
            }
            self._flows_max = 2 * len(self._flows) + IDLE_FLOWS_MAX
        flow = self._flows[id] = Flow()
        return flow

    def _is_light(self, flow: Flow) -> bool:
        """A flow is charged with the rest of the turn in which it runs last. In busy turns that is
        mostly other work, such as flushes, so there a lone new request counts as light too."""
        is_lone = self._turn_s > BUSY_TURN_S and flow.tickets == 1 and bool(flow.new)
        return is_lone or flow.spent_s <= self._floor_s

    def _may_start(self, ticket: Ticket) -> bool:
        flow = ticket.flow
        return len(flow.paused) + flow.thread_jobs < JOBS_MAX and self._fits(ticket)

    def _fits(self, ticket: Ticket) -> bool:
        """A flow may hold as much as stays free, so others always find room (Choudhury and Hahne:
        Dynamic Queue Length Thresholds, 1998). Its large requests get an eighth together, or run
        one by one. Any body fits into an empty node."""
        bytes_max = self._limits.in_flight_bytes_max
        whole, eighth = REQUEST_BYTES + ticket.body_bytes, bytes_max // 8
        size = min(whole, self.large_bytes)
        if whole > size and self.held_bytes > max(eighth, bytes_max - eighth - whole):
            return False  # A large file would leave no room for small requests.
        held = ticket.flow.held_bytes
        if ticket.body_bytes > BUFFERED_BYTES_MAX:
            most = FREE_BYTES_MIN if self._large_at_s is None else PEAK_BYTES_MAX
            needed = min(PEAK_FACTOR * size, most)
            if (held and held + whole > eighth) or self.free_bytes() < needed:
                return False  # On its way to the log, a body is in memory several times.
        return held + size <= bytes_max - self.held_bytes - size

    def _may_continue(self, flow: Flow) -> bool:
        return flow.unsent_bytes <= self._limits.in_flight_bytes_max // 2

    def _run(self, ticket: Ticket, now_s: float) -> None:
        if self._running is None:
            self._slice_ends_s = now_s + SLICE_S
        else:
            self._running.flow.spent_s += now_s - self._running_since_s
        self._running, self._running_since_s, self.is_busy = ticket, now_s, True
        self._runs += 1
        flow = ticket.flow
        flow.spent_s = self._floor_s = max(flow.spent_s, self._floor_s)
        if ticket.is_new:
            ticket.is_new = False
            flow.starts += 1
            self.hold(ticket, REQUEST_BYTES + ticket.body_bytes)
            if ticket.body_bytes > BUFFERED_BYTES_MAX:
                # Its work comes only with its body. Many would start before any has taken time.
                self._slice_ends_s = self._large_at_s = now_s

    def _end_slice(self, now_s: float) -> None:
        assert self._running is not None
        self._running.flow.spent_s += now_s - self._running_since_s
        calls = self._runs + self._runs // 4 + 2
        if now_s >= self._slice_ends_s:
            self._calls = calls
            self._rest_turns = REST_TURNS if self._light is None else LONG_REST_TURNS
        else:
            self._calls = max(self._calls, calls)
            if self._running is self._light:
                self._rest_turns = LONG_REST_TURNS
        self._running, self._runs = None, 0

    def _late(self, flow: Flow, now_s: float) -> Iterator[Ticket]:
        """The requests of a flow that have waited too long, oldest first."""
        wait_s = self._limits.queue_wait_s
        grace_s = (BURST_FACTOR - 1) * wait_s
        if now_s - flow.late_at_s > grace_s:
            flow.late_since_s, flow.starts = now_s, 0
        flow.is_overloaded = is_overloaded = now_s - flow.late_since_s > grace_s
        late_s = wait_s * OVERLOAD_FACTOR if is_overloaded else wait_s
        for position, ticket in enumerate(flow.new):
            waited_s = now_s - ticket.arrived_s
            is_late = waited_s > late_s and len(flow.new) - position > SHORT_QUEUE
            if is_late:
                flow.late_at_s = now_s
            if not (is_late and is_overloaded) and waited_s <= WAIT_MAX_FACTOR * wait_s:
                return
            yield ticket

    def _ready(self, flow: Flow) -> Iterator[Ticket]:
        """The requests of a flow that may run. New and paused ones go first in turn, so that long
        work and short requests both advance."""
        new = flow.new if flow.new and self._may_start(next(iter(flow.new))) else ()
        paused = flow.paused if self._may_continue(flow) else ()
        flow.prefers_new = not flow.prefers_new
        return chain(new, paused) if flow.prefers_new else chain(paused, new)
