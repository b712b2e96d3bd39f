"""Runs the `FairQueue` on the event loop: requests wait here to start, and between their slices. A
task finds its request in a context variable, so no function has to pass it on.

Invariant: a request that has started is refused only by `grow_body` and `reserve_memory`.
"""

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext
from contextvars import Context, ContextVar, Token
from dataclasses import dataclass, field
from typing import ParamSpec, TypeVar, cast
from weakref import WeakValueDictionary

from context_node.admission.fair_queue import REQUEST_BYTES, FairQueue, Flow, FlowId, Ticket
from context_node.admission.rates import KeyRates
from context_node.base.config.settings import MIB, AdmissionLimits
from context_node.state.api.errors import Overloaded

POLL_S = 0.05
"""Interval at which requests that wait for memory or threads are checked for their age."""
THREADS_PER_FLOW_MAX = 2
LARGE_WORK_BYTES = MIB
"""Size of stored data from which `reserve_memory` counts it."""
COPIES = 4
"""How often such data is in memory on its way: as rows, as objects, and encoded."""

P = ParamSpec("P")
Result = TypeVar("Result")

Caller = tuple[FlowId, bool, int | None]
"""For whom a node calls another: the flow, whether the call may be refused, and
`Admitted.room_bytes`."""


class Admission:
    """The admission control of one node, for its own clients and for calls of other nodes."""

    def __init__(
        self, limits: AdmissionLimits | None = None, clock: Callable[[], float] = time.perf_counter
    ) -> None:
        """`clock` returns monotonic seconds. That of the event loop is too coarse."""
        self.queue = FairQueue(limits or AdmissionLimits())
        self.rates = KeyRates()
        self.refused = 0
        """Number of refused requests since the start."""
        self.clock = clock
        self._waiters: dict[Ticket, asyncio.Future[bool]] = {}
        """The result is True for a call, and False for a refusal."""
        self._siblings: dict[Ticket, asyncio.Event] = {}
        """Wakes the other tasks of a request with the one that waits in the queue."""
        self._threads: WeakValueDictionary[FlowId, asyncio.Semaphore] = WeakValueDictionary()
        self._is_turn_due = False
        self._poll: asyncio.TimerHandle | None = None
        self._context = Context()
        """For callbacks, which must not keep a request alive."""

    async def admit(
        self, flow: FlowId, body_bytes: int = 0, is_new: bool = True, is_reservation: bool = False
    ) -> "Admitted":
        """Wait until a request may start. Use the result in a `with` block around its work.

        Raises `Overloaded`. Unless the request `is_new`, it only waits for its turn: it holds no
        memory, and is not refused."""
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

    async def admit_call(self, caller: Caller) -> "Admitted":
        """As `admit`, for a call of another node. That node counts the body.

        Such calls have flows of their own. Otherwise two nodes could fill a client's memory with
        requests that wait for each other."""
        (client, lane), is_new, room = caller
        admitted = await self.admit((f"forwarded {client}", lane), is_new=is_new)
        admitted.may_be_refused, admitted.room_bytes = False, room
        return admitted

    async def resume(self, ticket: Ticket) -> None:
        """Wait until a request that has started may run. Its tasks share its slices."""
        while not self.queue.try_run(ticket, self.clock()):
            if ticket not in self._waiters:
                return await self._wait(ticket)
            await self._siblings.setdefault(ticket, asyncio.Event()).wait()
        self._schedule_turn()

    @asynccontextmanager
    async def thread_job(self, id: FlowId, flow: Flow) -> AsyncIterator[None]:
        """Wait for one of a flow's threads, and hold it until the block ends."""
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
        """See `FairQueue.add_unsent`."""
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
            self.queue.withdraw(ticket)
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
    """A request that has started. In its `with` block, the functions below work for it."""

    admission: Admission
    flow: FlowId
    ticket: Ticket
    may_be_refused: bool = True
    """Whether another node may still refuse it."""
    has_ended: bool = False
    """Tasks that it has created may live longer, and inherit the context variable."""
    room_bytes: int | None = None
    """How much data it may add; None without a storage limit."""
    reservation: Ticket | None = None
    """Holds the memory of `reserve_memory`."""
    reserving: asyncio.Lock | None = None
    _token: "Token[Admitted | None]" = field(init=False, repr=False)

    @property
    def body_bytes(self) -> int:
        """The size of its body; after `hold_body` the decompressed one."""
        return self.ticket.held_bytes - REQUEST_BYTES

    def __enter__(self) -> "Admitted":
        self._token = _CURRENT.set(self)
        return self

    def __exit__(self, *_: object) -> None:
        _CURRENT.reset(self._token)
        self.end()

    def end(self) -> None:
        self.has_ended = True
        if self.reservation is not None:
            self.admission.leave(self.reservation)
        self.admission.leave(self.ticket)


_CURRENT: ContextVar[Admitted | None] = ContextVar("request", default=None)


async def next_slice() -> None:
    """Call this between the steps of long work; a step should take about a millisecond at most. It
    returns at once while the slice lasts. Outside a request it lets one turn pass."""
    if (request := _current()) is None:
        await asyncio.sleep(0)
    else:
        await request.admission.resume(request.ticket)


async def in_slices(results: Iterable[Result]) -> list[Result]:
    """The results of a generator, each of which is a step of long work."""
    collected = []
    for result in results:
        collected.append(result)
        await next_slice()
    return collected


async def take_turn() -> None:
    """Call this after a wait that may end for many requests at once, before their work. Outside a
    request it does nothing."""
    if (request := _current()) is not None:
        await request.admission.resume(request.ticket)


async def in_thread(work: Callable[P, Result], *args: P.args, **kwargs: P.kwargs) -> Result:
    """`asyncio.to_thread` within a `thread_job`."""
    async with thread_job():
        return await asyncio.to_thread(work, *args, **kwargs)


async def in_thread_if(is_slow: bool, work: Callable[[], Result]) -> Result:
    """The result of `work`. For quick work, a change to a thread and back would cost more."""
    return await in_thread(work) if is_slow else work()


def thread_job() -> AbstractAsyncContextManager[None]:
    """Hold this around work in a thread. Then no flow takes all threads, or starts requests faster
    than its threads finish them."""
    if (request := _current()) is None:
        return nullcontext()
    return request.admission.thread_job(request.flow, request.ticket.flow)


async def reserve_memory(size: int) -> None:
    """Call this before a request reads about `size` bytes of stored data. If that is much, the
    request waits for the memory as a new one with a large body does, and holds it until it ends. It
    waits in a flow of its own, so its client's small requests pass.

    Only the first reservation of a request counts. Raises `Overloaded`."""
    if size < LARGE_WORK_BYTES or (request := _current()) is None or request.reservation:
        return
    admission, (client, lane) = request.admission, request.flow
    size = min(COPIES * size, admission.queue.large_bytes - REQUEST_BYTES)
    if request.body_bytes >= size:
        return  # It would wait for the memory of its own body.
    request.reserving = request.reserving or asyncio.Lock()
    async with request.reserving:  # Tasks of one request must not wait for each other's memory.
        if request.reservation is None:
            admitted = await admission.admit(
                (f"memory of {client}", lane), size, is_reservation=True
            )
            if request.has_ended:
                admitted.end()
            else:
                request.reservation = admitted.ticket


def hold_body(size: int) -> None:
    """Correct the size of this request's body, once it is read and decompressed."""
    if (request := _current()) is not None:
        request.admission.queue.hold(request.ticket, size - request.body_bytes)


async def wait_to_hold(size: int) -> None:
    """`hold_body` for a response that has begun and cannot be refused: it waits for the memory."""
    hold_body(0)
    while size and (request := _current()):
        if request.admission.queue.may_grow(request.ticket, size):
            return hold_body(size)
        await asyncio.sleep(POLL_S)


def grow_body(size: int) -> None:
    """`hold_body` for a size that was not announced. Raises `Overloaded` if it is large and the
    node has no memory for it."""
    hold_body(size)
    if (request := _current()) is not None and request.admission.queue.is_too_much(request.ticket):
        request.admission.refused += 1
        raise Overloaded(
            "The node has no memory for such a large body now, and nothing was written; retry.",
            retry_after_s=2,
        )


def next_caller() -> Caller | None:
    """For whom this task makes its next call to another node; None for the node itself. Only the
    first call of a request may be refused: after it, something may be written or sent."""
    if (request := _current()) is None:
        return None
    may_be_refused, request.may_be_refused = request.may_be_refused, False
    return request.flow, may_be_refused, request.room_bytes


async def gather_all(calls: Iterable[Awaitable[Result]]) -> list[Result]:
    """The results of calls that run at once. Raises the first error after all have ended, so that
    none goes on without an owner."""
    results = await asyncio.gather(*calls, return_exceptions=True)
    for result in results:
        if isinstance(result, BaseException):
            raise result
    return cast(list[Result], results)


def room_bytes() -> int | None:
    """How much data this task's request may add; None if there is no limit."""
    return None if (request := _current()) is None else request.room_bytes


def _current() -> Admitted | None:
    request = _CURRENT.get()
    return None if request is None or request.has_ended else request
