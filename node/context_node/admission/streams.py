"""Limits the memory of open event streams. What a stream buffers is charged to its client, and the
stream waits while memory is short.

    memory = StreamMemory(budget, "key-1")
    await memory.reserve(largest_read_bytes)    # before the stream reads messages
    with await memory.turn():
        ...                                     # it reads them
    memory.hold(size)                           # what it has read
    async with memory.sending_file():
        ...
    memory.keep(size)                           # before it waits for new messages
    memory.close()

A stream is never refused here. A client may hold only as much memory as it leaves free. Sending
files and keeping data while idle have lower limits, so that other streams can still send messages.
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
    """The memory budget that streams share. `bytes_max` must equal the memory limit of
    `admission`."""

    admission: Admission
    bytes_max: int
    kept_bytes: int = 0
    """Memory held by idle streams."""
    senders: Counter[Flow] = field(default_factory=Counter)
    """For each client that is receiving files, the number of its streams that are sending one."""
    queues: WeakValueDictionary[tuple[Flow, str], asyncio.Lock] = field(
        default_factory=WeakValueDictionary
    )
    released: asyncio.Event = field(default_factory=asyncio.Event)

    @property
    def free_bytes(self) -> int:
        return self.bytes_max - self.admission.queue.held_bytes


class StreamMemory:
    """Accounts for the memory of one client's stream until `close`. Sizes are in bytes."""

    def __init__(self, budget: StreamBudget, client: str) -> None:
        self._budget, admission = budget, budget.admission
        self._ticket = admission.queue.arrive((client, Lane.STREAMS), 0, admission.clock(), False)
        self.flow = self._ticket.flow
        self._turns = f"streams of {client}", Lane.STREAMS  # `flow` gets none while it holds much.
        self._held_bytes = self._kept_bytes = 0

    def hold(self, size: int) -> None:
        """Set the memory that is charged to this stream to `size`."""
        budget, change = self._budget, size - self._held_bytes
        budget.kept_bytes -= self._kept_bytes
        self._held_bytes, self._kept_bytes = size, 0
        budget.admission.add_unsent(self.flow, change)
        if change < 0:
            budget.released.set()

    def keep(self, size: int) -> bool:
        """Ask to keep `size` bytes of optional data while the stream is idle. Returns False if the
        stream must drop the data, because idle streams would exceed an eighth of the budget or
        requests are waiting for memory."""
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
        """Wait until the stream may use the event loop. Use the result in a `with` block, in which
        all of a client's streams share that client's time."""
        admitted = await self._budget.admission.admit(self._turns, is_new=False)
        admitted.may_be_refused = False
        return admitted

    @asynccontextmanager
    async def sending_file(self) -> AsyncIterator[None]:
        """Wait for the memory and the event loop time to send a file, and hold them during the
        block."""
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
        """Wait until `fits` says that there is enough memory for this stream. A client's streams
        that name the same `queue` are served in order of arrival."""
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
