"""Creates and receives Raft snapshots, which are copies of a shard's database file, sent in chunks.

These rules keep a transfer safe:

- The sender reads the log position and group membership from the copy, never from memory.
- The receiver verifies every chunk's checksum before installing the file.
- The receiver syncs the file before recording its name in the Raft log, so that a crash cannot
  leave the log pointing to an incomplete file.
"""

import os
from collections.abc import Sequence
from contextlib import suppress
from hashlib import blake2b

import apsw
import msgspec

from context_node.storage.databases.state_store import StateOptions, StateStore
from context_node.storage.disk import DiskAccess, Worker
from context_node.storage.errors import DiskFull, StorageError, storage_error
from context_node.storage.sqlite import MARK_SUFFIX, abandon, check_pages, connect

CHUNK_BYTES = 1 << 20
CHUNKS_MAX = 1 << 20


class SnapshotRefused(Exception):
    """A Raft snapshot is damaged, incomplete or inconsistent with its description, and was not
    installed."""


class Manifest(msgspec.Struct, frozen=True, array_like=True):
    """Describes a Raft snapshot of a shard, so that the receiver can verify it.

    The snapshot includes all log entries up to `index`. Its file is sent in chunks of
    `chunk_bytes`, of which the last may be shorter. `checksums` has the BLAKE2b hash of each chunk.
    """

    shard: int
    index: int
    term: int
    conf_state: bytes
    size_bytes: int
    chunk_bytes: int
    checksums: tuple[bytes, ...]

    def check(self, number: int, chunk: bytes) -> None:
        """Raise `SnapshotRefused` unless `chunk` matches the checksum of the snapshot's chunk
        `number`."""
        if not 0 <= number < len(self.checksums) or _checksum(chunk) != self.checksums[number]:
            raise SnapshotRefused(
                f"chunk {number} of the snapshot of shard {self.shard} is damaged"
            )

    def encode(self) -> bytes:
        """Encode this description of a snapshot, for the Raft message that offers the snapshot to a
        follower."""
        return msgspec.msgpack.encode(self)

    @staticmethod
    def decode(data: bytes) -> Manifest:
        """Decode and validate the description of a snapshot. Raises `SnapshotRefused` if it is
        invalid."""
        try:
            manifest = _manifests.decode(data)
        except msgspec.MsgspecError as error:
            raise SnapshotRefused(f"not a manifest: {error}") from error
        chunks = -(-manifest.size_bytes // manifest.chunk_bytes) if manifest.chunk_bytes > 0 else -1
        if not 0 < chunks == len(manifest.checksums) <= CHUNKS_MAX or manifest.index < 1:
            raise SnapshotRefused("the manifest has an invalid size, number of chunks or index")
        return manifest


_manifests = msgspec.msgpack.Decoder(Manifest)


class Snapshot:
    """A Raft snapshot that is ready to send: a temporary copy of a shard's database, which is read
    in chunks and then deleted."""

    def __init__(self, manifest: Manifest, path: str, disk: DiskAccess) -> None:
        self.manifest = manifest
        self._path = path
        self._disk = disk

    def chunk(self, number: int) -> bytes:
        """Read the snapshot's chunk `number`, counted from 0. This blocks, so call it in a thread.
        Raises `OSError` if the read fails, and `SnapshotRefused` if the checksum is wrong."""
        size = self.manifest.chunk_bytes
        chunk = self._disk.read_at(self._path, number * size, size)
        self.manifest.check(number, chunk)
        return chunk

    def discard(self) -> None:
        """Delete the snapshot's file. Idempotent."""
        if self._disk.exists(self._path):
            self._disk.remove(self._path)


async def take(
    store: StateStore, path: str, worker: Worker, disk: DiskAccess, chunk_bytes: int = CHUNK_BYTES
) -> Snapshot:
    """Take a Raft snapshot by copying a shard's database to `path`.

    The caller must first write any changes that are only in memory to the database. Writes may
    continue during the copy, but are not included. Raises `StorageError` if the copy cannot be
    written.
    """

    def copy() -> Manifest:
        applied = store.backup(path)
        checksums: list[bytes] = []
        size = 0
        while chunk := disk.read_at(path, size, chunk_bytes):
            checksums.append(_checksum(chunk))
            size += len(chunk)
        # Check the pages after hashing. The hashes would make any earlier damage look valid.
        _check_database(path, disk)
        return Manifest(
            shard=store.shard,
            index=applied.index,
            term=applied.term,
            conf_state=applied.conf_state,
            size_bytes=size,
            chunk_bytes=chunk_bytes,
            checksums=tuple(checksums),
        )

    try:
        manifest: Manifest = await worker.run(copy)
    except (OSError, StorageError) as error:
        with suppress(OSError, apsw.Error):
            for leftover in (path, path + ".partial"):
                remove_database(leftover, disk)
        raise storage_error(path, "snapshot", error) from error
    return Snapshot(manifest, path, disk)


class IncomingSnapshot:
    """A Raft snapshot that is being received, and will become the shard's database at `path`.
    Chunks may arrive in any order and more than once.

    All methods block on the disk, so call them in a thread.
    """

    def __init__(self, manifest: Manifest, path: str, options: StateOptions) -> None:
        self.manifest = manifest
        self.path = path
        self.is_named = False
        """Whether the node has begun to install this snapshot as the shard's database. If so, the
        file must be kept even after an error, because the node may need it to restart."""
        self._options = options
        self._partial = path + ".partial"
        self._missing = set(range(len(manifest.checksums)))

    @property
    def missing(self) -> Sequence[int]:
        """The numbers of the snapshot's chunks that have not arrived yet, in ascending order."""
        return sorted(self._missing)

    def add(self, number: int, chunk: bytes) -> None:
        """Write one received chunk of the snapshot to disk. Raises `SnapshotRefused` if its
        checksum is wrong, and `OSError` if the write fails."""
        manifest = self.manifest
        manifest.check(number, chunk)
        if number in self._missing:
            self._options.disk.write_at(self._partial, number * manifest.chunk_bytes, chunk)
            self._missing.discard(number)

    def finish(self) -> None:
        """Verify the fully received snapshot, fsync it, and move it to its final path.

        Raises `SnapshotRefused` if chunks are missing or the database is not what the sender
        announced, and `OSError` or `StorageError` if the disk fails.
        """
        manifest, disk = self.manifest, self._options.disk
        if self._missing:
            raise SnapshotRefused(
                f"{len(self._missing)} chunks of the snapshot of shard {manifest.shard} are missing"
            )
        try:
            _check_database(self._partial, disk)
            store = StateStore(self._partial, manifest.shard, self._options)
        except StorageError as error:
            # A failure of this node's disk does not mean that the snapshot is invalid.
            if isinstance(error, DiskFull) or isinstance(error.cause, apsw.IOError | OSError):
                raise
            raise SnapshotRefused(
                f"the snapshot of shard {manifest.shard} is not a state of that shard: {error}"
            ) from error
        applied = store.applied()
        store.close()
        if (applied.index, applied.term, applied.conf_state) != (
            manifest.index,
            manifest.term,
            manifest.conf_state,
        ):
            raise SnapshotRefused(
                f"the snapshot of shard {manifest.shard} is at entry {applied.index}, not"
                f" {manifest.index}"
            )
        # The file must be durable before the Raft log refers to it (P6).
        disk.sync_file(self._partial)
        disk.rename(self._partial, self.path)
        remove_database(self._partial, disk)
        disk.sync_directory(os.path.dirname(self.path))

    def discard(self) -> None:
        """Delete the files of an incoming Raft snapshot. Safe to repeat.

        If the node has already begun to install the snapshot, only the temporary file is deleted. A
        restart may need the finished one.
        """
        for path in (self._partial,) if self.is_named else (self._partial, self.path):
            remove_database(path, self._options.disk)


def remove_database(path: str, disk: DiskAccess) -> None:
    """Delete a SQLite database and its companion files, such as the WAL. Missing files are
    ignored."""
    for name in (path + MARK_SUFFIX, path, path + "-wal", path + "-journal"):
        if disk.exists(name):
            disk.remove(name)


def _check_database(path: str, disk: DiskAccess) -> None:
    """Verify the checksum of every page in a SQLite file, and raise `StorageError` if one is wrong.
    The database must not have a WAL."""
    try:
        connection = connect(path, disk)
    except apsw.Error as error:
        raise storage_error(path, "open", error) from error
    try:
        check_pages(connection, path)
    finally:
        abandon(connection)


def _checksum(chunk: bytes) -> bytes:
    return blake2b(chunk, digest_size=16).digest()
