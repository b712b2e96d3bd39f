"""Makes requests take turns, so that clients share the node fairly.

A request waits for its turn before it starts, and again at intervals during long work. `FairQueue`
decides the order.

Once a request has started, an overloaded node rejects it only if it asks for more memory (see
`grow_body` and `reserve_memory`).
"""

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext
from contextvars import Context, ContextVar, Token
from dataclasses import dataclass, field
from typing import cast
from weakref import WeakValueDictionary

from context_node.admission.fair_queue import REQUEST_BYTES, FairQueue, Flow, FlowId, Ticket
from context_node.admission.rates import KeyRates
from context_node.base.config.settings import MIB, AdmissionLimits
from context_node.state.api.errors import Overloaded

POLL_S = 0.05
"""How often, in seconds, to check on requests that are waiting for free memory or a free thread."""
THREADS_PER_FLOW_MAX = 2
LARGE_WORK_BYTES = MIB
"""A request must reserve memory before it reads this many bytes of stored data or more."""
COPIES = 4
"""Multiplier for estimating the memory needed to read stored data. The data is in memory several
times at once: as database rows, as Python objects and in encoded form."""


Caller = tuple[FlowId, bool, int | None]
"""Information sent with a request that is forwarded to another node, so that the client's limits
apply there too.

1. The client's identity and the kind of request.
2. Whether the receiving node may refuse the request if it is overloaded.
3. The bytes left under the client's storage limit, or None if it has no limit.
"""


class Admission:
    """Protects a node from overload by queueing or refusing requests. This covers requests from
    clients and requests forwarded by other nodes."""

    def __init__(
        self, limits: AdmissionLimits | None = None, clock: Callable[[], float] = time.perf_counter
    ) -> None:
        """Set up a node's overload protection. `clock` must return monotonic seconds with a
        resolution well below a millisecond, because it is used to time individual requests."""
        self.queue = FairQueue(limits or AdmissionLimits())
        self.rates = KeyRates()
        self.refused = 0
        """Number of requests refused because of overload since the node started."""
        self.clock = clock
        self._waiters: dict[Ticket, asyncio.Future[bool]] = {}
        """The future that each queued request is waiting on. Its result is True if the request may
        try to run, or False if the request has been refused."""
        self._siblings: dict[Ticket, asyncio.Event] = {}
        """Ensures that a request with several asyncio tasks takes only one place in the scheduler's
        queue. One task joins the queue, and the others wait on the request's event in this dict."""
        self._threads: WeakValueDictionary[FlowId, asyncio.Semaphore] = WeakValueDictionary()
        self._is_turn_due = False
        self._poll: asyncio.TimerHandle | None = None
        self._context = Context()
        """An empty `contextvars` context in which the scheduler's callbacks run. If they inherited
        a request's variables, they would keep that request in memory."""

    async def admit(
        self, flow: FlowId, body_bytes: int = 0, is_new: bool = True, is_reservation: bool = False
    ) -> Admitted:
        """Wait until the node has capacity for a request, or raise `Overloaded`. Handle the request
        inside the returned context manager.

        Args:
            flow: The client's identity and the kind of request.
            body_bytes: The memory to reserve, normally for the request's body.
            is_new: False for work that has already begun. Such work reserves no memory and is
                never refused.
            is_reservation: True if the memory is for reading stored data, not for a request body.
        """
        now_s = self.clock()
        ticket = self.queue.arrive(flow, body_bytes, now_s, is_new)
        ticket.is_reservation = is_reservation
        if self.queue.try_run(ticket, now_s) or self.queue.try_overtake(ticket, now_s):
            self._schedule_turn()
        else:
            try:
                await self._wait(ticket)
            except BaseException:
                self.leave(ticket)
                raise
        return Admitted(self, flow, ticket)

    async def admit_call(self, caller: Caller) -> Admitted:
        """Wait until this node has capacity for a request that another node has forwarded. No
        memory is reserved for the body, because the forwarding node already accounts for it."""
        (client, lane), is_new, room = caller
        # Forwarded requests have separate queues. Otherwise two nodes could fill a client's share
        # of memory with requests that wait for each other.
        admitted = await self.admit((f"forwarded {client}", lane), is_new=is_new)
        admitted.may_be_refused, admitted.room_bytes = False, room
        return admitted

    async def resume(self, ticket: Ticket) -> None:
        """Wait until a request that has yielded to other requests may continue. `ticket` identifies
        the request in the scheduler's queue."""
        while not self.queue.try_run(ticket, self.clock()):
            # Concurrent tasks of one request share its place in the queue, and its time slice.
            if ticket not in self._waiters:
                return await self._wait(ticket)
            await self._siblings.setdefault(ticket, asyncio.Event()).wait()
        self._schedule_turn()

    @asynccontextmanager
    async def thread_job(self, id: FlowId, flow: Flow) -> AsyncIterator[None]:
        """Limit how many worker threads one client uses at once. Wrap each threaded job in this
        context manager, which waits while the client is at its limit.

        `id` identifies the client, and `flow` holds its usage counters.
        """
        threads = self._threads.setdefault(id, asyncio.Semaphore(THREADS_PER_FLOW_MAX))
        flow.thread_jobs += 1
        try:
            async with threads:
                yield
        finally:
            flow.thread_jobs -= 1
            self._released()

    def leave(self, ticket: Ticket) -> None:
        self.queue.leave(ticket)
        self._released()

    def add_unsent(self, flow: Flow, size: int) -> None:
        """Account for the memory of responses that a client has not read yet. Pass a positive
        `size` when bytes are buffered, and a negative one when they have been sent."""
        self.queue.add_unsent(flow, size)
        self._released()

    async def _wait(self, ticket: Ticket) -> None:
        loop = asyncio.get_running_loop()
        is_called = self.queue.wait(ticket)
        try:
            while is_called:
                self._schedule_turn()
                self._waiters[ticket] = waiter = loop.create_future()
                is_called = await waiter
                if is_called and self.queue.try_run(ticket, self.clock(), is_called=True):
                    return
        except asyncio.CancelledError:
            self.queue.dequeue(ticket)
            raise
        finally:
            self._waiters.pop(ticket, None)
            self._wake_siblings(ticket)
        self.refused += 1
        raise Overloaded(
            "The node is overloaded, and nothing was written; retry after the given time.",
            retry_after_s=self.queue.retry_after_s(ticket, self.clock()),
        )

    def _wake_siblings(self, ticket: Ticket) -> None:
        if self._siblings and (event := self._siblings.pop(ticket, None)):
            event.set()

    def _released(self) -> None:
        if self._waiters:
            self._schedule_turn()

    def _schedule_turn(self) -> None:
        if not self._is_turn_due:
            self._is_turn_due = True
            asyncio.get_running_loop().call_soon(self._turn, context=self._context)

    def _turn(self) -> None:
        self._is_turn_due = False
        called, refused = self.queue.next_turn(self.clock())
        for tickets, is_called in ((called, True), (refused, False)):
            for ticket in tickets:
                if not (waiter := self._waiters[ticket]).done():
                    waiter.set_result(is_called)
                    self._wake_siblings(ticket)
        if self.queue.is_busy:
            self._schedule_turn()  # It runs right after the called requests, and so times them.
        elif self._waiters and self._poll is None:
            loop = asyncio.get_running_loop()
            self._poll = loop.call_later(POLL_S, self._polled, context=self._context)

    def _polled(self) -> None:
        self._poll = None
        self._released()


@dataclass(slots=True, eq=False)
class Admitted:
    """A request that has passed the node's overload protection and may run.

    Handle the request inside `with admitted:`, which makes it the current request. Leaving the
    block releases its reserved memory.
    """

    admission: Admission
    flow: FlowId
    ticket: Ticket
    may_be_refused: bool = True
    """Whether other nodes may still refuse this request because they are overloaded.

    A request can make several calls to other nodes. Only the first may be refused, because after
    that, data may already have been written.
    """
    has_ended: bool = False
    """Whether the request has finished. From then on, the scheduler ignores any background tasks
    that the request started."""
    room_bytes: int | None = None
    """How many more bytes this request may store before its API key's storage limit is reached, or
    None if there is no limit."""
    reservation: Ticket | None = None
    """Tracks the extra memory that this request has reserved for a large read; None if it has
    reserved none."""
    reserving: asyncio.Lock | None = None
    _token: Token[Admitted | None] = field(init=False, repr=False)

    @property
    def body_bytes(self) -> int:
        """The bytes of memory currently reserved for the request's body. This starts as the size
        that the client declared, and is corrected once the body has been read and decompressed."""
        return self.ticket.held_bytes - REQUEST_BYTES

    def __enter__(self) -> Admitted:
        self._token = _CURRENT.set(self)
        return self

    def __exit__(self, *_: object) -> None:
        _CURRENT.reset(self._token)
        self.end()

    def end(self) -> None:
        if self.has_ended:
            return
        self.has_ended = True
        if self.reservation is not None:
            self.admission.leave(self.reservation)
        self.admission.leave(self.ticket)


_CURRENT: ContextVar[Admitted | None] = ContextVar("request", default=None)


async def next_slice() -> None:
    """Pause to let other requests run, if the current request has had its share of CPU time.

    Call this about every millisecond during long work. Outside a request, it is the same as
    `asyncio.sleep(0)`.
    """
    if (request := _current()) is None:
        await asyncio.sleep(0)
    else:
        await request.admission.resume(request.ticket)


async def in_slices[Result](results: Iterable[Result]) -> list[Result]:
    """Collect a slow generator's results into a list, letting other requests run between them."""
    collected = []
    for result in results:
        collected.append(result)
        await next_slice()
    return collected


async def take_turn() -> None:
    """Wait until the scheduler allows the current request to continue. Does nothing outside a
    request.

    Call this after awaiting an event that may wake many requests, so that they do not all run at
    once and block the event loop.
    """
    if (request := _current()) is not None:
        await request.admission.resume(request.ticket)


@asynccontextmanager
async def idle[Result](wait: Callable[[], Awaitable[Result]]) -> AsyncIterator[Result]:
    """Let the current request wait for something without counting as a request in progress, and
    admit it again for the block, which gets the result of `wait`."""
    if (request := _CURRENT.get()) is None:
        yield await wait()
        return
    request.end()
    result = await wait()
    with await request.admission.admit(request.flow, is_new=False):
        yield result


async def in_thread[**P, Result](
    work: Callable[P, Result], *args: P.args, **kwargs: P.kwargs
) -> Result:
    """Run `work` in a worker thread and return its result. If the current request's client is
    already using all the threads that it is allowed, wait for one to finish first."""
    async with thread_job():
        return await asyncio.to_thread(work, *args, **kwargs)


async def in_thread_if[Result](is_slow: bool, work: Callable[[], Result]) -> Result:
    """Run `work` in a thread if `is_slow`, and otherwise directly, which is cheaper for quick
    work."""
    return await in_thread(work) if is_slow else work()


def thread_job() -> AbstractAsyncContextManager[None]:
    """Return an async context manager to wrap around work that the current request runs in a
    thread. It limits the threads that each client uses, so that one client cannot occupy the whole
    pool."""
    if (request := _current()) is None:
        return nullcontext()
    return request.admission.thread_job(request.flow, request.ticket.flow)


async def reserve_memory(size: int) -> None:
    """Reserve memory for the current request to read about `size` bytes of stored data.

    Waits until enough memory is free, and raises `Overloaded` if that takes too long. The memory
    stays reserved until the request ends. Does nothing if the read is small or the request already
    has a reservation.
    """
    if size < LARGE_WORK_BYTES or (request := _current()) is None or request.reservation:
        return
    admission, (client, lane) = request.admission, request.flow
    size = min(COPIES * size, admission.queue.large_bytes - REQUEST_BYTES)
    if request.body_bytes >= size:
        return  # It would wait for the memory of its own body.
    request.reserving = request.reserving or asyncio.Lock()
    async with request.reserving:  # Tasks of one request must not wait for each other's memory.
        if request.reservation is None:
            # Wait in a separate queue, so that the client's small requests are not blocked.
            admitted = await admission.admit(
                (f"memory of {client}", lane), size, is_reservation=True
            )
            if request.has_ended:
                admitted.end()
            else:
                request.reservation = admitted.ticket


def hold_body(size: int) -> None:
    """Tell the scheduler that the current request's body takes `size` bytes of memory. This
    replaces the earlier estimate, for example after the body has been decompressed."""
    if (request := _current()) is not None:
        request.admission.queue.hold(request.ticket, size - request.body_bytes)


async def wait_to_hold(size: int) -> None:
    """Wait until the current request can have `size` bytes of memory, and set its reservation to
    that amount.

    This never raises `Overloaded`, so it is safe to use after the response has started.
    """
    hold_body(0)
    while size and (request := _current()):
        if request.admission.queue.may_grow(request.ticket, size):
            return hold_body(size)
        await asyncio.sleep(POLL_S)


def grow_body(size: int) -> None:
    """Increase the memory reserved for the current request's body to `size` bytes. Use this for a
    body whose size was not known in advance. Raises `Overloaded` if the node cannot spare that much
    memory."""
    hold_body(size)
    if (request := _current()) is not None and request.admission.queue.is_too_much(request.ticket):
        request.admission.refused += 1
        raise Overloaded(
            "The node has no memory for such a large body now, and nothing was written; retry.",
            retry_after_s=2,
        )


def next_caller() -> Caller | None:
    """Return the current client's identity and limits, to send with a call to another node. Returns
    None outside a request.

    Do not reuse the result. It also says whether an overloaded node may refuse the call. That is
    safe only for a request's first call, when nothing has been written yet.
    """
    if (request := _current()) is None:
        return None
    # A refusal tells the client that nothing was written, which may be untrue after an earlier
    # call.
    may_be_refused, request.may_be_refused = request.may_be_refused, False
    return request.flow, may_be_refused, request.room_bytes


async def gather_all[Result](calls: Iterable[Awaitable[Result]]) -> list[Result]:
    """Run calls concurrently and return their results. The first error is raised only after all
    have ended, so that no call is left running."""
    results = await asyncio.gather(*calls, return_exceptions=True)
    for result in results:
        if isinstance(result, BaseException):
            raise result
    return cast(list[Result], results)


def room_bytes() -> int | None:
    """Return how many more bytes the current request may store before its API key's storage limit
    is reached, or None if there is no limit."""
    return None if (request := _current()) is None else request.room_bytes


def _current() -> Admitted | None:
    request = _CURRENT.get()
    return None if request is None or request.has_ended else request
