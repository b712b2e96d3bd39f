"""Writes and reads the objects of a backup. Every read checks a hash from the manifest.

An object with rows is two Zstandard frames of MessagePack: the marks of its contexts, then its
parts. The next backup reads only the first. The object with the policies is one such frame.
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
from context_node.backup.parts import Mark, Part, Policies

OBJECT_BYTES: Final = 2 << 20
"""An object ends with the context that brings it to this size, before compression. At twice the
size it ends within a context."""

OBJECTS: Final = "objects"
"""The folder that has a folder of objects for each backup that wrote some."""

_encode = msgspec.msgpack.Encoder().encode
_marks = msgspec.msgpack.Decoder(list[Mark])
_encoded_parts = msgspec.msgpack.Decoder(list[msgspec.Raw])
_part = msgspec.msgpack.Decoder(Part)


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
    """Collects parts, by ascending ordinal, into the objects of a layer."""

    def __init__(self, uploads: Uploads, written: Sequence[RowsObject] = ()) -> None:
        self.layer: Layer = list(written)
        """The objects that are written."""
        self.cut: list[int] = []
        """The ordinal of the context that they may have only in part, if there is one."""
        self._uploads = uploads
        self._marks: list[Mark] = []
        self._parts: list[msgspec.Raw] = []
        self._bytes = self._first = self._last = 0

    async def add(self, part: Part, *, is_last: bool = False) -> None:
        """Add a part, and take its mark away. `is_last`: it is known to end its context."""
        size = self._uploads.object_bytes
        if part.header is not None and self._bytes >= size:
            await self.flush()
        if part.mark is not None:
            self._marks.append(part.mark)
            part.mark = None
        if not self._parts:
            self._first = part.ordinal
        self._last = part.ordinal
        encoded = _encode(part)
        self._parts.append(msgspec.Raw(encoded))
        self._bytes += len(encoded)
        if self._bytes >= (size if is_last else 2 * size):
            await self.flush(is_whole=is_last)

    async def flush(self, *, is_whole: bool = True) -> None:
        """Write the collected parts. `is_whole`: the last one ends its context."""
        if not self._parts:
            return
        marks = _compress(_encode(self._marks))
        parts = await asyncio.to_thread(_compress, _encode(self._parts))
        one = await self._uploads.put(marks + parts)
        digest = sha256(marks).hexdigest()
        self.layer.append(
            RowsObject(one.path, one.bytes, one.sha256, len(marks), digest, self._first, self._last)
        )
        self._marks, self._parts, self._bytes = [], [], 0
        self.cut = [] if is_whole else [self._last]


async def read_object(destination: Destination, one: StoredObject) -> bytes:
    """The content of an object. Raises `BackupDamaged`."""
    return await _checked(destination, one.path, None, one.sha256)


async def read_marks(destination: Destination, one: RowsObject) -> list[Mark]:
    """The marks of the contexts whose header is in an object. Raises `BackupDamaged`."""
    data = await _checked(destination, one.path, one.marks_bytes, one.marks_sha256)
    return _marks.decode(zstandard.decompress(data))


async def read_rows(destination: Destination, one: RowsObject) -> Iterator[Part]:
    """The parts in an object, decoded one by one. Raises `BackupDamaged`."""
    data = memoryview(await read_object(destination, one))
    marks = _marks.decode(zstandard.decompress(data[: one.marks_bytes]))
    parts = _encoded_parts.decode(zstandard.decompress(data[one.marks_bytes :]))
    return _with_marks(parts, iter(marks))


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


def _with_marks(parts: list[msgspec.Raw], marks: Iterator[Mark]) -> Iterator[Part]:
    for encoded in parts:
        part = _part.decode(encoded)
        if part.header is not None:
            part.mark = next(marks)
        yield part
