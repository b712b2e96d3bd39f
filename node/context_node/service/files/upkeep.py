"""Background work for attached files: ends abandoned uploads, and moves files to object storage.

A new file is first stored on the replicas, so an append never waits for object storage. Later, the
shard's leader uploads the complete file and records its object name in the Raft log. Only then do
the replicas delete their copies.

Two rules make it safe to delete objects:

- An object is deleted only when no log entry can need it again.
- Every upload gets a new name (`CLUSTER/SHARD/SHA256-TERM-RANDOM`). A former leader's delayed
  delete therefore cannot hit a newer upload.
"""

import asyncio
import logging
import re
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from hashlib import sha256
from typing import Final

from context_node.cluster.replication.replica import Replica
from context_node.cluster.replication.shard_directory import ShardDirectory
from context_node.cluster.replication.shards import SYSTEM_SHARD
from context_node.jobs.backup.destination import Destination
from context_node.jobs.backup.errors import BackupDamaged, BackupError
from context_node.jobs.backup.file_contents import PIECE_BYTES, Span, is_corrupt_file, read_content
from context_node.jobs.backup.file_objects import encode_object
from context_node.state.api.errors import ApiError, Unavailable, accepted
from context_node.state.shard.file_state import EndUpload, MoveFile, split_chunks
from context_node.storage.errors import StorageError

logger = logging.getLogger("contextstore.files")

UPLOAD_IDLE_S = 30.0
"""Seconds between checks for stalled file uploads. An upload is cancelled if it has made no
progress since the previous check."""

MOVE_INTERVAL_S = 1.0
FAILURE_PAUSE_S = 10.0
MOVES_PER_TURN = 16
SHARDS_AT_ONCE = 3
"""How many shards copy files to the object storage at the same time. Each holds one whole file in
memory."""

SECOND_SEARCH_S = 120.0
SEARCH_INTERVAL_S = 3_600.0
"""How often a shard's leader looks for unused files in object storage, to delete them."""


_NAME: Final = re.compile(r".*/(?P<digest>[0-9a-f]{64})-(?P<term>[0-9]+)-[0-9a-f]+\Z")
"""Matches the path of an attachment in object storage. It captures the file's SHA-256 digest, and
the Raft term of the leader that uploaded it."""


class IdleUploads:
    """Cleans up unfinished uploads whose sender is gone, for example because its node crashed."""

    def __init__(self, shards: ShardDirectory, now_ms: Callable[[], int]) -> None:
        self._shards = shards
        self._now_ms = now_ms
        self._seen: dict[bytes, int] = {}
        """How many pieces each upload had received at the last check, to detect stalled uploads."""

    async def run(self) -> None:
        while True:
            await asyncio.sleep(UPLOAD_IDLE_S)
            await self.check()

    async def check(self) -> None:
        """End the uploads that made no progress since the last check, in the shards that this node
        leads."""
        before, self._seen = self._seen, {}
        for replica in [one for one in self._shards.all() if one.machine.uploads and one.leads]:
            for name, upload in list(replica.machine.uploads.items()):
                self._seen[name] = sum(upload.chunks.values()) + upload.parts
                # The restore of a backup may continue at any later time.
                if before.get(name) == self._seen[name] and upload.context_id:
                    with suppress(ApiError):
                        await replica.propose(EndUpload(self._now_ms(), name, upload.context_id))


@dataclass(slots=True)
class _Led:
    """A shard leader's progress in moving attachments to object storage and deleting unused ones.
    It is reset after each election."""

    term: int
    search_at_s: float = 0.0
    searches: int = 0
    moved_index: int = 0
    """The Raft log index at which the shard last had no files waiting to be moved to object
    storage. Until the log advances, there is no need to look for more."""


@dataclass(eq=False)
class FileMover:
    """Moves attached files from the shards' SQLite databases to object storage. Also deletes stored
    objects that no message refers to any more."""

    shards: ShardDirectory
    bucket: Destination
    cluster_id: Callable[[], str]
    now_ms: Callable[[], int]
    random_bytes: Callable[[int], bytes]
    error: BackupError | None = None
    """The error that the object storage returned during the latest attempt to move or delete files,
    or None if there was none."""
    _led: dict[int, _Led] = field(default_factory=dict)
    _round: asyncio.Lock = field(default_factory=asyncio.Lock)

    async def run(self) -> None:
        while True:
            has_worked = await self.round()
            await asyncio.sleep(MOVE_INTERVAL_S if has_worked else FAILURE_PAUSE_S)

    async def round(self) -> bool:
        """Move a batch of each shard's attached files to object storage, and delete the objects
        that are no longer needed. Returns False if the object storage failed."""
        replicas = iter([one for one in self.shards.all() if one.shard != SYSTEM_SHARD])
        errors: list[BackupError] = []

        async def take_turns() -> None:
            for replica in replicas:
                try:
                    await self._turn(replica)
                except ApiError, StorageError:
                    self._led.pop(replica.shard, None)  # It may have left an orphan.
                except BackupError as error:
                    self._led.pop(replica.shard, None)
                    errors.append(error)

        async with self._round, asyncio.TaskGroup() as group:
            for _ in range(SHARDS_AT_ONCE):
                group.create_task(take_turns())
        self.error = next((one for one in errors if not isinstance(one, BackupDamaged)), None)
        if errors:
            logger.warning(
                "the object storage of files failed",
                extra={"event": "file_storage_failed", "reason": str(errors[0])},
            )
        return not errors

    async def _turn(self, replica: Replica) -> None:
        # Every replica deletes what it has dropped, in case the leader fails first.
        dropped = replica.store.dropped_objects
        for name in list(dropped):
            await self.bucket.delete(name)
            with suppress(ValueError):
                dropped.remove(name)
        if not replica.leads or replica.machine.restore.is_running:
            return
        term = replica.group.status().term
        led = self._led.get(replica.shard)
        if led is None or led.term != term:
            led = self._led[replica.shard] = _Led(term)
        if (now_s := asyncio.get_running_loop().time()) >= led.search_at_s:
            await self._delete_orphans(replica, term)
            # A new leader searches again soon, in case the previous leader was still uploading.
            led.search_at_s = now_s + (SEARCH_INTERVAL_S if led.searches else SECOND_SEARCH_S)
            led.searches += 1
        if led.moved_index != replica.flusher.stored_index:
            found = replica.store.files.to_move(MOVES_PER_TURN)
            if not found:
                led.moved_index = replica.flusher.stored_index
                return
            damaged = [
                digest
                for digest, size in found
                if not await self._move(replica, term, digest, size)
            ]
            await replica.flusher.stored()
            if damaged:
                raise BackupDamaged(f"The file {damaged[0].hex()} does not match its hash here.")

    async def _move(self, replica: Replica, term: int, digest: bytes, size: int) -> bool:
        """Upload an attached file to object storage, and record its new location in the Raft log.
        Returns False only if the file is corrupt, meaning that its SHA-256 is not `digest`."""
        chunks: list[bytes] = []
        hashed = sha256()
        for start in range(0, size, PIECE_BYTES):
            span = Span(digest, size, start, min(size, start + PIECE_BYTES))
            try:
                piece = await read_content(replica, self.bucket, span)
            except Unavailable as error:
                if not is_corrupt_file(error):
                    raise
                return True  # A backup lacked it, and the upload that repairs it is not complete.
            if piece is None:
                return True  # It has lost its last holder.
            chunks += [chunk for _, _, chunk in split_chunks(digest, start, piece)]
            await asyncio.to_thread(hashed.update, piece)
        if hashed.digest() != digest:
            return False
        name = object_name(self._folder(replica), digest, term, self.random_bytes(6))
        await self.bucket.put(name, await asyncio.to_thread(encode_object, digest, chunks))
        # In a later term, another leader may already have deleted the object as an orphan.
        if replica.leads and replica.group.status().term == term:
            accepted(await replica.propose(MoveFile(self.now_ms(), digest, name)))
        else:
            replica.store.dropped_objects.append(name)
        return True

    async def _delete_orphans(self, replica: Replica, term: int) -> None:
        """Delete the shard's unused files from object storage.

        `term` is the Raft term in which this node is the leader. Files from later terms are kept,
        because a newer leader may be about to use them.
        """
        # This no-op is a barrier. An object's name is proposed only in its own term, so none of
        # these names can be committed after it.
        accepted(await replica.propose(EndUpload(self.now_ms(), b"", "")))
        await replica.flusher.stored()
        async for file in self.bucket.files(self._folder(replica)):
            name = _NAME.match(file.path)
            if not replica.is_healthy:
                return
            if name is None or int(name["term"]) > term:
                continue
            if replica.store.files.object_name(bytes.fromhex(name["digest"])) != file.path:
                await self.bucket.delete(file.path)

    def _folder(self, replica: Replica) -> str:
        return f"{self.cluster_id()}/{replica.shard}"


def object_name(folder: str, digest: bytes, term: int, unique: bytes) -> str:
    return f"{folder}/{digest.hex()}-{term}-{unique.hex()}"
