"""Keeps the requests in progress within the gateway's memory.

    async with admission.admitted(length, pieces) as body:
        parsed = await in_thread(lambda: parse(body))
        hold(len(page))     # For what else the request keeps until its end.

A request waits twice: for room to read its body, and then for room to work on it. Later it never
waits, because two requests could wait for each other: `hold` raises instead. A large request leaves
more room free than a small one needs, so small ones pass those that wait.

The shares of the memory, and the factors, are measured by `make faults NAME=largest ARGS=gateway`.
"""

import asyncio
import ctypes
import gc
from collections.abc import AsyncIterable, AsyncIterator, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from itertools import filterfalse, starmap
from operator import mul
from traceback import clear_frames
from typing import NamedTuple, TypeVar

import msgspec

from context_gateway.protocol.errors import ApiError

BODY_BYTES_MAX = 64 << 20
WAIT_S, READ_S = 120.0, 60.0
"""How long a request may wait for room, and take to send its body."""

VALUE_BYTES, REQUEST_BYTES = 100, 50_000
"""The memory of a decoded JSON value besides its text, and of a request without a body."""
ANSWER_COPIES = 8
"""The last events of a response repeat its text several times."""

SMALL_BYTES, LARGE_BYTES = 64 << 10, 2 << 20
"""Requests below, between and above these sizes have a thread each. So none waits for a much larger
one, and only one large request at a time has the copies that fitting makes."""

Result = TypeVar("Result")

_THREADS = [ThreadPoolExecutor(1, name) for name in ("small", "medium", "large")]
_BEYOND_16_BITS = (b"\xf0", b"\xf1", b"\xf2", b"\xf3", b"\xf4", b"\x80ud", b"\x80uD")
"""How such a character begins in UTF-8, and as an escape that `weigh` has marked."""
_libc = ctypes.CDLL(None)


class Weight(NamedTuple):
    """Upper bounds for some JSON."""

    values: int
    size_bytes: int
    """Once it is decoded, with a copy of its longest text: fitting copies one text at a time."""


class _Pool:
    """A number of bytes that requests share."""

    def __init__(self, size_bytes: int) -> None:
        self.size_bytes = self.free_bytes = size_bytes
        self._waiting: dict[asyncio.Event, int] = {}
        """In the order of their arrival, each with the free bytes that it needs."""

    async def take(self, size: int) -> None:
        """Wait for room. Raises `ApiError`."""
        has_room = asyncio.Event()
        needed = self._waiting[has_room] = size + min(100 * size, self.size_bytes // 3)
        try:
            async with asyncio.timeout(WAIT_S):
                while needed > self.free_bytes:
                    has_room.clear()
                    await has_room.wait()
        except TimeoutError:
            raise _overloaded() from None
        finally:
            del self._waiting[has_room]
        self.free_bytes -= size

    def give_back(self, size: int) -> None:
        self.free_bytes += size
        for has_room, needed in self._waiting.items():
            if needed <= self.free_bytes:
                has_room.set()


@dataclass(slots=True)
class _Lease:
    """The room of one request."""

    pool: _Pool
    taken_bytes: int = 0
    """0 when the request has ended."""
    used_bytes: int = 0
    heir: "asyncio.Task[None] | None" = None
    """Has the room from the end of the request until its own."""


_lease: ContextVar[_Lease | None] = ContextVar("lease", default=None)


class Admission:
    """`memory_bytes` is the limit of the whole process."""

    def __init__(self, memory_bytes: int) -> None:
        self.body_bytes_max = min(BODY_BYTES_MAX, memory_bytes // 30)
        self.weight_max = Weight(memory_bytes // 4096, 2 * self.body_bytes_max)
        self._reading, self._working = _Pool(memory_bytes // 16), _Pool(memory_bytes * 3 // 11)
        self._ended_bytes = 0
        """Of the requests that have ended since memory was last released."""

    @asynccontextmanager
    async def admitted(
        self, length: int | None, pieces: AsyncIterable[bytes]
    ) -> AsyncIterator[bytearray]:
        """Read a body of this length, if that is known, and hold the room of its request. The body
        is emptied at the end. Raises `ApiError`."""
        body, lease = bytearray(), _Lease(self._working)
        token = _lease.set(lease)
        try:
            await self._admit(
                self.body_bytes_max if length is None else length, pieces, body, lease
            )
            yield body
        except ApiError as error:
            clear_frames(error.__traceback__)  # They are in a cycle, and may have much.
            raise
        finally:
            taken_bytes, lease.taken_bytes = lease.taken_bytes, 0
            if lease.heir is None:
                self._end(taken_bytes)
            else:
                lease.heir.add_done_callback(lambda _: self._end(taken_bytes))
            _lease.reset(token)
            with suppress(BufferError):  # A thread still reads it.
                body.clear()

    async def _admit(
        self, length: int, pieces: AsyncIterable[bytes], body: bytearray, lease: _Lease
    ) -> None:
        if length > self.body_bytes_max:
            raise self._too_large()
        await self._reading.take(length)
        try:
            await self._read(pieces, body)
            lease.used_bytes = len(body)
            weight = await in_thread_if_large(lambda: weigh(body, self.weight_max.values))
            if any(own > most for own, most in zip(weight, self.weight_max, strict=True)):
                raise self._too_large()
            # The decoded body, a window that is as large, and its JSON for the model's server.
            needed = REQUEST_BYTES + 2 * weight.size_bytes + len(body)
            await self._working.take(needed)
            lease.taken_bytes, lease.used_bytes = needed, weight.size_bytes
        finally:
            self._reading.give_back(length)

    async def _read(self, pieces: AsyncIterable[bytes], body: bytearray) -> None:
        try:
            async with asyncio.timeout(READ_S):
                async for piece in pieces:
                    body += piece
                    if len(body) > self.body_bytes_max:
                        raise self._too_large()
        except TimeoutError:
            raise ApiError(408, "request_timeout", "The body did not come in time.") from None

    def _end(self, taken_bytes: int) -> None:
        self._ended_bytes += taken_bytes
        if self._ended_bytes > self._working.size_bytes // 4:
            self._ended_bytes = 0
            # After the request has unwound, and before those that wait go on.
            asyncio.get_running_loop().call_soon(_THREADS[-1].submit, _release_memory)
        self._working.give_back(taken_bytes)

    def _too_large(self) -> ApiError:
        return ApiError(
            413,
            "request_too_large",
            f"A body may have {self.body_bytes_max:,} bytes and {self.weight_max.values:,} JSON"
            " values. Texts with emoji count several times. Send smaller files or begin a new chat,"
            " or give the gateway more memory.",
        )


def hold(size_bytes: int) -> None:
    """Count more memory for the running request, until its end. Raises `ApiError` if there is no
    room. Does nothing outside of a request."""
    if (lease := _lease.get()) is None or not lease.taken_bytes:
        return
    pool, used = lease.pool, lease.used_bytes + size_bytes
    if used > pool.size_bytes * 3 // 4:
        text = "The stored chat or the model's answer is too large for the gateway. Set"
        text += " --context-tokens or max_output_tokens, or give the gateway more memory."
        raise ApiError(413, "request_too_large", text)
    if (more := used - lease.taken_bytes) > 0:
        if more + min(10 * used, pool.size_bytes // 8) > pool.free_bytes:
            raise _overloaded()
        pool.free_bytes -= more
        lease.taken_bytes = used
    lease.used_bytes = used


@contextmanager
def briefly() -> Iterator[None]:
    """The request keeps nothing of what it holds in this block, and may use that room again."""
    before = used_bytes()
    yield
    if lease := _lease.get():
        lease.used_bytes = before


def leave_room_to(task: asyncio.Task[None]) -> None:
    """If the running request is large, its room is free only when this task has ended too."""
    if (lease := _lease.get()) and lease.used_bytes > LARGE_BYTES:
        lease.heir = task


def hold_chunk(json: bytes | bytearray) -> None:
    """`hold` for a chunk of a model's answer. Its ids and counts are not kept."""
    kept = json
    with suppress(msgspec.DecodeError, RecursionError):
        choices = _decode_chunk(json).choices or ()
        kept = b"".join([part for one in choices for part in (one.delta, one.logprobs)])
    inner = kept.count(b"{", 1) + kept.count(b"[")
    hold(ANSWER_COPIES * len(kept) + 3 * VALUE_BYTES * inner)  # They are joined in copies.


def used_bytes() -> int:
    """The memory that is counted for the running request, or for the one that began this task."""
    return lease.used_bytes if (lease := _lease.get()) else 0


async def in_thread(work: Callable[[], Result]) -> Result:
    """Do work for the running request, in the thread for its size."""
    thread = _THREADS[(used_bytes() > SMALL_BYTES) + (used_bytes() > LARGE_BYTES)]
    running = asyncio.wrap_future(job := thread.submit(work))
    try:
        return await asyncio.shield(running)
    finally:
        if not (job.cancel() or running.done()):  # The caller has left, but its memory is in use.
            await asyncio.gather(running, return_exceptions=True)


async def in_thread_if_large(work: Callable[[], Result]) -> Result:
    """For work that takes a small request less time than the way to a thread."""
    return await in_thread(work) if used_bytes() > SMALL_BYTES else work()


def weigh(json: bytes | bytearray, values_max: int = 1 << 18) -> Weight:
    """Above `values_max` it is a rough bound. In Python, one character beyond Latin-1 makes all
    characters of its string take two bytes, and one emoji four."""
    plain = bytes(json).replace(b"\\\\", b"__").replace(b'\\"', b"__").replace(b"\\u", b"\x80u")
    pieces = plain.split(b'"', quotes_max := 4 * values_max + 4)  # For a name and a text each.
    if len(pieces) > quotes_max:
        return Weight(len(json), VALUE_BYTES * len(json))
    values = sum(map(b"".join(pieces[::2]).count, b"[{,"))
    texts = pieces[1::2]
    wide = [(len(text), _width(text)) for text in filterfalse(bytes.isascii, texts)]
    longest = max([max(map(len, texts), default=0), *starmap(mul, wide)])
    more = sum([length * (width - 1) for length, width in wide])
    return Weight(values, len(json) + more + longest + VALUE_BYTES * values)


def _width(text: bytes) -> int:
    return 4 if any(start in text for start in _BEYOND_16_BITS) else 2


def _release_memory() -> None:
    """The traceback of an error keeps its request in a cycle, and the collector counts objects, not
    bytes. Then glibc keeps what small objects have freed, and maps large ones in addition."""
    gc.collect()
    if hasattr(_libc, "malloc_trim"):
        _libc.malloc_trim(0)


class _Choice(msgspec.Struct):
    delta: msgspec.Raw = msgspec.Raw()
    logprobs: msgspec.Raw = msgspec.Raw()


class _Chunk(msgspec.Struct):
    choices: list[_Choice] | None = None


_decode_chunk = msgspec.json.Decoder(_Chunk).decode


def _overloaded() -> ApiError:
    text = "The gateway has too many large requests. Retry, or give it more memory."
    return ApiError(503, "overloaded", text, None, "5")
