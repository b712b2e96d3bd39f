"""Admission control: keeps requests within the gateway's memory, and shares it among API keys.

    async with admission.admitted(key_id, length, pieces) as body:
        parsed = await in_thread(lambda: parse(body))
        hold(len(page))         # For other data that the request keeps.
        release_copies()        # When the model's server has the request.

A request may wait for memory at two points: while its body arrives, and before its processing
starts. After that it never waits, because two requests could deadlock; `hold` raises instead.

Each API key must leave part of the memory available to it free, so that no key can lock out the
others. A large request must leave more free than a small one, so small requests overtake waiting
large ones. `make faults NAME=largest ARGS=gateway` measures the fractions and factors used here.
"""

import asyncio
import ctypes
import gc
import math
import time
from collections import Counter
from collections.abc import AsyncIterable, AsyncIterator, Callable, Generator, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial
from itertools import filterfalse, starmap
from operator import mul
from traceback import clear_frames
from typing import NamedTuple
from weakref import WeakValueDictionary

import msgspec

from context_gateway.base.pacing import Pacer
from context_gateway.protocol.errors import ApiError

BODY_BYTES_MAX = 64 << 20
WAIT_S = 120.0
"""How many seconds a request may wait for memory before it fails with status 503."""
LONG_WAIT_S = 10.0
"""How many seconds a request waits for memory before background work gives way to it."""
READ_S, READ_PAUSE_S = 60.0, 15.0
"""Two timeouts in seconds for receiving a request body: `READ_S` for the whole body, and
`READ_PAUSE_S` for any pause within it."""

VALUE_BYTES, REQUEST_BYTES = 100, 50_000
"""Two estimates of memory overhead in bytes: `VALUE_BYTES` for each decoded JSON value, on top of
its text, and `REQUEST_BYTES` for each request, on top of its body."""
WORKING_VALUE_BYTES = 550
"""The least memory that is reserved for each JSON value of a request. Its messages exist in several
forms, which share their texts. We measured this for a stored response with very short messages."""
ANSWER_COPIES = 8
"""The bytes of memory reserved for each byte of a model's output. The factor is high because the
final events of a Responses API stream repeat the whole text several times."""

SMALL_BYTES, LARGE_BYTES = 64 << 10, 2 << 20
"""The sizes that classify requests: small up to `SMALL_BYTES`, large above `LARGE_BYTES`, and
medium in between. Each class has its own worker thread, so no request waits for a much larger
one."""
SLICE_S = 0.005
"""How many seconds long work may use its thread before it goes to the end of the thread's queue."""
TURN_S, TURNS_S = 0.02, 1.0
"""The most seconds that `wait_for_turn` takes: `TURN_S` for each request that is ahead, and
`TURNS_S` in all."""
SECTION_BYTES = 16 << 10
"""How much of a body `weigh` splits into values at once. Splitting holds the GIL, so doing it in
one call would stall all other requests."""


# With one thread per class, only one large request at a time holds the copies that fitting makes.
_THREADS = [ThreadPoolExecutor(1, name) for name in ("small", "medium", "large")]
# The first five start such a character in UTF-8. The last two start its JSON escape, after `weigh`
# has replaced the backslash with 0x80.
_BEYOND_16_BITS = (b"\xf0", b"\xf1", b"\xf2", b"\xf3", b"\xf4", b"\x80ud", b"\x80uD")
"""The byte patterns that reveal a character above U+FFFF, such as an emoji, in JSON text. One such
character makes Python use four bytes for every character of its string."""
_libc = ctypes.CDLL(None)


class Weight(NamedTuple):
    """Upper bounds for the number of values in a JSON document, and for its memory once decoded."""

    values: int
    size_bytes: int
    """The estimated peak memory in bytes for working with the decoded document: the document
    itself, plus a temporary copy of its longest string."""


class _Waiter(NamedTuple):
    """A request that has waited for memory since a monotonic time."""

    key_id: str
    has_room: Callable[[], bool]
    since_s: float


class _Pool:
    """A memory budget in bytes that the requests of all API keys share."""

    def __init__(self, size_bytes: int) -> None:
        self.size_bytes = self.free_bytes = size_bytes
        self.held = Counter[str]()
        """The bytes currently reserved, by API key id."""
        self._waiting: dict[asyncio.Event, _Waiter] = {}
        """The waiting requests in order of arrival, by their wake-up events."""

    def available_to(self, key_id: str) -> int:
        """Return the bytes that are free or already reserved by this API key."""
        return self.free_bytes + self.held[key_id]

    def longest_wait_s(self, key_id: str) -> float:
        """Return how long this API key's oldest waiting request has waited, or 0."""
        own = (each for each in self._waiting.values() if each.key_id == key_id)
        return next((time.monotonic() - each.since_s for each in own), 0.0)

    async def wait_until(self, key_id: str, has_room: Callable[[], bool]) -> None:
        """Wait until `has_room()` is true. Raises `ApiError` after `WAIT_S` seconds."""
        if has_room():
            return
        self._waiting[changed := asyncio.Event()] = _Waiter(key_id, has_room, time.monotonic())
        try:
            async with asyncio.timeout(WAIT_S):
                while not has_room():
                    changed.clear()
                    await changed.wait()
        except TimeoutError:
            raise _overloaded() from None
        finally:
            del self._waiting[changed]

    def take(self, key_id: str, size_bytes: int) -> None:
        self.free_bytes -= size_bytes
        self.held[key_id] += size_bytes

    def give_back(self, key_id: str, size_bytes: int) -> None:
        self.take(key_id, -size_bytes)
        if not self.held[key_id]:
            del self.held[key_id]
        for changed, waiter in self._waiting.items() if size_bytes else ():
            if waiter.has_room():
                changed.set()


class _WorkingPool(_Pool):
    """The memory budget for processing requests. It also returns freed memory to the operating
    system, each time a quarter of the budget has been released."""

    def __init__(self, size_bytes: int) -> None:
        super().__init__(size_bytes)
        self.release_bytes = size_bytes // 4
        self._freed_bytes = 0

    def admits(self, key_id: str, size_bytes: int) -> bool:
        """Whether the API key may reserve so many bytes for new work."""
        kept_free = min(100 * size_bytes + self.held[key_id] // 3, self.available_to(key_id) // 3)
        return size_bytes + kept_free <= self.free_bytes

    def give_back(self, key_id: str, size_bytes: int) -> None:
        self._freed_bytes += size_bytes
        if self._freed_bytes > self.release_bytes:
            self._freed_bytes = 0
            # Schedule this for after the request has unwound, but before waiting requests resume.
            asyncio.get_running_loop().call_soon(_THREADS[-1].submit, _release_memory)
        super().give_back(key_id, size_bytes)


@dataclass(slots=True)
class _Lease:
    """The memory that is reserved for one request."""

    pool: _WorkingPool
    key_id: str
    pacer: Pacer
    taken_bytes: int = 0
    """The bytes reserved from the pool. Reset to 0 when the request ends."""
    used_bytes: int = 0
    decoded_bytes: int = 0
    """The estimated size in bytes of the decoded request body, which stays reserved until the
    request ends."""
    recording: asyncio.Task[None] | None = None
    """The background task that saves this request's chat to the store, if any. The request's memory
    stays reserved until that task finishes."""


_lease: ContextVar[_Lease | None] = ContextVar("lease", default=None)


class Admission:
    """Admits each request when there is enough memory for it. `memory_bytes` is the memory limit of
    the whole process."""

    def __init__(self, memory_bytes: int) -> None:
        self.body_bytes_max = min(BODY_BYTES_MAX, memory_bytes // 30)
        self.weight_max = Weight(memory_bytes // 4096, 2 * self.body_bytes_max)
        self._reading = _Pool(memory_bytes // 14)
        self._working = _WorkingPool(memory_bytes * 3 // 11)
        self._pacers = WeakValueDictionary[str, Pacer]()
        """By API key id. See `wait_for_turn`."""
        self._freeing = asyncio.Lock()

    @asynccontextmanager
    async def admitted(
        self,
        key_id: str,
        length: int | None,
        pieces: AsyncIterable[bytes],
        *,
        is_decoded: bool = True,
    ) -> AsyncIterator[bytearray]:
        """Read a request body, and reserve memory for processing it from the API key's share.

        `length` is the body's size, or None if unknown. `is_decoded` says whether the body will be
        decoded as JSON, which takes more memory. Yields the body, which is cleared on exit.
        Raises `ApiError` if the body is too large or too slow, or if no memory becomes free in
        time.
        """
        pacer = self._pacers.setdefault(key_id, Pacer(TURN_S, TURNS_S))
        await pacer.wait_for_turn()
        body, lease = bytearray(), _Lease(self._working, key_id, pacer)
        token = _lease.set(lease)
        try:
            length = self.body_bytes_max if length is None else length
            await self._admit(length, pieces, body, lease, is_decoded)
            yield body
        except (ApiError, asyncio.CancelledError) as error:
            await pacer.wait_for_turn()
            await self._free_frames(error, lease)
            raise
        finally:
            taken_bytes, lease.taken_bytes = lease.taken_bytes, 0
            if lease.recording is None:
                self._working.give_back(key_id, taken_bytes)
            else:
                give_back = self._working.give_back
                lease.recording.add_done_callback(lambda _: give_back(key_id, taken_bytes))
            _lease.reset(token)
            with suppress(BufferError):  # A worker thread is still reading the body.
                body.clear()

    async def _free_frames(self, error: BaseException, lease: _Lease) -> None:
        """Free the data of a failed request, which its traceback keeps in a reference cycle.

        For a large request this can block the event loop for a tenth of a second. So the loop gets
        as much time for other requests before the next large one is freed.
        """
        if lease.decoded_bytes <= LARGE_BYTES:
            clear_frames(error.__traceback__)
            return
        await self._freeing.acquire()
        began_s = time.monotonic()
        clear_frames(error.__traceback__)
        asyncio.get_running_loop().call_later(time.monotonic() - began_s, self._freeing.release)

    async def _admit(
        self,
        length: int,
        pieces: AsyncIterable[bytes],
        body: bytearray,
        lease: _Lease,
        is_decoded: bool,
    ) -> None:
        if length > self.body_bytes_max:
            raise self._too_large()
        key_id = lease.key_id
        try:
            await self._read(key_id, length, pieces, body)
            lease.used_bytes = len(body)
            weight = Weight(0, len(body))
            if is_decoded:
                weight = await in_thread_if_large(partial(self._weigh, body))
            if any(own > most for own, most in zip(weight, self.weight_max, strict=True)):
                raise self._too_large()
            # Reserve memory for the decoded body, an equally large window, and the window's JSON.
            copies_bytes = 2 * weight.size_bytes + len(body)
            needed = REQUEST_BYTES + max(copies_bytes, WORKING_VALUE_BYTES * weight.values)
            await self._working.wait_until(key_id, lambda: self._working.admits(key_id, needed))
            self._working.take(key_id, needed)
            lease.taken_bytes = needed
            lease.used_bytes = lease.decoded_bytes = weight.size_bytes
        finally:
            self._reading.give_back(key_id, _counted(len(body)))
        if needed > self._working.release_bytes:
            # The last release may have come before the connections of earlier callers were closed.
            await in_thread(_release_memory)

    def _weigh(self, body: bytearray) -> Weight:
        if len(body) > LARGE_BYTES:
            _trim_heap()  # Weighing makes copies, on top of what this thread's last job has freed.
        return weigh(body, self.weight_max.values)

    async def _read(
        self, key_id: str, length: int, pieces: AsyncIterable[bytes], body: bytearray
    ) -> None:
        """Read the request into `body`, reserving memory for each fragment only once it arrives."""
        async for piece in _with_timeouts(pieces):
            if len(body) + len(piece) > length:
                raise self._too_large()
            if more := _counted(len(body) + len(piece)) - _counted(len(body)):
                may_read = partial(self._may_read, key_id, len(body), length)
                await self._reading.wait_until(key_id, may_read)
                self._reading.take(key_id, more)
            body += piece
            if more:  # A compressed body may supply megabytes without waiting for the network.
                await asyncio.sleep(0)

    def _may_read(self, key_id: str, read_bytes: int, length: int) -> bool:
        """Whether a partly read body may reserve more memory.

        All the rest of the body must fit too. Otherwise the pool could fill up with partial bodies,
        none of which could finish.
        """
        pool, own = self._reading, _counted(read_bytes)
        has_other_bodies = pool.held[key_id] > own
        kept_free = pool.available_to(key_id) * 7 // 15 if has_other_bodies else 0
        return _counted(length) - own + kept_free <= pool.free_bytes

    def _too_large(self) -> ApiError:
        return ApiError(
            413,
            "request_too_large",
            f"A body may have {self.body_bytes_max:,} bytes and {self.weight_max.values:,} JSON"
            " values. Texts with emoji count several times. Send smaller files or begin a new chat,"
            " or give the gateway more memory.",
        )


def hold(size_bytes: int) -> None:
    """Charge `size_bytes` of additional memory to the current request until it ends.

    Never waits: raises `ApiError` if there is not enough memory. Does nothing outside a request.
    """
    if (lease := _lease.get()) is None or not lease.taken_bytes:
        return
    pool, used = lease.pool, lease.used_bytes + size_bytes
    if used > pool.size_bytes * 3 // 4:
        text = "The stored chat or the model's answer is too large for the gateway. Set"
        text += " --context-tokens or max_output_tokens, or give the gateway more memory."
        raise ApiError(413, "request_too_large", text)
    if (more := used - lease.taken_bytes) > 0:
        key_id = lease.key_id
        kept_free = min(10 * used + pool.held[key_id] // 4, pool.available_to(key_id) // 5)
        if more + kept_free > pool.free_bytes:
            raise _overloaded()
        pool.take(key_id, more)
        lease.taken_bytes = used
    lease.used_bytes = used


@contextmanager
def briefly() -> Iterator[None]:
    """Wrap code that loads data only temporarily in this context manager. On exit, the memory used
    inside it no longer counts against the current request."""
    before = used_bytes()
    yield
    if lease := _lease.get():
        lease.used_bytes = before


def release_copies() -> None:
    """Release the memory reserved for the current request's prompt, after it was sent to the model.
    The memory for the decoded request body stays reserved."""
    # The body is still needed for a retry and for saving the chat. A large request releases
    # nothing, because saving its chat makes large copies.
    if (lease := _lease.get()) and lease.taken_bytes and lease.decoded_bytes <= LARGE_BYTES:
        kept = REQUEST_BYTES + lease.decoded_bytes
        lease.pool.give_back(lease.key_id, lease.taken_bytes - kept)
        lease.taken_bytes, lease.used_bytes = kept, lease.decoded_bytes


def keep_memory_for(recording: asyncio.Task[None]) -> None:
    """Keep the current request's memory reserved until `recording`, the background task that saves
    its chat to the store, has also ended."""
    if lease := _lease.get():
        lease.recording = recording


def is_memory_wanted() -> bool:
    """Whether a request of the current API key has waited for memory for over `LONG_WAIT_S`."""
    lease = _lease.get()
    return lease is not None and lease.pool.longest_wait_s(lease.key_id) > LONG_WAIT_S


def hold_chunk(json: bytes | bytearray) -> None:
    """Charge the current request for the memory of one streamed chunk from the model. Only the
    deltas and log probabilities count, because the rest of the chunk is not kept."""
    kept = json
    with suppress(msgspec.DecodeError, RecursionError):
        choices = _decode_chunk(json).choices or ()
        kept = b"".join([part for one in choices for part in (one.delta, one.logprobs)])
    inner = kept.count(b"{", 1) + kept.count(b"[")
    # Merging the chunks copies their contents.
    hold(ANSWER_COPIES * len(kept) + 3 * VALUE_BYTES * inner)


async def wait_for_turn() -> None:
    """Take turns with the other requests of the current API key. Does nothing outside a request.

    Requests do so before they start, report their usage, or free their data after a failure. Each
    takes milliseconds, so dozens of callers who arrive or leave together would stall other keys.
    """
    if lease := _lease.get():
        await lease.pacer.wait_for_turn()


def used_bytes() -> int:
    """Return the memory charged to the current request, or to the request that started this
    task."""
    return lease.used_bytes if (lease := _lease.get()) else 0


async def in_thread[Result](work: Callable[[], Result]) -> Result:
    """Run `work` in the worker thread for the current request's size: small, medium or large."""
    thread = _thread_for(used_bytes())
    running = asyncio.wrap_future(job := thread.submit(work))
    try:
        return await asyncio.shield(running)
    finally:
        # If the request was cancelled while the job runs, wait: the job still uses its memory.
        if not (job.cancel() or running.done()):
            await asyncio.gather(running, return_exceptions=True)


async def in_thread_if_large[Result](work: Callable[[], Result]) -> Result:
    """Run `work` in a worker thread, or directly if the current request is small. Use this for work
    that takes a small request less time than switching threads would."""
    return await in_thread(work) if used_bytes() > SMALL_BYTES else work()


async def in_slices[Result](steps: Generator[None, None, Result], paused_bytes: int) -> Result:
    """Run a generator to its end in the current request's worker thread, and return its value.
    If the request is cancelled, the work stops after the current step.

    The work pauses every `SLICE_S` to let other requests use the thread. It keeps up to
    `paused_bytes` of memory during a pause, so it does not pause unless these can be reserved. A
    large request never pauses, because only one may hold its copies at a time.
    """
    task = asyncio.current_task()
    may_pause = used_bytes() <= LARGE_BYTES and _try_to_reserve(paused_bytes)

    def run_slice() -> list[Result]:
        until_s = time.monotonic() + SLICE_S if may_pause else math.inf
        try:
            while True:
                next(steps)
                if time.monotonic() >= until_s or (task and task.cancelling()):
                    return []
        except StopIteration as end:
            return [end.value]

    try:
        while not (results := await in_thread(run_slice)):
            pass
        return results[0]
    finally:
        with suppress(ValueError):  # After a second cancellation, a step may still be running.
            steps.close()


def weigh(json: bytes | bytearray, values_max: int = 1 << 18) -> Weight:
    """Estimate the number of values in a JSON document and its decoded size, without decoding it.
    With more than `values_max` values, the result may be a much rougher upper bound."""
    plain = bytes(json).replace(b"\\\\", b"__").replace(b'\\"', b"__").replace(b"\\u", b"\x80u")
    # Each value may have four quotes: two for its name, and two for its text.
    if plain.count(b'"') >= 4 * values_max + 4:
        return Weight(len(json), VALUE_BYTES * len(json))
    values = longest = more = 0
    for section in _sections(plain):
        pieces = section.split(b'"')
        values += sum(map(b"".join(pieces[::2]).count, b"[{,"))
        texts = pieces[1::2]
        # In a Python string, one character beyond Latin-1 makes every character take two bytes, and
        # one emoji makes them take four.
        wide = [(len(text), _width(text)) for text in filterfalse(bytes.isascii, texts)]
        longest = max([longest, *map(len, texts), *starmap(mul, wide)])
        more += sum([length * (width - 1) for length, width in wide])
    return Weight(values, len(json) + more + longest + VALUE_BYTES * values)


def _sections(plain: bytes) -> Iterator[bytes]:
    """Divide JSON that has no escaped quotes into short sections, never inside a string."""
    start = 0
    while start < len(plain):
        end = start + SECTION_BYTES
        if plain.count(b'"', start, end) % 2:
            end = plain.find(b'"', end) + 1 or len(plain)
        yield plain[start:end]
        start = end


def _try_to_reserve(size_bytes: int) -> bool:
    """Reserve memory for optional work of the current request, on top of what it uses. Returns
    False if memory is so scarce that a new request would have to wait for as much."""
    if (lease := _lease.get()) is None or not lease.taken_bytes:
        return True
    if (more := lease.used_bytes + size_bytes - lease.taken_bytes) > 0:
        if not lease.pool.admits(lease.key_id, more):
            return False
        lease.pool.take(lease.key_id, more)
        lease.taken_bytes += more
    return True


def _thread_for(size_bytes: int) -> ThreadPoolExecutor:
    small, medium, large = _THREADS
    if size_bytes > LARGE_BYTES:
        return large
    return medium if size_bytes > SMALL_BYTES else small


async def _with_timeouts(pieces: AsyncIterable[bytes]) -> AsyncIterator[bytes]:
    """Yield the fragments of a request body, and raise `ApiError` if the caller sends too slowly.
    Only the time spent waiting for the caller counts."""
    clock, left_s, source = asyncio.get_running_loop().time, READ_S, aiter(pieces)
    while True:
        began_s = clock()
        try:
            async with asyncio.timeout(min(left_s, READ_PAUSE_S)):
                piece = await anext(source, None)
        except TimeoutError:
            text = f"The body must arrive within {READ_S:.0f} s, without a pause of"
            text += f" {READ_PAUSE_S:.0f} s. Send the request again."
            raise ApiError(408, "request_timeout", text) from None
        if piece is None:
            return
        left_s -= clock() - began_s
        yield piece


def _counted(body_bytes: int) -> int:
    """Return how many bytes of a body count against the memory budget for reading bodies."""
    # The start of a body is free, because the connection's buffer holds that much anyway.
    return max(0, body_bytes - SMALL_BYTES)


def _width(text: bytes) -> int:
    return 4 if any(start in text for start in _BEYOND_16_BITS) else 2


def _release_memory() -> None:
    """Collect garbage and return free memory to the operating system, because neither Python nor
    glibc does so soon enough after large requests."""
    # An exception's traceback keeps its request in a reference cycle, and Python triggers
    # collections by object count, not by bytes.
    gc.collect()
    _trim_heap()


def _trim_heap() -> None:
    # glibc keeps the memory that small objects freed, and maps additional memory for large ones.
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
