"""Keeps the requests in progress within the gateway's memory.

A request waits before its body is read. It reserves what a body of its length may need at worst,
and returns the rest once its values are counted. A request never takes the last room, so smaller
ones pass those that wait.
"""

import asyncio
import re
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from itertools import islice

from context_gateway.protocol.errors import ApiError

BODY_BYTES_MAX = 64 << 20
WAIT_S, READ_S = 120.0, 60.0
"""How long a request may wait for room, and then take to send its body."""

COPIES, VALUE_BYTES, REQUEST_BYTES = 3, 100, 50_000
"""A request needs so many copies of its body, so much for each JSON value in it, and so much
besides. One request at a time needs more for a moment, while it is fitted."""

_STRING_OR_VALUE = re.compile(rb'"(?>[^"\\]++|\\.)*+"?|([\[{,])', re.DOTALL)


class Admission:
    """`memory_bytes` is the limit of the whole process."""

    def __init__(self, memory_bytes: int) -> None:
        self.body_bytes_max = min(BODY_BYTES_MAX, memory_bytes // 28)
        self.values_max = memory_bytes // 4096
        self._free_bytes = memory_bytes // 5
        self._waiting: set[asyncio.Event] = set()

    @asynccontextmanager
    async def admitted(
        self, length: int | None, read: Callable[[], Awaitable[bytes]]
    ) -> AsyncIterator[None]:
        """Read a body of this length, if that is known, and hold its room. Raises `ApiError`."""
        length = self.body_bytes_max if length is None else length
        if length > self.body_bytes_max:
            raise self.too_large()
        held = await self._take(_cost(length, min(length // 2, self.values_max)))
        try:
            async with asyncio.timeout(READ_S):
                body = await read()
            needed = min(held, _cost(len(body), await self._count_values(body)))
        except BaseException as error:
            self._give_back(held)
            if isinstance(error, TimeoutError):
                raise ApiError(408, "request_timeout", "The body did not come in time.") from None
            raise
        self._give_back(held - needed)
        try:
            yield
        finally:
            self._give_back(needed)

    def too_large(self) -> ApiError:
        """The error for a body above either limit."""
        return ApiError(
            413,
            "request_too_large",
            f"A body may have {self.body_bytes_max:,} bytes and {self.values_max:,} JSON values."
            " Send smaller files or begin a new chat, or give the gateway more memory.",
        )

    async def _take(self, size: int) -> int:
        has_room = asyncio.Event()
        self._waiting.add(has_room)
        try:
            async with asyncio.timeout(WAIT_S):
                while size + size // 4 > self._free_bytes:
                    has_room.clear()
                    await has_room.wait()
        except TimeoutError:
            text = "The gateway has too many large requests. Retry, or give it more memory."
            raise ApiError(503, "overloaded", text, None, "5") from None
        finally:
            self._waiting.remove(has_room)
        self._free_bytes -= size
        return size

    def _give_back(self, size: int) -> None:
        self._free_bytes += size
        for has_room in self._waiting:
            has_room.set()

    async def _count_values(self, body: bytes) -> int:
        """An upper bound. Raises `ApiError` above the limit."""
        count = body.count(b",") + body.count(b"{") + body.count(b"[")
        if count > self.values_max:  # Most of them may be in strings.
            count = await asyncio.to_thread(_count_outside_strings, body, self.values_max)
        if count > self.values_max:
            raise self.too_large()
        return count


def _count_outside_strings(body: bytes, count_max: int) -> int:
    # A value has at most two strings: its name and itself.
    tokens = [
        bool(found[1]) for found in islice(_STRING_OR_VALUE.finditer(body), 3 * count_max + 3)
    ]
    return max(sum(tokens), len(tokens) // 3)


def _cost(size_bytes: int, values: int) -> int:
    return REQUEST_BYTES + COPIES * size_bytes + VALUE_BYTES * values
