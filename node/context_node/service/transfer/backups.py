"""Hands out the state of the shards for `contextstore backup create`, and records its result.

Pages are read by the worker that also checkpoints and vacuums, so that neither finds a reader in
its way. The node reads one page at a time and then pauses, however many backups run.
"""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import TypeVar

from context_node.backup import pages
from context_node.backup.destination import Destination
from context_node.backup.errors import BackupRefused
from context_node.backup.pages import Origin
from context_node.contexts.api.errors import Unavailable, Unprocessable, accepted
from context_node.contexts.shard.cluster_state import BackupRecord, NoteBackup
from context_node.replication.replica import Replica
from context_node.replication.shard_directory import ShardDirectory
from context_node.replication.shards import SYSTEM_SHARD
from context_node.service.base.history import ROWS_PER_READ, HistoryReader
from context_node.service.base.routing import On, OperationRouter, read, write
from context_node.service.files.contents import read_content
from context_node.storage.disk import Worker
from context_node.storage.errors import StorageError
from context_node.storage.state.packing import pack

PAUSE_FACTOR = 2.0
"""The pause after a page, as a multiple of the time that the page took."""

PAUSE_S_MAX = 0.25

Result = TypeVar("Result")


@dataclass(kw_only=True, eq=False)
class Backups:
    """The operations of backups."""

    shards: ShardDirectory
    router: OperationRouter | None
    histories: HistoryReader
    bucket: Destination | None
    worker: Worker
    """Checkpoints the state databases, and may read them."""
    cluster_id: Callable[[], str]
    now_ms: Callable[[], int]

    def __post_init__(self) -> None:
        self._page_turn = asyncio.Lock()
        self._next_page_at_s = 0.0

    async def backup_origin(self) -> Origin:
        """What a backup says about this cluster. Raises `Unavailable`."""
        self.shards.replicas()  # A node that does not serve may not know its cluster yet.
        return Origin(self.cluster_id(), self.shards.count, self.now_ms())

    def has_shard(self, shard: int) -> bool:
        return shard < self.shards.count or shard == SYSTEM_SHARD

    @read(On.SHARD_REPLICA)
    async def backup_page(self, shard: int, query: pages.Query, index_min: int | None) -> bytes:
        """`BackupInput.ask`. Raises `Unavailable`, `ArchiveUnavailable`, and `Unprocessable` if the
        query does not fit the data."""
        replica = self.shards.replica(shard)
        if index_min is None or replica.stored_index < index_min:
            await replica.read_barrier()
            await replica.stored()
            if replica.stored_index < (index_min or 0):
                raise Unprocessable("The cluster has lost data since the backup began.")
        if not isinstance(query, pages.ErasuresQuery):  # A restore reads them too.
            replica.machine.check_serves()
        if isinstance(query, pages.ArchivedQuery):
            return await self._archived(replica, query)
        if isinstance(query, pages.FileQuery):
            return await self._file(replica, query)
        try:
            job = partial(pages.read_page, query=query)
            return await self._paced(replica, partial(replica.store.read, job))
        except StorageError as error:
            raise Unavailable(f"Shard {shard} cannot be read here.", retry_after_s=1) from error
        except (BackupRefused, OverflowError) as error:
            raise Unprocessable(str(error)) from error

    @write(On.SYSTEM_LEADER)
    async def note_backup(self, record: BackupRecord) -> None:
        """Record a complete backup, unless one that began later is recorded."""
        system = self.shards.replica(SYSTEM_SHARD)
        accepted(await system.propose(NoteBackup(self.now_ms(), record)))

    async def _archived(self, replica: Replica, query: pages.ArchivedQuery) -> bytes:
        row = replica.store.context_by_ordinal(query.ordinal)
        context = None if row is None else replica.context(row.id)
        found = []
        if context is not None and context.ordinal == query.ordinal:
            last = min(query.last, query.first + ROWS_PER_READ - 1)
            if not 1 <= query.first <= last <= context.meta.archive.trimmed_seq:
                raise Unprocessable("These messages are not trimmed.")
            found = await self.histories.cold_messages(replica, context, query.first, last)
        if not found:
            await replica.stored()  # The next page must know of the purge.
            return pages.encode_response(replica.stored_index, None)
        packed = await self._paced(
            replica, lambda: [(one.seq, pack(one.body, one.info)) for one in found]
        )
        return pages.encode_response(replica.stored_index, packed)

    async def _file(self, replica: Replica, query: pages.FileQuery) -> bytes:
        row = replica.store.context_by_ordinal(query.ordinal)
        context = None if row is None else replica.context(row.id)
        if context is None or context.ordinal != query.ordinal or query.digest not in context.files:
            await replica.stored()  # The next page must know that the file is gone.
            return pages.encode_response(replica.stored_index, None)
        stop = min(query.start + pages.FILE_PAGE_BYTES, context.files[query.digest].size_bytes)
        data = await read_content(replica, self.bucket, query.digest, query.start, stop)
        if data is None:
            text = f"The content of the file {query.digest.hex()} of {context.id} is missing."
            raise Unavailable(text, retry_after_s=1)
        return await self._paced(
            replica, partial(pages.encode_response, replica.stored_index, data)
        )

    async def _paced(self, replica: Replica, job: Callable[[], Result]) -> Result:
        loop = asyncio.get_running_loop()
        async with self._page_turn:
            await asyncio.sleep(max(0.0, self._next_page_at_s - loop.time()))
            if replica.failure is not None:  # Its database is about to be closed.
                raise Unavailable(replica.failure, retry_after_s=1)
            began_s = loop.time()
            result: Result = await self.worker.run(job)
            pause_s = min(PAUSE_FACTOR * (loop.time() - began_s), PAUSE_S_MAX)
            self._next_page_at_s = loop.time() + pause_s
            return result
