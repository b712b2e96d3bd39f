"""Reads old messages from the Postgres archive after they were deleted from the nodes' disks.

Results are cached. If Postgres is down, a read fails within seconds and delays no other request. If
a message is missing, the read fails instead of returning an incomplete history.

When a user erases a message, Postgres keeps its text for a moment longer. Callers must therefore
redact erased messages themselves.
"""

import asyncio
import logging
from collections.abc import Callable
from itertools import takewhile
from operator import attrgetter
from typing import NamedTuple

from cachetools import LRUCache

from context_node.jobs.archive.errors import ArchiveError
from context_node.jobs.archive.postgres import Postgres
from context_node.jobs.backup.row_checks import MALFORMED, read_message
from context_node.state.api.errors import ArchiveUnavailable
from context_node.state.shard.commands import StoredMessage

logger = logging.getLogger("contextstore.archive")

CACHE_BYTES = 16 << 20
READ_BYTES = 4 << 20
"""Maximum bytes of messages to fetch from the archive in one query. Larger reads take several
queries."""

WAITING_MAX = 64
"""Maximum number of reads that may wait for Postgres at once. Without this limit, an outage would
use up the node's allowance of concurrent requests, and writes would be refused too."""

RETRY_S = 1.0
"""For this many seconds after a failed read from Postgres, further reads fail immediately instead
of each waiting for a timeout."""


class ColdReads:
    """Reads and caches old messages that are now stored only in the Postgres archive.

    `cluster_id` returns this cluster's id, which is used to reject another cluster's archive.
    """

    def __init__(
        self, archive: Postgres, cluster_id: Callable[[], str], *, cache_bytes: int = CACHE_BYTES
    ) -> None:
        self.reads = 0
        self.messages = 0
        self.cached_messages = 0
        self.failures: dict[str, int] = {}
        self._archive, self._cluster_id = archive, cluster_id
        self._cache = LRUCache[str, _Cached](cache_bytes, getsizeof=attrgetter("size_bytes"))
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
        """Read messages `first` through `last` from the Postgres archive, or raise
        `ArchiveUnavailable`. A large range may be cut short, but at least one message is returned.

        `incarnation` tells the context apart from deleted ones that had the same id.
        """
        wanted = range(last, first - 1, -1) if descending else range(first, last + 1)
        by_seq = self._cached(context_id, incarnation).by_seq
        if kept := [by_seq[seq] for seq in takewhile(by_seq.__contains__, wanted)]:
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
        if self._purges == purges:  # Otherwise these messages may just have been erased.
            self._remember(context_id, incarnation, found)
        return found

    def _cached(self, context_id: str, incarnation: int) -> _Cached:
        held = self._cache.get(context_id)
        return held if held and held.incarnation == incarnation else _Cached(incarnation, {}, 0)

    def _remember(self, context_id: str, incarnation: int, messages: list[StoredMessage]) -> None:
        _, by_seq, size_bytes = self._cached(context_id, incarnation)
        size_bytes += sum(len(one.body) for one in messages if one.seq not in by_seq)
        by_seq.update((one.seq, one) for one in messages)
        self._cache.pop(context_id, None)
        if size_bytes <= self._cache.maxsize:
            self._cache[context_id] = _Cached(incarnation, by_seq, size_bytes)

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
        """Drop a context's cached messages, so that text that a user has erased does not linger in
        memory. Reads that are in progress will not cache their results."""
        self._purges += 1
        self._cache.pop(context_id, None)

    async def close(self) -> None:
        """Close the connections."""
        await self._archive.close()


class _RecentFailure(ArchiveError):
    """A read from the archive was not attempted, because another read failed a moment ago."""


def _problem(found: list[StoredMessage], wanted: range) -> tuple[str, str] | None:
    """Check that the messages read from Postgres are well-formed and that none was skipped. Returns
    None if so, and otherwise an (error code, description) pair."""
    if not found or [one.seq for one in found] != list(wanted[: len(found)]):
        return "hole", "the archive lacks confirmed messages"
    # Anyone with access to Postgres can edit its rows, and these messages can get into a window and
    # the Raft log.
    for one in found:
        try:
            read_message(one.seq, one.body, one.info)
        except MALFORMED:
            return "damaged", f"message {one.seq} was changed in the archive"
    return None


class _Cached(NamedTuple):
    """One context's old messages, read from the Postgres archive and cached in memory.

    `incarnation` is a number that tells the context apart from deleted ones with the same id.
    """

    incarnation: int
    by_seq: dict[int, StoredMessage]
    size_bytes: int
