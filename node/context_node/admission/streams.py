"""Limits the memory used by the event streams that send a chat's messages to clients.

Each stream reports what it buffers, and this counts towards its client's share of the node's
memory. When memory is short, a stream is paused rather than refused.

    memory = StreamMemory(budget, "key-1")
    await memory.reserve(largest_read_bytes)    # wait for memory to read messages
    with await memory.turn():                   # wait for CPU time
        ...                                     # read the messages
    memory.hold(size)                           # report their actual size
    async with memory.sending_file():
        ...                                     # send an attached file
    memory.keep(size)                           # ask to cache data while idle
    memory.close()

A client may use only as much memory as it leaves free for others. Files and cached data have lower
limits, so that there is room left for messages.
"""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from weakref import WeakValueDictionary

from context_node.admission.fair_queue import Flow, Lane
from context_node.admission.scheduler import POLL_S, Admission, Admitted
from context_node.base.config.settings import KIB

FILE_BYTES = 384 * KIB
"""Memory that a stream needs while it sends an attached file. It covers one stored chunk of the
file, and the copies made while encoding it."""


@dataclass(slots=True, eq=False)
class StreamBudget:
    """Tracks the memory used by a node's event streams.

    Streams count against the same memory limit as ordinary requests. Pass that limit, the setting
    `in_flight_bytes_max`, as `bytes_max`.
    """

    admission: Admission
    bytes_max: int
    kept_bytes: int = 0
    """Total size of the data that event streams keep cached while they wait for new messages."""
    senders: Counter[Flow] = field(default_factory=Counter)
    """For each client, how many of its event streams are currently sending an attached file."""
    queues: WeakValueDictionary[tuple[Flow, str], asyncio.Lock] = field(
        default_factory=WeakValueDictionary
    )
    released: asyncio.Event = field(default_factory=asyncio.Event)

    @property
    def free_bytes(self) -> int:
        return self.bytes_max - self.admission.queue.held_bytes


class StreamMemory:
    """Accounts for the memory that one event stream uses. The stream is paused while its client
    uses too much of the node's memory. Call `close` when the stream ends."""

    def __init__(self, budget: StreamBudget, client: str) -> None:
        self._budget, admission = budget, budget.admission
        self._ticket = admission.queue.arrive((client, Lane.STREAMS), 0, admission.clock(), False)
        self.flow = self._ticket.flow
        # CPU time is scheduled in a separate queue, because a flow with many unsent bytes is not
        # allowed to run.
        self._turns = f"streams of {client}", Lane.STREAMS
        self._held_bytes = self._kept_bytes = 0

    def hold(self, size: int) -> None:
        """Report that this stream now uses `size` bytes of memory in total."""
        budget, change = self._budget, size - self._held_bytes
        budget.kept_bytes -= self._kept_bytes
        self._held_bytes, self._kept_bytes = size, 0
        budget.admission.add_unsent(self.flow, change)
        if change < 0:
            budget.released.set()

    def keep(self, size: int) -> bool:
        """Reserve `size` bytes for data that an idle event stream wants to keep cached. Returns
        False if memory is scarce, in which case the caller must drop the data."""
        budget = self._budget
        self.hold(0)
        if budget.kept_bytes + size > budget.bytes_max // 8:
            return False
        if budget.admission.queue.lacks_memory():
            return False
        self.hold(size)
        self._kept_bytes = size
        budget.kept_bytes += size
        return True

    async def reserve(self, size: int) -> None:
        """Wait until `size` more bytes of memory are available, and charge them to this stream."""
        budget, flow = self._budget, self.flow
        needed = min(size, budget.bytes_max // 8)
        await self._wait("read", lambda: flow.held_bytes + 2 * needed <= budget.free_bytes)
        self.hold(self._held_bytes + size)

    async def turn(self) -> Admitted:
        """Wait until it is this stream's turn to run, and return a context manager in which to do
        its work.

        CPU time is shared out per client, so opening more streams does not give a client more of
        it.
        """
        admitted = await self._budget.admission.admit(self._turns, is_new=False)
        admitted.may_be_refused = False
        return admitted

    @asynccontextmanager
    async def sending_file(self) -> AsyncIterator[None]:
        """A context manager to wrap around sending an attached file over this stream. It waits
        until the node can spare the memory and CPU time, and releases the memory on exit."""
        budget, senders = self._budget, self._budget.senders

        def fits() -> bool:
            # One stream may always send. Otherwise the streams that wait here could hold all the
            # memory and deadlock.
            return not senders or 2 * (senders[self.flow] + 1) * FILE_BYTES <= budget.free_bytes

        await self._wait("file", fits)
        senders[self.flow] += 1
        self.hold(self._held_bytes + FILE_BYTES)
        try:
            with await self.turn():
                yield
        finally:
            senders -= Counter([self.flow])
            self.hold(self._held_bytes - FILE_BYTES)

    def close(self) -> None:
        """Release all memory that is charged to this stream. Call this only once."""
        self.hold(0)
        self._budget.admission.leave(self._ticket)

    async def _wait(self, queue: str, fits: Callable[[], bool]) -> None:
        """Wait until there is enough memory for this event stream, as reported by `fits()`.

        A client's streams wait in order of arrival. `queue` selects one of two separate waiting
        lines: "read" or "file".
        """
        budget = self._budget
        self.flow.waiting_streams += 1
        try:
            async with budget.queues.setdefault((self.flow, queue), asyncio.Lock()):
                while not fits():
                    budget.released.clear()
                    # Poll as well, because a request that ends frees memory without setting
                    # `released`.
                    with suppress(TimeoutError):
                        async with asyncio.timeout(POLL_S):
                            await budget.released.wait()
        finally:
            self.flow.waiting_streams -= 1
