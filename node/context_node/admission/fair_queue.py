"""Decides which requests run in each iteration (*turn*) of the event loop, and which are refused.
It needs no I/O and no clock.

A *flow* is one client's requests of one kind, such as its reads. Each iteration runs requests for
one time slice, and the flow that has used the least time goes first (start-time fair queueing:
Goyal et al., 1996). A flow is *light* if it has used no more than its fair share. If a flow's queue
stays long, its oldest requests are refused (CoDel, as in Maurer: Fail at Scale, 2015).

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
"""Length of a time slice. After it, no more requests start in the same event loop iteration."""
# Below the log writer's `QUIET_TURNS`, so that writes before and after the break share one fsync.
REST_TURNS = 2
"""Number of event loop iterations for which busy clients are held back after a time slice has been
used up. The break lets the requests that have already started make progress."""
LONG_REST_TURNS = 10
"""Number of event loop iterations for which busy clients are held back while a client that sends
little has a request in progress. It is long enough for that client's write to reach the Raft
log."""
LONG_TURN_S, OVERTAKERS_MAX = 0.02, 4
"""When an event loop iteration takes longer than `LONG_TURN_S`, up to `OVERTAKERS_MAX` small
requests may skip the queue. Going through the queue would delay them by two more slow
iterations."""
BUSY_TURN_S = 0.004
"""Duration of an event loop iteration above which the node counts as busy with work other than
clients' requests, such as replication."""
BURST_FACTOR, OVERLOAD_FACTOR, WAIT_MAX_FACTOR = 4, 0.2, 10
"""How long a request may wait in the queue before it is refused, in multiples of the setting
`queue_wait_s`: 4 during a short burst, 0.2 under lasting overload, and 10 even if the queue is
short."""
SHORT_QUEUE = 8
"""A client's queue of up to this many requests never counts as overload, however slow the node
is."""
JOBS_MAX = 8
"""Maximum number of a client's long-running requests of one kind, such as reads. While this many
wait for their next time slice or run in threads, the client's new requests of that kind must
wait."""
REJECTIONS_PER_TURN_MAX = 8
REJECTIONS_PER_S, REJECTED_BYTES_PER_S = 20, 4 * MIB
"""When a client's requests are refused faster than these rates, it is told to wait longer before it
retries, because refusing takes time too."""
REJECTED_SHARE = 0.1
"""A client's `Retry-After` delay grows when its requests are refused too often. For a very busy
client, "too often" means this share of its accepted requests per second, if that is more than
`REJECTIONS_PER_S`."""
RETRY_AFTER_S_MAX = 10
REQUEST_BYTES = 32 * KIB
"""Estimated memory of a request in progress, excluding its body."""
BUFFERED_BYTES_MAX = 256 * KIB
"""Estimated maximum number of body bytes that the HTTP server buffers for a request that is still
queued."""
IDLE_FLOWS_MAX = 1024
PEAK_FACTOR, PEAK_BYTES_MAX, SETTLE_S = 16, 144 * MIB, 1.5
"""Storing a large request may take `PEAK_FACTOR` times its size in memory, up to `PEAK_BYTES_MAX`.
While less than that is free, large requests start `SETTLE_S` apart."""
FREE_BYTES_MIN = 40 * MIB
"""Free memory at which a request with a large body may start. With less, the request waits unless
its estimated peak memory fits. The value is enough for two copies of the largest window."""


class Lane(IntEnum):
    """A kind of request. Each client has a queue for each kind, so its reads do not wait for its
    writes."""

    READS = 0
    WRITES = 1
    UPLOADS = 2
    """Requests with large bodies."""
    STREAMS = 3
    """Open event streams, whose buffers count towards their client's share of memory."""


FlowId = tuple[str, Lane]
"""Identifies a request queue by its client (an API key's id, or else an address) and kind of
request."""


@dataclass(slots=True, eq=False)
class Flow:
    """The queues and resource usage of one client for one kind of request."""

    new: "OrderedDict[Ticket, None]" = field(default_factory=OrderedDict)
    """Requests that wait to start, oldest first."""
    paused: "OrderedDict[Ticket, None]" = field(default_factory=OrderedDict)
    """Requests that have started and are waiting for their next time slice."""
    prefers_new: bool = False
    spent_s: float = 0.0
    """Event loop time that this client's requests of one kind have used. The client with the lowest
    value runs next (the virtual time of fair queueing)."""
    tickets: int = 0
    """Number of requests that are waiting or in progress."""
    thread_jobs: int = 0
    held_bytes: int = 0
    unsent_bytes: int = 0
    """The part of `held_bytes` that is taken by unsent responses."""
    waiting_streams: int = 0
    """Number of streams that are waiting for memory to read their next messages or to send a
    file."""
    late_since_s: float = 0.0
    """When this client's requests began to wait too long in the queue, in monotonic seconds."""
    starts: int = 0
    """Number of this client's requests that have started since its queue became too long. It gives
    the rate at which the client is served during overload."""
    late_at_s: float = -math.inf
    """The last time at which one of this client's requests had waited too long in the queue."""
    is_overloaded: bool = False
    """Whether the queue has been too long for more than a short burst. A queue that is empty for a
    moment does not reset this."""
    return_at_s: float = 0.0
    """The time by which the client is expected to have retried all its refused requests."""


@dataclass(slots=True, eq=False)
class Ticket:
    """Tracks a request's place in the queue and the memory charged to it, from its arrival to its
    end."""

    flow: Flow
    body_bytes: int
    arrived_s: float
    is_new: bool
    """Whether the request has not started yet, and so may still be refused."""
    held_bytes: int = 0
    is_reservation: bool = False
    """Whether this ticket only reserves memory for a large read of stored data. `body_bytes` is
    then the size of the reservation, not of a request body."""


class FairQueue:
    """Shares the event loop's time and the memory for requests fairly among clients.

    For each request, the caller must:

    1. Call `arrive`, and then `try_run` or `try_overtake`.
    2. If both fail, call `wait`, and then `try_run` whenever `next_turn` returns the request.
    3. Ask in the same way before each later time slice, but without `try_overtake`.
    4. Call `leave`.

    The caller also calls `next_turn` once in each event loop iteration while `is_busy`, and from
    time to time while requests wait. Times are monotonic seconds.
    """

    def __init__(self, limits: AdmissionLimits) -> None:
        self.held_bytes = 0
        """Memory of requests in progress and of unsent responses."""
        self.waiting = 0
        """Number of requests that wait to start."""
        self.is_busy = False
        """Whether a request has run in this event loop iteration, or is ready to run in the
        next."""
        self.large_bytes = limits.in_flight_bytes_max // 4
        """Size above which a request starts only while other requests hold almost no memory."""
        self.free_bytes: Callable[[], float] = lambda: math.inf
        """Measures the memory that the process has left."""
        self._large_at_s: float | None = None
        """When the last large request started; None if that was more than `SETTLE_S` ago."""
        self._limits = limits
        self._flows: dict[FlowId, Flow] = {}
        self._flows_max = IDLE_FLOWS_MAX
        self._backlogged: dict[Flow, None] = {}
        self._buffered_bytes = 0
        self._floor_s = 0.0
        """Lower bound for the event loop time that each client is considered to have used
        (`spent_s`). Without it, a client that was idle for long would then take precedence over all
        others for long."""
        self._is_contended = False
        """Whether queued requests are ready to run, so that new arrivals must queue too."""
        self._running: Ticket | None = None
        """The last request that was allowed to run in this event loop iteration."""
        self._running_since_s = 0.0
        self._slice_ends_s = 0.0
        self._runs = 0
        """Number of requests that ran in this event loop iteration."""
        self._calls = 2
        """Number of queued requests to wake at once: a few more than fitted into the last time
        slice."""
        self._rest_turns = 0
        self._light: Ticket | None = None
        """The newest request in progress that went ahead of others because its client has little
        load."""
        self._turn_ended_s = math.inf
        """When the last event loop iteration ended; infinite if no request was waiting."""
        self._turn_s = 0.0
        """Duration of the last event loop iteration; 0 if no request was waiting when it began."""
        self._overtakers = 0
        """Number of requests that have skipped the queue in this event loop iteration."""

    def flow(self, id: FlowId) -> Flow:
        """Return the queues of a client and kind of request, creating them if needed. They may be
        discarded while they hold no requests and no memory."""
        return self._flows.get(id) or self._add_flow(id)

    def arrive(self, id: FlowId, body_bytes: int, now_s: float, is_new: bool = True) -> Ticket:
        """Register an arriving request, and return the ticket with which it asks to run. Pass
        `is_new=False` for work that has already begun, which reserves no memory and is never
        refused."""
        flow = self.flow(id)
        flow.tickets += 1
        return Ticket(flow, body_bytes, now_s, is_new)

    def try_run(self, ticket: Ticket, now_s: float, is_called: bool = False) -> bool:
        """Start or resume a request if it may run now, and return whether it may. Pass `is_called`
        if `next_turn` has chosen the request."""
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
            self.withdraw(ticket)
            if flow.tickets == 1 and flow.spent_s <= self._floor_s and self._backlogged:
                self._light = ticket
        self._run(ticket, now_s)
        return True

    def try_overtake(self, ticket: Ticket, now_s: float) -> bool:
        """Let a small new request skip the queue if the event loop is slow and the client has no
        other request of this kind. Returns whether the request may start."""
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
        """Queue a request that could not run. Returns False if the queues are full and it is
        refused."""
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
        """Release the memory of a request that has ended or was refused. It must not be queued."""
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
        """Whether a running request may take `size` more bytes of memory. So that no client
        starves, this is always true if the client's requests of this kind hold no extra memory
        yet."""
        flow, free = ticket.flow, self._limits.in_flight_bytes_max - self.held_bytes
        return flow.held_bytes <= flow.tickets * REQUEST_BYTES or flow.held_bytes + 2 * size <= free

    def is_too_much(self, ticket: Ticket) -> bool:
        """Whether a running request must be refused after all, because its body has turned out to
        be large and, together with other requests, exceeds the node's memory limit."""
        bytes_max, own = self._limits.in_flight_bytes_max, ticket.held_bytes
        return self.held_bytes > bytes_max and min(own, self.held_bytes - own) > bytes_max // 8

    def add_unsent(self, flow: Flow, size: int) -> None:
        """Add `size` to the response bytes that a client has not read yet. Pass a negative size
        once it has read them."""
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
        """Finish an event loop iteration. Returns the requests to wake in the next one, in order,
        and the requests to refuse."""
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
            self.withdraw(ticket)
        is_resting = self._rest_turns > 0
        if is_resting:
            self._rest_turns -= 1
            flows = [flow for flow in flows if self._is_light(flow)]
        called = list(islice(chain.from_iterable(map(self._ready, flows)), self._calls))
        self.is_busy = self._is_contended = is_resting or bool(called or refused)
        return called, refused

    def retry_after_s(self, ticket: Ticket, now_s: float) -> int:
        """Return the `Retry-After` seconds for a refused request. A large body makes the delay
        longer, because the node still has to read it."""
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
        """Whether a client has used no more than its fair share of the event loop's time. On a busy
        node, a client with just one waiting request also qualifies."""
        # The last request of an iteration is charged for the rest of that iteration. On a busy node
        # that is mostly unrelated work, so `spent_s` overstates what the client has used.
        is_lone = self._turn_s > BUSY_TURN_S and flow.tickets == 1 and bool(flow.new)
        return is_lone or flow.spent_s <= self._floor_s

    def _may_start(self, ticket: Ticket) -> bool:
        flow = ticket.flow
        return len(flow.paused) + flow.thread_jobs < JOBS_MAX and self._fits(ticket)

    def _fits(self, ticket: Ticket) -> bool:
        """Whether there is enough memory to start a request.

        A client may hold only as much memory as it leaves free, so other clients always find room
        (Choudhury and Hahne: Dynamic Queue Length Thresholds, 1998). A client's large requests run
        one at a time, unless together they take at most an eighth of the memory limit. On an idle
        node, that limit admits a body of any size.
        """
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
        """Return a client's requests that may run. New and paused requests take turns at going
        first, so that long work and short requests both advance."""
        new = flow.new if flow.new and self._may_start(next(iter(flow.new))) else ()
        paused = flow.paused if self._may_continue(flow) else ()
        flow.prefers_new = not flow.prefers_new
        return chain(new, paused) if flow.prefers_new else chain(paused, new)
