"""Decides which client requests run next on a busy node, and which are refused.

Each client has one queue (a *flow*) for each kind of request, such as reads.

- The queue that has used the least time goes first. This is start-time fair
  queueing (Goyal et al., 1996).
- If a queue stays long, its oldest requests are refused. This is CoDel (Maurer,
  "Fail at Scale", 2015).

Requests get about a millisecond in each iteration (*turn*) of the event loop.
"""

import math
from collections import OrderedDict
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from enum import IntEnum
from itertools import chain, islice

from context_node.base.config.settings import KIB, MIB, AdmissionLimits

SLICE_S = 0.001
"""How many seconds of each event loop iteration may be spent on client requests. Requests that have
not run by then wait for a later iteration."""
# Below the log writer's `QUIET_TURNS`, so that writes before and after the break share one fsync.
REST_TURNS = 2
"""Under heavy load, the node regularly stops starting busy clients' requests, so that running
requests can make progress. Each such pause lasts this many event loop iterations."""
LONG_REST_TURNS = 10
"""How many event loop iterations high-traffic clients must wait while a request from a low-traffic
client is running. The pause gives that request time to reach the Raft log."""
LONG_TURN_S, OVERTAKERS_MAX = 0.02, 4
"""If an event loop iteration takes more than `LONG_TURN_S` seconds, up to `OVERTAKERS_MAX` small
requests may skip the queue. This keeps them fast on a busy node."""
BUSY_TURN_S = 0.004
"""The node counts as busy if an event loop iteration takes more than this many seconds. The time
that a single request uses can then no longer be measured reliably."""
BURST_FACTOR, OVERLOAD_FACTOR, WAIT_MAX_FACTOR = 4, 0.2, 10
"""Multipliers of the setting `queue_wait_s` that decide when a queued request is refused.

- `BURST_FACTOR`: the wait allowed during a short burst of traffic.
- `OVERLOAD_FACTOR`: the wait allowed under sustained overload.
- `WAIT_MAX_FACTOR`: the longest wait ever allowed, even in a short queue.
"""
SHORT_QUEUE = 8
"""A client must have more than this many requests queued before it is considered to be overloading
the node."""
JOBS_MAX = 8
"""How many long-running requests of one kind (such as reads) a client may have in progress. Its
further requests of that kind wait in the queue."""
REJECTIONS_PER_TURN_MAX = 8
REJECTIONS_PER_S, REJECTED_BYTES_PER_S = 20, 4 * MIB
"""How fast a client should resend the requests that an overloaded node has rejected, in requests
and in bytes per second. The node staggers its `Retry-After` values to get this pace."""
REJECTED_SHARE = 0.1
"""The target ratio of rejected to accepted requests for a busy client during overload. The node
chooses `Retry-After` values that slow the client's retries to this rate, or to `REJECTIONS_PER_S`
if that is higher."""
RETRY_AFTER_S_MAX = 10
REQUEST_BYTES = 32 * KIB
"""Estimated memory of a request in progress, excluding its body."""
BUFFERED_BYTES_MAX = 256 * KIB
"""Estimated maximum number of body bytes that the HTTP server buffers for a request that is still
queued."""
IDLE_FLOWS_MAX = 1024
PEAK_FACTOR, PEAK_BYTES_MAX, SETTLE_S = 16, 144 * MIB, 1.5
"""Limits that keep a burst of large requests from exhausting memory.

A request is assumed to need `PEAK_FACTOR` times its size in memory, up to `PEAK_BYTES_MAX`. If less
is free, large requests start `SETTLE_S` seconds apart.
"""
FREE_BYTES_MIN = 40 * MIB
"""The free memory required before a request with a large body may start, unless the request is
estimated to need less. It is enough for two copies of a window of the maximum size."""


class Lane(IntEnum):
    """A kind of request. Each client has a queue for each kind, so its reads do not wait for its
    writes."""

    READS = 0
    WRITES = 1
    UPLOADS = 2
    """Requests with large bodies."""
    STREAMS = 3
    """Long-lived requests that stream events. Their buffers count towards the memory that the node
    allows each client."""


FlowId = tuple[str, Lane]
"""The key of a request queue: (client, kind of request). The client is identified by the id of its
API key, or by its network address if it has no key."""


@dataclass(slots=True, eq=False)
class Flow:
    """One client's waiting requests of one kind, such as reads or writes. Also tracks the time and
    memory that such requests use, so that clients get fair shares."""

    new: OrderedDict[Ticket, None] = field(default_factory=OrderedDict)
    """The client's queued requests that have not started yet, oldest first."""
    paused: OrderedDict[Ticket, None] = field(default_factory=OrderedDict)
    """Long-running requests that have paused to let others run, and are waiting to resume."""
    prefers_new: bool = False
    spent_s: float = 0.0
    """The seconds of event loop time charged to this queue's requests. For fairness, the queue that
    has used the least is served next."""
    tickets: int = 0
    """The number of this client's requests of one kind, such as reads, that are queued or
    running."""
    thread_jobs: int = 0
    held_bytes: int = 0
    unsent_bytes: int = 0
    """Size of the responses that are buffered in memory because the client has not read them yet.
    It is included in `held_bytes`."""
    waiting_streams: int = 0
    """Number of this client's event streams that are paused until memory becomes free."""
    late_since_s: float = 0.0
    """When this client's current spell of long queueing delays began, in monotonic seconds. Used to
    tell a short burst from lasting overload."""
    starts: int = 0
    """How many of this client's requests have started since its queue began to back up. Used to
    estimate `Retry-After`."""
    late_at_s: float = -math.inf
    """When a request of this client was last seen overdue in the queue, in monotonic seconds. Used
    to tell when an overload has ended."""
    is_overloaded: bool = False
    """Whether this client is persistently sending requests faster than the node serves them. A
    short burst does not set this flag, and a briefly empty queue does not clear it."""
    return_at_s: float = 0.0
    """The time at which this client should retry its last refused request, in monotonic seconds.
    Each refusal names a later time in `Retry-After`, so that the retries are spread out."""


@dataclass(slots=True, eq=False)
class Ticket:
    """The scheduler's bookkeeping for one request: which queue it belongs to, when it arrived and
    how much memory it uses."""

    flow: Flow
    body_bytes: int
    arrived_s: float
    is_new: bool
    """Whether the request has yet to start running. Once it has started, it can no longer be
    refused for waiting too long."""
    held_bytes: int = 0
    is_reservation: bool = False
    """Whether this queue entry only reserves memory for a large read of stored data. If so,
    `body_bytes` is the amount to reserve rather than the size of a request body."""


class FairQueue:
    """Shares a node's CPU time and memory fairly among the requests of its clients.

    This class only makes decisions. The caller suspends and wakes each request as follows:

    1. Register the request with `arrive`.
    2. Ask whether it may start with `try_run`, and failing that with `try_overtake`.
    3. If it may not, queue it with `wait`. Retry `try_run` whenever `next_turn` returns it.
    4. During long work, call `try_run` regularly, and go back to step 3 if it returns False.
    5. Call `leave` when the request ends.

    While `is_busy` is true, call `next_turn` once per event loop iteration. Otherwise, call it
    periodically as long as requests are queued. Times are monotonic seconds.
    """

    def __init__(self, limits: AdmissionLimits) -> None:
        self.held_bytes = 0
        """Estimated total memory used by running requests and by responses that clients have not
        read yet."""
        self.waiting = 0
        """Number of requests that wait to start."""
        self.is_busy = False
        """Whether requests are running or ready to run. While this is true, `next_turn` must be
        called in every event loop iteration."""
        self.large_bytes = limits.in_flight_bytes_max // 4
        """Requests above this many bytes count as large. They are held back while running them
        would leave too little memory for small requests."""
        self.free_bytes: Callable[[], float] = lambda: math.inf
        """A function that returns how many more bytes of memory the process may use."""
        self._large_at_s: float | None = None
        """When the latest large request started, so that such requests can be spaced out if memory
        is low. Reset to None after `SETTLE_S` seconds."""
        self._limits = limits
        self._flows: dict[FlowId, Flow] = {}
        self._flows_max = IDLE_FLOWS_MAX
        self._backlogged: dict[Flow, None] = {}
        self._buffered_bytes = 0
        self._floor_s = 0.0
        """The minimum usage that is assumed for every client, in seconds of event loop time.

        The client with the lowest usage is served first. This minimum rises over time, so that a
        client cannot monopolize the node after being idle.
        """
        self._is_contended = False
        """Whether queued requests are ready to run, so that new arrivals must queue too."""
        self._running: Ticket | None = None
        """The request that was last allowed to run in this event loop iteration, if any. Used to
        measure how much time each client consumes."""
        self._running_since_s = 0.0
        self._slice_ends_s = 0.0
        self._runs = 0
        """Number of requests that ran in this event loop iteration."""
        self._calls = 2
        """How many queued requests to wake in the next event loop iteration. It is kept slightly
        above the number that recent iterations had time for."""
        self._rest_turns = 0
        self._light: Ticket | None = None
        """The latest request that went ahead of others because its client sends little traffic, or
        None once it has ended. Busy clients pause for longer meanwhile, so that it finishes
        quickly."""
        self._turn_ended_s = math.inf
        """When the previous event loop iteration ended, for measuring how long iterations take. It
        is infinity if the queue was empty, so that idle time is not counted."""
        self._turn_s = 0.0
        """How many seconds the previous event loop iteration took. This is measured only while
        requests are queued, and is 0 otherwise."""
        self._overtakers = 0
        """How many small requests have skipped the queue in this event loop iteration. A few may do
        so, to keep quiet clients from waiting behind busy ones."""

    def flow(self, id: FlowId) -> Flow:
        """Return the queue for one client and kind of request, creating it if needed. Do not keep
        the result for later, because idle queues may be discarded."""
        return self._flows.get(id) or self._add_flow(id)

    def arrive(self, id: FlowId, body_bytes: int, now_s: float, is_new: bool = True) -> Ticket:
        """Register an incoming request, and return the `Ticket` that represents it in the queue.

        Pass `is_new=False` for work that must never be refused, such as sending events on an open
        stream. No memory is reserved for such work.
        """
        flow = self.flow(id)
        flow.tickets += 1
        return Ticket(flow, body_bytes, now_s, is_new)

    def try_run(self, ticket: Ticket, now_s: float, is_called: bool = False) -> bool:
        """Mark a request as running and return True, or return False if it has to wait.

        Pass `is_called=True` if the request has already waited in the queue and its turn has come.
        """
        flow, running = ticket.flow, self._running
        if running is not None and now_s >= self._slice_ends_s:
            return False
        if running is ticket:
            return True
        if self._is_contended and not is_called:
            return False
        if ticket.is_new:
            # New requests of a flow start in order, so only the oldest one may.
            if (flow.new and next(iter(flow.new)) is not ticket) or not self._may_start(ticket):
                return False
        elif not self._may_continue(flow):
            return False
        if is_called:
            self.dequeue(ticket)
            if flow.tickets == 1 and flow.spent_s <= self._floor_s and self._backlogged:
                self._light = ticket
        self._run(ticket, now_s)
        return True

    def try_overtake(self, ticket: Ticket, now_s: float) -> bool:
        """Try to let a small request skip the queue, and return whether it may start now.

        This keeps latency low for light users while the node is busy. A request qualifies only if
        its client has no other of the same kind (such as another write) in progress.
        """
        flow, is_overdue = ticket.flow, now_s - self._slice_ends_s > LONG_TURN_S
        is_long = self._turn_s > LONG_TURN_S or (self._running is not None and is_overdue)
        is_small = ticket.is_new and ticket.body_bytes <= REQUEST_BYTES
        has_room = self._overtakers < OVERTAKERS_MAX and self._fits(ticket)
        if not (is_long and flow.tickets == 1 and is_small and has_room):
            return False
        self._overtakers += 1
        # The request is not timed, so its flow is charged a whole slice.
        flow.spent_s = max(flow.spent_s, self._floor_s) + SLICE_S
        ticket.is_new = False
        self.hold(ticket, REQUEST_BYTES + ticket.body_bytes)
        return True

    def wait(self, ticket: Ticket) -> bool:
        """Put a request that cannot run yet in its client's queue. Returns False if there is no
        room, in which case the caller must refuse the request."""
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

    def dequeue(self, ticket: Ticket) -> None:
        """Remove a request from its client's queue. Does nothing if the request is not queued."""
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
        """Release the memory reserved for a request that has ended or was refused. If the request
        is still queued, call `dequeue` first."""
        if ticket is self._light:
            self._light = None
        ticket.flow.tickets -= 1
        self.hold(ticket, -ticket.held_bytes)

    def hold(self, ticket: Ticket, size: int) -> None:
        """Charge `size` more bytes of memory to a request until it ends."""
        ticket.held_bytes += size
        ticket.flow.held_bytes += size
        self.held_bytes += size

    def may_grow(self, ticket: Ticket, size: int) -> bool:
        """Return whether a running request can use `size` more bytes without exceeding its client's
        fair share of memory."""
        flow, free = ticket.flow, self._limits.in_flight_bytes_max - self.held_bytes
        # A flow that holds only the fixed overhead of its requests may always grow, so that no
        # client starves.
        return flow.held_bytes <= flow.tickets * REQUEST_BYTES or flow.held_bytes + 2 * size <= free

    def is_too_much(self, ticket: Ticket) -> bool:
        """Return whether a running request must be aborted to stay within the node's memory limit
        for requests. This can happen when its body turns out to be larger than expected."""
        bytes_max, own = self._limits.in_flight_bytes_max, ticket.held_bytes
        # Aborting a small request frees little, and one that is almost alone would fare no better
        # on a retry.
        return self.held_bytes > bytes_max and min(own, self.held_bytes - own) > bytes_max // 8

    def add_unsent(self, flow: Flow, size: int) -> None:
        """Account for the memory of responses that a client has not read yet. Pass a positive
        `size` when bytes are buffered, and a negative one when they have been sent."""
        flow.unsent_bytes += size
        flow.held_bytes += size
        self.held_bytes += size

    def lacks_memory(self) -> bool:
        """Return whether any queued request is blocked by a shortage of memory."""
        return any(
            not self._may_continue(flow) or (flow.new and not self._fits(next(iter(flow.new))))
            for flow in self._backlogged
        )

    def next_turn(self, now_s: float) -> tuple[list[Ticket], list[Ticket]]:
        """Decide what happens to the queued requests at the end of an event loop iteration.

        Returns two lists: the requests to wake next, in order, and the requests to refuse because
        they have waited too long.
        """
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
        # Refusals are limited in each turn, so the flows that used the most time come first.
        late = chain.from_iterable(self._late(flow, now_s) for flow in reversed(flows))
        refused = list(islice(late, REJECTIONS_PER_TURN_MAX))
        for ticket in refused:
            self.dequeue(ticket)
        is_resting = self._rest_turns > 0
        if is_resting:
            self._rest_turns -= 1
            flows = [flow for flow in flows if self._is_light(flow)]
        called = list(islice(chain.from_iterable(map(self._ready, flows)), self._calls))
        self.is_busy = self._is_contended = is_resting or bool(called or refused)
        return called, refused

    def retry_after_s(self, ticket: Ticket, now_s: float) -> int:
        """Return the `Retry-After` value, in seconds, for a request refused because of overload.
        Large requests get a longer delay, because even a refused body has to be read from the
        socket."""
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
            # Doubling keeps the cost of these sweeps constant for each new flow.
            self._flows_max = 2 * len(self._flows) + IDLE_FLOWS_MAX
        flow = self._flows[id] = Flow()
        return flow

    def _is_light(self, flow: Flow) -> bool:
        """Return whether a client has used no more than its fair share of event loop time. Such a
        client is still served while busier clients are paused. On a busy node, a client with just
        one waiting request also qualifies."""
        # The last request of an iteration is charged for the rest of that iteration. On a busy node
        # that is mostly unrelated work, so `spent_s` overstates what the client has used.
        is_lone = self._turn_s > BUSY_TURN_S and flow.tickets == 1 and bool(flow.new)
        return is_lone or flow.spent_s <= self._floor_s

    def _may_start(self, ticket: Ticket) -> bool:
        flow = ticket.flow
        return len(flow.paused) + flow.thread_jobs < JOBS_MAX and self._fits(ticket)

    def _fits(self, ticket: Ticket) -> bool:
        """Return whether there is enough memory to start a request.

        A client may take at most half of the memory that other clients are not using, so some is
        always left for them (Choudhury and Hahne: Dynamic Queue Length Thresholds, 1998).
        """
        bytes_max = self._limits.in_flight_bytes_max
        whole, eighth = REQUEST_BYTES + ticket.body_bytes, bytes_max // 8
        # The size is capped so that an idle node admits a body of any size.
        size = min(whole, self.large_bytes)
        if whole > size and self.held_bytes > max(eighth, bytes_max - eighth - whole):
            return False  # A large file would leave no room for small requests.
        held = ticket.flow.held_bytes
        if ticket.body_bytes > BUFFERED_BYTES_MAX:
            most = FREE_BYTES_MIN if self._large_at_s is None else PEAK_BYTES_MAX
            needed = min(PEAK_FACTOR * size, most)
            # A client's large requests run one at a time, unless together they take at most an
            # eighth of the limit.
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
                # End the slice now. The real work begins only when the body has arrived, so many
                # large requests would otherwise start before any is charged.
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
        """Yield a client's queued requests that have waited too long, oldest first."""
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
        """Return the requests in a client's queue that are allowed to run now, in the order in
        which to wake them."""
        new = flow.new if flow.new and self._may_start(next(iter(flow.new))) else ()
        paused = flow.paused if self._may_continue(flow) else ()
        # Alternate between new and paused requests, so that both short and long work advance.
        flow.prefers_new = not flow.prefers_new
        return chain(new, paused) if flow.prefers_new else chain(paused, new)
