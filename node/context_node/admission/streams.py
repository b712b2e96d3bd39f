"""Limits the memory used by the event streams that send a chat's messages to clients.

A stream reserves memory before it reads messages. If memory is short, the stream waits instead of
failing.

    memory = StreamMemory(budget, "key-1")
    await memory.reserve(largest_read_bytes)    # wait for memory
    with await memory.turn():                   # wait for CPU time
        ...                                     # read the messages
    memory.hold(size)                           # report their actual size
    memory.close()

Each client is limited to a share of the memory, so that it cannot starve the others.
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

FREE_PIN_BYTES = 32 * KIB
"""A page may always follow an answer of this size."""

SPARE_BYTES_PER_STREAM = 16 * KIB
"""For each stream that a node allows beyond `STREAMS_MIN`, its pages may hold this much more of
running answers. That limit follows the node's memory."""


@dataclass(slots=True, eq=False)
class StreamBudget:
    """Tracks the memory used by a node's event streams. `bytes_max` is the memory limit that the
    streams share with ordinary requests."""

    admission: Admission
    bytes_max: int
    spare_bytes: int = 0
    """Memory outside `bytes_max` that the answers in `pinned_bytes` may also take."""
    kept_bytes: int = 0
    """Total size of the data that event streams keep cached while they wait for new messages."""
    pinned_bytes: int = 0
    """Total size of the answers that streams for pages are following."""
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
    """Counts an event stream's buffered data against its client's share of the node's memory.

    The stream is paused while that share is exceeded. Call `close` when the stream ends.
    """

    def __init__(self, budget: StreamBudget, client: str) -> None:
        self._budget, admission = budget, budget.admission
        self._ticket = admission.queue.arrive((client, Lane.STREAMS), 0, admission.clock(), False)
        self.flow = self._ticket.flow
        # CPU time is scheduled in a separate queue, because a flow with many unsent bytes is not
        # allowed to run.
        self._turns = f"streams of {client}", Lane.STREAMS
        self._held_bytes = self._kept_bytes = self._pinned_bytes = 0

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

    def pin(self, size: int) -> bool:
        """Ask to hold an answer of `size` bytes in place of the last one. Returns False if there
        is no room. Drop the answer then: streams that waited while they hold one could deadlock."""
        budget, growth = self._budget, size - self._pinned_bytes
        is_scarce = budget.pinned_bytes + growth > budget.bytes_max // 2 + budget.spare_bytes
        if is_scarce and growth > 0 and size > FREE_PIN_BYTES:
            return False
        budget.pinned_bytes += growth
        self._pinned_bytes = size
        return True

    async def reserve(self, size: int) -> None:
        """Wait until `size` more bytes of memory are available, and charge them to this stream."""
        budget, flow = self._budget, self.flow
        needed = min(size, budget.bytes_max // 8)
        await self._wait("read", lambda: flow.held_bytes + 2 * needed <= budget.free_bytes)
        self.hold(self._held_bytes + size)

    async def turn(self) -> Admitted:
        """Wait until the node can spare CPU time for this event stream. Returns a context manager
        in which to do the work.

        CPU time is divided among clients, so a client gains nothing by opening more streams.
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
        self.pin(0)
        self._budget.admission.leave(self._ticket)

    async def _wait(self, queue: str, fits: Callable[[], bool]) -> None:
        """Wait until `fits()` reports that there is enough memory for this event stream.

        `queue` says what the memory is for: "read" for reading messages, or "file" for sending an
        attachment. A client's streams that wait for the same purpose are served in order.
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
