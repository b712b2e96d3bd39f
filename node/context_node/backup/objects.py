"""Writes and reads the objects of a backup. Every read checks a hash from the manifest.

An object with rows is two Zstandard frames of MessagePack: the cursors of its contexts, then its
batches. The next backup reads only the first. The object with the policies is one such frame.
"""

import asyncio
import secrets
from collections.abc import Iterator, Sequence
from hashlib import sha256
from typing import Final

import msgspec
import zstandard

from context_node.backup.destination import Destination
from context_node.backup.errors import BackupDamaged
from context_node.backup.manifest import Layer, RowsObject, StoredObject
from context_node.backup.parts import BackupBatch, BackupCursor, Policies

OBJECT_BYTES: Final = 2 << 20
"""An object ends with the context that brings it to this size, before compression. At twice the
size it ends within a context."""

OBJECTS: Final = "objects"
"""The folder that has a folder of objects for each backup that wrote some."""

_encode = msgspec.msgpack.Encoder().encode
_cursors = msgspec.msgpack.Decoder(list[BackupCursor])
_encoded_batches = msgspec.msgpack.Decoder(list[msgspec.Raw])
_batch = msgspec.msgpack.Decoder(BackupBatch)


class Uploads:
    """Writes the objects of one backup, each under a name that was never used."""

    def __init__(
        self, destination: Destination, backup_id: str, object_bytes: int = OBJECT_BYTES
    ) -> None:
        self.destination = destination
        self.object_bytes = object_bytes
        self.sent_bytes = 0
        self._folder = f"{OBJECTS}/{backup_id}"

    async def put(self, data: bytes) -> StoredObject:
        """Write an object."""
        path = f"{self._folder}/{secrets.token_hex(8)}"
        await self.destination.put(path, data)
        self.sent_bytes += len(data)
        return StoredObject(path, len(data), sha256(data).hexdigest())


class LayerWriter:
    """Collects batches, by ascending ordinal, into the objects of a layer."""

    def __init__(self, uploads: Uploads, written: Sequence[RowsObject] = ()) -> None:
        self.layer: Layer = list(written)
        """The objects that are written."""
        self.cut: list[int] = []
        """The ordinal of the context that they may have only partly, if there is one."""
        self._uploads = uploads
        self._cursors: list[BackupCursor] = []
        self._batches: list[msgspec.Raw] = []
        self._bytes = self._first = self._last = 0

    async def add(self, batch: BackupBatch, *, is_last: bool = False) -> None:
        """Add a batch, and take its cursor away. `is_last`: it is known to end its context."""
        size = self._uploads.object_bytes
        if batch.header is not None and self._bytes >= size:
            await self.flush()
        if batch.cursor is not None:
            self._cursors.append(batch.cursor)
            batch.cursor = None
        if not self._batches:
            self._first = batch.ordinal
        self._last = batch.ordinal
        encoded = _encode(batch)
        self._batches.append(msgspec.Raw(encoded))
        self._bytes += len(encoded)
        if self._bytes >= (size if is_last else 2 * size):
            await self.flush(is_whole=is_last)

    async def flush(self, *, is_whole: bool = True) -> None:
        """Write the collected batches. `is_whole`: the last one ends its context."""
        if not self._batches:
            return
        cursors = _compress(_encode(self._cursors))
        batches = await asyncio.to_thread(_compress, _encode(self._batches))
        one = await self._uploads.put(cursors + batches)
        digest = sha256(cursors).hexdigest()
        self.layer.append(
            RowsObject(
                one.path, one.bytes, one.sha256, len(cursors), digest, self._first, self._last
            )
        )
        self._cursors, self._batches, self._bytes = [], [], 0
        self.cut = [] if is_whole else [self._last]


async def read_object(destination: Destination, one: StoredObject) -> bytes:
    """The content of an object. Raises `BackupDamaged`."""
    return await _checked(destination, one.path, None, one.sha256)


async def read_cursors(destination: Destination, one: RowsObject) -> list[BackupCursor]:
    """The cursors of the contexts whose header is in an object. Raises `BackupDamaged`."""
    data = await _checked(destination, one.path, one.cursors_bytes, one.cursors_sha256)
    return _cursors.decode(zstandard.decompress(data))


async def read_rows(destination: Destination, one: RowsObject) -> Iterator[BackupBatch]:
    """The batches in an object, decoded one by one. Raises `BackupDamaged`."""
    data = memoryview(await read_object(destination, one))
    cursors = _cursors.decode(zstandard.decompress(data[: one.cursors_bytes]))
    batches = _encoded_batches.decode(zstandard.decompress(data[one.cursors_bytes :]))
    return _with_cursors(batches, iter(cursors))


def encode_policies(policies: Policies) -> bytes:
    """The content of the object with the policies."""
    return _compress(_encode(policies))


def decode_policies(data: bytes) -> Policies:
    """The inverse of `encode_policies`."""
    return msgspec.msgpack.decode(zstandard.decompress(data), type=Policies)


def _compress(data: bytes) -> bytes:
    return zstandard.compress(data, 3)


async def _checked(destination: Destination, path: str, size: int | None, digest: str) -> bytes:
    for _ in range(2):  # The damage may have happened on the way.
        data = await destination.get(path, size)
        if data is None:
            raise BackupDamaged(f"{path} is missing.")
        if sha256(data).hexdigest() == digest:
            return data
    raise BackupDamaged(f"{path} does not match its hash.")


def _with_cursors(
    batches: list[msgspec.Raw], cursors: Iterator[BackupCursor]
) -> Iterator[BackupBatch]:
    for encoded in batches:
        batch = _batch.decode(encoded)
        if batch.header is not None:
            batch.cursor = next(cursors)
        yield batch
