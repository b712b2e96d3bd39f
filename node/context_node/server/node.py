"""Starts and stops a node.

After a failure of the log the node discards the engine and its memory, and reads the disk again
(P10).
"""

import asyncio
import zlib
from contextlib import suppress
from functools import partial

from context_node.cluster.membership import StoreRemoved
from context_node.embeddings.store import remove_vectors
from context_node.replication.maintenance.loop import Maintenance
from context_node.replication.maintenance.scrub import Scrub
from context_node.server.parts import NodeParts
from context_node.storage.errors import DiskFull, StorageCorrupt, StorageError

PROBE_BYTES = 8 << 20
"""Minimum free space at which a node recovers from a full disk."""


class Node(NodeParts):
    """The whole service of one process. Call `start`, use `service`, call `stop`."""

    restarts = 0
    """Number of recoveries from a full disk or a corrupt log without a restart of the process."""
    _is_starting_over = False

    async def start(self) -> None:
        """Recover from the disk and serve.

        Raises `StorageError` if the data directory cannot be used or another process uses it,
        `StoreRemoved` if the cluster removed this node, and RuntimeError if the node cannot listen
        for other nodes or join them.
        """
        try:
            await self._open()
        except StoreRemoved:
            if not self.options.cluster.renew_removed:
                raise
            await self._open()
        if self.embeddings is not None:
            self._lasting_tasks.spawn(self.embeddings.indexer.run(), "embeddings")
        else:
            # Erasures would no longer reach the vectors of an earlier run.
            with suppress(OSError):
                remove_vectors(str(self.options.data_dir))

    async def _open(self) -> None:
        try:
            await self._serve()
        except StorageCorrupt as error:
            if not self._recovery.replace_corrupt_log(error):
                raise
            await self._serve()

    async def _serve(self) -> None:
        """Recover the replicas, start the background tasks, and accept requests."""
        engine, notes = await self._recovery.open(
            partial(self._make_engine, on_failure=self._log_failed),
            is_process_start=not self._is_starting_over,
        )
        phase = zlib.crc32(notes.identity.store_uuid.encode()) / (1 << 32)
        self.maintenance = Maintenance(
            engine,
            self.options.maintenance,
            self._maintenance_worker,
            self._loop,
            self.store.fail,
            phase,
        )
        if not notes.was_clean:
            # The last process may have ended between a purge and its vacuum.
            self.maintenance.vacuum.note_purge()
        await self._recovery.catch_up(engine)
        self.shards.open(engine.replicas)
        self.tasks.spawn(self.maintenance.run(), "maintenance")
        self.scrub = Scrub(
            engine,
            self._maintenance_worker,
            self.options.scrub,
            self.maintenance.make_durable,
            self._compare,
        )
        self.tasks.spawn(self.scrub.run(), "scrub")
        self.tasks.spawn(self.runs.due.run(), "due compactions")
        self.tasks.spawn(self.idle_uploads.run(), "idle uploads")
        if self.file_mover is not None:
            self.tasks.spawn(self.file_mover.run(), "file mover")
        self.tasks.spawn(self.expiry.run(), "expiry")
        if self.cluster is None:
            await self.service.policies.reconcile()
        else:
            self.cluster.take_part()
            self.tasks.spawn(self.service.policies.keep_copying(), "policies")
        self.state.open()

    async def stop(self, failure: BaseException | None = None) -> None:
        """Transfer leaderships, store all changes and close. Refuses new requests; the caller waits
        for current ones first. The other nodes learn of a `failure`."""
        self.state.close("The node is stopping.")
        if failure is None:
            self.health.note_stop()
        engine = self.store.engine
        if self.cluster is not None and engine is not None and not engine.is_failed:
            await self.cluster.leader_transfers.hand_over()
        self.shards.close("The node is stopping; try another.")
        await self._lasting_tasks.cancel()
        await self._end_tasks()
        engine = self.store.engine
        if engine is not None and not engine.is_failed:
            await engine.settled()
            # Other nodes may still create or remove replicas here, hence the copy of the list.
            for replica in list(engine.replicas.values()):
                if replica.failure is None and self.maintenance is not None:
                    with suppress(StorageError):
                        await self.maintenance.checkpoint(replica)
            await engine.settled()
        if failure is not None:
            await self._recovery.report_failure(failure)
        await self._leave()
        if self.histories.cold is not None:
            await self.histories.cold.close()
        self.store.close(lambda: self.maintenance is not None and self.maintenance.vacuum.is_clean)
        self._maintenance_worker.close()

    async def _end_tasks(self) -> None:
        await self.tasks.cancel()
        await self._harmless_tasks.cancel()
        # A checkpoint that a cancelled task began still runs in the worker. Wait for it before its
        # database is closed or written.
        await self._maintenance_worker.run(lambda: None)

    async def _leave(self) -> None:
        """Close the connections to other nodes. Call this after pending writes are settled, as they
        may need a majority."""
        if self.cluster is not None:
            await self.cluster.connections.stop()

    def _log_failed(self, error: BaseException) -> None:
        """Handle a failed log: recover if the disk is full or the log is corrupt, and end the
        process after any other error (P10)."""
        is_full = isinstance(error, DiskFull)
        self.state.close(
            "The disk is full; writes are refused until there is space."
            if is_full
            else "The disk failed."
        )
        if not is_full and not isinstance(error, StorageCorrupt):
            self._on_fatal(error)
        elif not self._is_starting_over:
            self._is_starting_over = True
            self.tasks.spawn(self._start_over(), "start over")

    async def _start_over(self) -> None:
        """Wait for free space, then discard the memory and recover from the disk, as a restart
        does."""
        while True:
            await asyncio.sleep(self.options.retry_full_disk_s)
            if not await asyncio.to_thread(
                self.options.disk.has_space, str(self.options.data_dir), PROBE_BYTES
            ):
                continue
            self.shards.close("The node is recovering from a fault of its disk; try again shortly.")
            await self._end_tasks()
            await self._leave()
            self.store.close()
            try:
                await self._open()
            except DiskFull:
                await self._leave()
                self.store.close()
                continue
            self.restarts += 1
            self._is_starting_over = False
            return
