"""Reads all of a node's data in the background, so that corruption is found while the other
replicas are still healthy.

Old messages are rarely read. Without this check, damage to them might go unnoticed until no good
copy is left (Schwarz et al., "Disk Scrubbing in Large Archival Storage Systems", 2004).
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial

from context_node.base.config.settings import ScrubOptions
from context_node.cluster.replication.engine import Engine
from context_node.cluster.replication.replica import Replica
from context_node.storage.disk import Worker
from context_node.storage.errors import StorageCorrupt, StorageError
from context_node.storage.sqlite import PAGE_BYTES

FIRST_AFTER_S = 30.0
"""Delay between the node's start and its first check for corruption."""

RETRY_S, RETRIES_MAX = 60.0, 10
"""If a replica's background check for corruption cannot be completed, it is retried every `RETRY_S`
seconds, at most `RETRIES_MAX` times."""

STEP_PAGES = 256
"""The number of database pages that the background check for corruption reads at a time. It is
small because SQLite checkpoints have to wait meanwhile."""


class Scrub:
    """Periodically checks all of a node's data for corruption.

    It takes two callbacks, each of which returns whether it could complete its work:

    - `checkpoint` moves a replica's recent writes into its main database file.
    - `compare` checks that a replica has the same data as the shard's other replicas.
    """

    def __init__(
        self,
        engine: Engine,
        worker: Worker,
        options: ScrubOptions,
        checkpoint: Callable[[Replica], Awaitable[bool]],
        compare: Callable[[Replica], Awaitable[bool]],
    ) -> None:
        self.count = 0
        """Number of times that all of the node's data has been checked for corruption since the
        start."""
        self._engine = engine
        self._worker = worker
        self._options = options
        self._checkpoint = checkpoint
        self._compare = compare

    async def run(self) -> None:
        """Check all of the node's data for corruption at regular intervals, until cancelled."""
        interval_s = self._options.interval_s
        await asyncio.sleep(min(FIRST_AFTER_S, interval_s))
        while interval_s:
            # The result is not needed, because a database that finds damage reports it itself.
            await self.check_all(retries=min(RETRIES_MAX, int(interval_s / RETRY_S)))
            await asyncio.sleep(interval_s)

    async def check_all(self, retries: int = 0) -> bool:
        """Check the Raft log and every replica for corruption. A replica whose check cannot be
        completed is tried up to `retries` more times.

        Returns True if all checks were completed, whether or not they found damage.
        """
        with suppress(StorageError):  # it fails the engine
            await self._engine.log_job(lambda log: log.scrub())
        pending = list(self._engine.replicas.values())
        for attempt in range(1 + retries):
            await asyncio.sleep(RETRY_S if attempt else 0)
            if self._engine.is_failed:
                break
            pending = [one for one in pending if not await self._scrub(one)]
            if not pending:
                self.count += 1
                return True
        return False

    async def _scrub(self, replica: Replica) -> bool:
        """Check one replica for corruption: verify every page of its database, then compare its
        data with the shard's other replicas. Returns False if the check could not be completed and
        should be retried."""
        try:
            if replica.is_healthy and not await self._checkpoint(replica):
                return False
        except StorageError as error:
            self._engine.fail(error)
            return True
        page, pages = 0, 1
        while page < pages and replica.is_healthy:
            try:
                pages = await self._worker.run(partial(replica.store.scrub, page, STEP_PAGES))
            except StorageError as error:
                return isinstance(error, StorageCorrupt)
            if pages is None:
                return False
            page += STEP_PAGES
            await asyncio.sleep(STEP_PAGES * PAGE_BYTES / self._options.rate_bytes)
        return not (replica.is_healthy and replica.has_peers) or await self._compare(replica)
