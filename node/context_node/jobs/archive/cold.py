"""Reads trimmed messages from Postgres, with a small cache.

A read that cannot be served fails within seconds and delays no other request. A purge or an
erasure removes its context from the cache, and the caller applies erasures that the archive lacks.
A missing message is an error, never a shorter history.
"""

import asyncio
import logging
from collections import OrderedDict
from collections.abc import Callable

from context_node.jobs.archive.errors import ArchiveError
from context_node.jobs.archive.postgres import Postgres
from context_node.jobs.backup.row_checks import MALFORMED, read_message
from context_node.state.api.errors import ArchiveUnavailable
from context_node.state.shard.commands import StoredMessage

logger = logging.getLogger("contextstore.archive")

CACHE_BYTES = 16 << 20
READ_BYTES = 4 << 20
"""Maximum size of one query. A page of large messages is read in several."""

WAITING_MAX = 64
"""Maximum number of reads that wait for Postgres. Without a limit they would fill the node's slots
for requests while Postgres is down, and writes would be refused."""

RETRY_S = 1.0
"""After a failure, reads are refused without another attempt for this long, because each would wait
for a timeout."""


class ColdReads:
    """Implements `service.history.Cold`. `cluster_id` is called at each connection."""

    def __init__(
        self, archive: Postgres, cluster_id: Callable[[], str], *, cache_bytes: int = CACHE_BYTES
    ) -> None:
        self.reads = 0
        self.messages = 0
        self.cached_messages = 0
        self.failures: dict[str, int] = {}
        self._archive, self._cluster_id = archive, cluster_id
        self._cache = Cache(cache_bytes)
        self._loop = asyncio.get_running_loop()
        self._opening = asyncio.Lock()
        self._waiting = 0
        self._is_open = False
        self._error = ""
        self._refused_until = 0.0
        self._purges = 0

    async def read(
        self, context_id: str, incarnation: int, first: int, last: int, *, descending: bool = False
    ) -> list[StoredMessage]:
        """Read messages [first, last] in the given direction; at least one, fewer if they are
        large. Raises `ArchiveUnavailable`."""
        kept = self._cache.get(context_id, incarnation, first, last, descending=descending)
        if kept:
            self.cached_messages += len(kept)
            return kept
        purges = self._purges
        try:
            found = await self._ask(context_id, incarnation, first, last, descending)
        except ArchiveError as error:
            self.failures[error.cause] = self.failures.get(error.cause, 0) + 1
            raise ArchiveUnavailable(
                f"Messages {first} to {last} of this context are in the archive, which cannot be"
                f" read now ({error.cause}). Newer messages, the window and writes still work; try"
                " again later.",
                first_seq=first,
                last_seq=last,
                cause=error.cause,
                retry_after_s=5,
            ) from error
        self.reads += 1
        self.messages += len(found)
        if self._purges == purges:
            self._cache.put(context_id, incarnation, found)
        return found

    async def _ask(
        self, context_id: str, incarnation: int, first: int, last: int, descending: bool
    ) -> list[StoredMessage]:
        self._check_not_refused()
        if self._waiting >= WAITING_MAX:
            raise ArchiveError("busy", "too many reads are waiting for the archive")
        purges = self._purges
        self._waiting += 1
        try:
            await self._opened()
            found = await self._archive.read(
                context_id, incarnation, first, last, bytes_max=READ_BYTES, descending=descending
            )
        except ArchiveError as error:
            # A read that was refused without an attempt neither logs nor delays the next attempt.
            if not isinstance(error, _RecentFailure):
                if self._is_open or self._error != error.cause:
                    logger.warning(
                        "the archive cannot be read: %s", error, extra={"event": "archive_not_read"}
                    )
                self._is_open, self._error, self._refused_until = (
                    False,
                    error.cause,
                    self._loop.time() + RETRY_S,
                )
            raise
        finally:
            self._waiting -= 1
        self._error = ""
        problem = _problem(
            found, range(last, first - 1, -1) if descending else range(first, last + 1)
        )
        if problem:
            if self._purges == purges:
                # After a purge the messages may rightly be gone; the caller checks that.
                logger.error(
                    "messages of %s between %d and %d: %s",
                    context_id,
                    first,
                    last,
                    problem[1],
                    extra={"event": "archive_messages_missing"},
                )
            raise ArchiveError(*problem)
        return found

    def _check_not_refused(self) -> None:
        if self._loop.time() < self._refused_until:
            raise _RecentFailure(self._error, "the last attempt failed a moment ago")

    async def _opened(self) -> None:
        async with self._opening:
            # The attempt that this read waited for may have failed.
            self._check_not_refused()
            if not self._is_open:
                await self._archive.open(self._cluster_id(), only_reads=True)
                self._is_open = True

    def forget(self, context_id: str) -> None:
        """Forget a purged context, also what reads in progress return."""
        self._purges += 1
        self._cache.forget(context_id)

    async def close(self) -> None:
        """Close the connections."""
        await self._archive.close()


class _RecentFailure(ArchiveError):
    """Refused because another read has just failed."""


def _problem(found: list[StoredMessage], wanted: range) -> tuple[str, str] | None:
    """Check messages from the archive. Returns the cause and description of a problem, or None.

    Anyone with access to Postgres can write anything there, and messages from there can get into a
    window and the log.
    """
    if not found or [one.seq for one in found] != list(wanted[: len(found)]):
        return "hole", "the archive lacks confirmed messages"
    for one in found:
        try:
            read_message(one.seq, one.body, one.info)
        except MALFORMED:
            return "damaged", f"message {one.seq} was changed in the archive"
    return None


class Cache:
    """Messages by context, up to `bytes_max` bytes of bodies. The context that was read longest ago
    is dropped first, as a whole."""

    def __init__(self, bytes_max: int) -> None:
        self.bytes = 0
        self._bytes_max = bytes_max
        self._held: OrderedDict[str, tuple[int, dict[int, StoredMessage]]] = OrderedDict()

    def get(
        self, context_id: str, incarnation: int, first: int, last: int, *, descending: bool
    ) -> list[StoredMessage]:
        """The cached messages of [first, last] from the start in the given direction to the first
        gap."""
        held = self._held.get(context_id)
        if held is None or held[0] != incarnation:
            return []
        self._held.move_to_end(context_id)
        found: list[StoredMessage] = []
        for seq in range(last, first - 1, -1) if descending else range(first, last + 1):
            one = held[1].get(seq)
            if one is None:
                break
            found.append(one)
        return found

    def put(self, context_id: str, incarnation: int, messages: list[StoredMessage]) -> None:
        """Keep messages of one context. Another incarnation replaces them."""
        held = self._held.get(context_id)
        if held is None or held[0] != incarnation:
            self.forget(context_id)
            held = self._held[context_id] = (incarnation, {})
        self._held.move_to_end(context_id)
        for one in messages:
            if one.seq not in held[1]:
                held[1][one.seq] = one
                self.bytes += len(one.body)
        while self.bytes > self._bytes_max and self._held:
            self.forget(next(iter(self._held)))

    def forget(self, context_id: str) -> None:
        """Drop the messages of a context."""
        _, gone = self._held.pop(context_id, (0, {}))
        self.bytes -= sum(len(one.body) for one in gone.values())
