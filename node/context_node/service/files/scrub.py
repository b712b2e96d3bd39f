"""Checks the attached files in object storage for corruption, in the background. The aim is to find
damage while the file can still be restored from a backup or uploaded again.

A shard's replicas share one copy of each file, so only the leader checks it. Each pass starts at a
random file, so that a node that often restarts does not always miss the same ones.
"""

import asyncio
import logging
from collections.abc import Callable
from dataclasses import dataclass, field

from context_node.base.config.settings import ScrubOptions
from context_node.cluster.replication.maintenance.scrub import FIRST_AFTER_S
from context_node.cluster.replication.replica import Replica
from context_node.cluster.replication.shard_directory import ShardDirectory
from context_node.jobs.backup.file_contents import PIECE_BYTES, Span, is_corrupt_file
from context_node.service.files.files import Files
from context_node.service.files.upkeep import FAILURE_PAUSE_S
from context_node.state.api.errors import ApiError
from context_node.state.shard.file_state import CHUNK_BYTES
from context_node.storage.errors import StorageError

logger = logging.getLogger("contextstore.files")

RECHECK_S = 30.0
"""How often files known to be corrupt are read again, to see whether they have been repaired or
deleted."""


@dataclass(eq=False)
class FileScrub:
    """Checks the attached files in object storage for corruption. It needs two background tasks:
    `run` finds corrupt files, and `run_rechecks` notices when they are repaired."""

    shards: ShardDirectory
    files: Files
    options: ScrubOptions
    random_bytes: Callable[[int], bytes]
    _due_s: dict[int, float] = field(default_factory=dict)
    """For each shard, when this node will next check its files for corruption."""
    _turn: asyncio.Lock = field(default_factory=asyncio.Lock)

    async def run(self) -> None:
        """Check the files of each shard that this node leads for corruption, once every
        `options.interval_s`, until cancelled."""
        loop, interval_s = asyncio.get_running_loop(), self.options.interval_s
        while interval_s and self.files.bucket is not None:
            await asyncio.sleep(min(FIRST_AFTER_S, interval_s))
            for replica in sorted(self.shards.all(), key=lambda _: self.random_bytes(2)):
                is_due = loop.time() >= self._due_s.get(replica.shard, 0)
                if is_due and await self.check_shard(replica):
                    self._due_s[replica.shard] = loop.time() + interval_s

    async def check_shard(self, replica: Replica) -> bool:
        """Check a shard's attached files in object storage for corruption. Returns whether the scan
        ran to its end, regardless of what it found. A change of leader, for example, interrupts
        it."""
        start = self.random_bytes(32)
        for after, last in ((start, b"\xff" * 32), (b"", start)):
            while replica.leads:
                try:
                    found = replica.store.files.next_object(after, last)
                except ApiError, StorageError:
                    return False
                if found is None:
                    break
                after, size = found
                for at in range(0, size, PIECE_BYTES):
                    span = Span(after, size, at, min(size, at + PIECE_BYTES))
                    if not await self._passes(replica, span):
                        break
        return replica.leads

    async def run_rechecks(self) -> None:
        while True:
            await asyncio.sleep(RECHECK_S)
            await self.recheck()

    async def recheck(self) -> None:
        """Read the files listed as corrupt again. Drop from the list those that were repaired or
        deleted, or whose shard is no longer on this node."""
        for (shard, digest), span in list(self.files.corrupt.items()):
            replica = self.shards.held(shard)
            if replica is None or await self._passes(replica, span):
                self.files.corrupt.pop((shard, digest), None)

    async def _passes(self, replica: Replica, span: Span) -> bool:
        """Check a byte range of a stored file. Returns True if it is intact or the file was
        deleted, and False if it is corrupt or cannot be read now."""
        async with self._turn:
            # A small file counts as a chunk, which also limits the rate of requests.
            await asyncio.sleep(max(span.stop - span.start, CHUNK_BYTES) / self.options.rate_bytes)
            try:
                await self.files.read_span(replica, span)
            except (ApiError, StorageError) as error:
                if not is_corrupt_file(error):
                    logger.warning(
                        "a scrub could not read a file",
                        extra={"event": "file_storage_failed", "reason": str(error)},
                    )
                    await asyncio.sleep(FAILURE_PAUSE_S)
                return False
            return True
