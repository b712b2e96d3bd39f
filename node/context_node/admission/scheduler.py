"""Runs the `FairQueue` on the event loop. Requests wait here before they start and between their
time slices. The current request is kept in a context variable, so no function has to pass it on.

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
"""How often to check whether requests have waited too long for memory or threads."""
THREADS_PER_FLOW_MAX = 2
LARGE_WORK_BYTES = MIB
"""A request must reserve memory before it reads at least this much stored data."""
COPIES = 4
"""Number of copies of stored data that a read has in memory: as rows, as objects, and encoded."""

P = ParamSpec("P")
Result = TypeVar("Result")

Caller = tuple[FlowId, bool, int | None]
"""What a node sends along when it forwards a request, so that the other node can apply the client's
limits: (the client and kind of request, whether the call may be refused for overload, bytes left
under the client's storage limit)."""


class Admission:
    """The admission control of one node, for its own clients and for calls of other nodes."""

    def __init__(
        self, limits: AdmissionLimits | None = None, clock: Callable[[], float] = time.perf_counter
    ) -> None:
        """Create a node's admission control. `clock` returns monotonic seconds, and must be finer
        than the event loop's clock, because a time slice is only a millisecond long."""
        self.queue = FairQueue(limits or AdmissionLimits())
        self.rates = KeyRates()
        self.refused = 0
        """Number of refused requests since the start."""
        self.clock = clock
        self._waiters: dict[Ticket, asyncio.Future[bool]] = {}
        """A future for each queued request: True when it may try to run, False when it is
        refused."""
        self._siblings: dict[Ticket, asyncio.Event] = {}
        """When a request has several concurrent tasks, only the first waits in the queue for a time
        slice. The other tasks wait for the request's event in this map."""
        self._threads: WeakValueDictionary[FlowId, asyncio.Semaphore] = WeakValueDictionary()
        self._is_turn_due = False
        self._poll: asyncio.TimerHandle | None = None
        self._context = Context()
        """An empty `contextvars` context in which the scheduler's callbacks run. If they inherited
        a request's variables, they would keep that request in memory."""

    async def admit(
        self, flow: FlowId, body_bytes: int = 0, is_new: bool = True, is_reservation: bool = False
    ) -> "Admitted":
        """Wait until a request may start. Use the result in a `with` block around its work.

        Raises `Overloaded`. With `is_new=False`, the request only waits for a time slice: it
        reserves no memory and is never refused.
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

    async def admit_call(self, caller: Caller) -> "Admitted":
        """Wait until a request that another node has forwarded may start. The memory of its body is
        charged on the forwarding node, not here."""
        (client, lane), is_new, room = caller
        # Forwarded requests have separate queues. Otherwise two nodes could fill a client's share
        # of memory with requests that wait for each other.
        admitted = await self.admit((f"forwarded {client}", lane), is_new=is_new)
        admitted.may_be_refused, admitted.room_bytes = False, room
        return admitted

    async def resume(self, ticket: Ticket) -> None:
        """Wait until a request that has already started gets its next time slice on the event loop.
        Concurrent tasks of the same request share that slice."""
        while not self.queue.try_run(ticket, self.clock()):
            if ticket not in self._waiters:
                return await self._wait(ticket)
            await self._siblings.setdefault(ticket, asyncio.Event()).wait()
        self._schedule_turn()

    @asynccontextmanager
    async def thread_job(self, id: FlowId, flow: Flow) -> AsyncIterator[None]:
        """Wait until the client may use another thread, and hold that slot until the block ends."""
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
        """Add `size` to the response bytes that a client has not read yet, or subtract it if
        negative."""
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
    """A request that was allowed to start. Inside its `with` block it is the current request, which
    functions such as `next_slice` act on."""

    admission: Admission
    flow: FlowId
    ticket: Ticket
    may_be_refused: bool = True
    """Whether another node may still refuse this request because of overload."""
    has_ended: bool = False
    """Whether the request is over. Tasks that it created may outlive it and still refer to it."""
    room_bytes: int | None = None
    """Bytes that the request may add under its API key's storage limit; None without a limit."""
    reservation: Ticket | None = None
    """Tracks the extra memory that this request has reserved for a large read; None if it has
    reserved none."""
    reserving: asyncio.Lock | None = None
    _token: "Token[Admitted | None]" = field(init=False, repr=False)

    @property
    def body_bytes(self) -> int:
        """Size of the request's body. It is the size that the client announced, until `hold_body`
        sets the real, decompressed size."""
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
    """Let other requests run if the current request has used up its time slice. Call this about
    every millisecond during long work. Outside a request, it yields to the event loop once."""
    if (request := _current()) is None:
        await asyncio.sleep(0)
    else:
        await request.admission.resume(request.ticket)


async def in_slices(results: Iterable[Result]) -> list[Result]:
    """Collect a slow generator's results into a list, letting other requests run between them."""
    collected = []
    for result in results:
        collected.append(result)
        await next_slice()
    return collected


async def take_turn() -> None:
    """Wait for the current request's next time slice. Call this after a wait that may wake many
    requests at once. Outside a request it does nothing."""
    if (request := _current()) is not None:
        await request.admission.resume(request.ticket)


async def in_thread(work: Callable[P, Result], *args: P.args, **kwargs: P.kwargs) -> Result:
    """Run `work` in a thread, within the current client's limit on threads."""
    async with thread_job():
        return await asyncio.to_thread(work, *args, **kwargs)


async def in_thread_if(is_slow: bool, work: Callable[[], Result]) -> Result:
    """Run `work` in a thread if `is_slow`, and otherwise directly, which is cheaper for quick
    work."""
    return await in_thread(work) if is_slow else work()


def thread_job() -> AbstractAsyncContextManager[None]:
    """Return a context manager to hold around work in a thread. It keeps a client from taking all
    threads, and from starting requests faster than its threads finish them."""
    if (request := _current()) is None:
        return nullcontext()
    return request.admission.thread_job(request.flow, request.ticket.flow)


async def reserve_memory(size: int) -> None:
    """Reserve memory before the current request reads about `size` bytes of stored data. A large
    read waits until the memory is free, and holds it until the request ends. It waits in a separate
    queue, so the client's small requests are not blocked.

    Only the first reservation of a request counts. Raises `Overloaded`.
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
            admitted = await admission.admit(
                (f"memory of {client}", lane), size, is_reservation=True
            )
            if request.has_ended:
                admitted.end()
            else:
                request.reservation = admitted.ticket


def hold_body(size: int) -> None:
    """Set the memory charged for the current request's body, once its decompressed size is
    known."""
    if (request := _current()) is not None:
        request.admission.queue.hold(request.ticket, size - request.body_bytes)


async def wait_to_hold(size: int) -> None:
    """Wait until the current request may hold `size` bytes of memory, and charge them. Use this
    once a response has begun and it is too late to refuse the request."""
    hold_body(0)
    while size and (request := _current()):
        if request.admission.queue.may_grow(request.ticket, size):
            return hold_body(size)
        await asyncio.sleep(POLL_S)


def grow_body(size: int) -> None:
    """Charge the current request for a body whose size was not announced. Raises `Overloaded` if
    the body is large and the node has no memory for it."""
    hold_body(size)
    if (request := _current()) is not None and request.admission.queue.is_too_much(request.ticket):
        request.admission.refused += 1
        raise Overloaded(
            "The node has no memory for such a large body now, and nothing was written; retry.",
            retry_after_s=2,
        )


def next_caller() -> Caller | None:
    """Return the client's identity and limits, to send along when the current request calls another
    node; None outside a request.

    Only a request's first call is marked as one that an overloaded node may refuse. A refusal tells
    the client that nothing was written, which may be untrue after an earlier call.
    """
    if (request := _current()) is None:
        return None
    may_be_refused, request.may_be_refused = request.may_be_refused, False
    return request.flow, may_be_refused, request.room_bytes


async def gather_all(calls: Iterable[Awaitable[Result]]) -> list[Result]:
    """Run calls concurrently and return their results. The first error is raised only after all
    have ended, so that no call is left running."""
    results = await asyncio.gather(*calls, return_exceptions=True)
    for result in results:
        if isinstance(result, BaseException):
            raise result
    return cast(list[Result], results)


def room_bytes() -> int | None:
    """Return the bytes that the current request may add under its storage limit; None without a
    limit."""
    return None if (request := _current()) is None else request.room_bytes


def _current() -> Admitted | None:
    request = _CURRENT.get()
    return None if request is None or request.has_ended else request
