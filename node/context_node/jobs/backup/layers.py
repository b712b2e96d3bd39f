"""Writes, reads and merges the data files of incremental backups.

Each backup saves a shard's changes since the previous backup in a set of files, called a *layer*. A
restore merges the layers.

A file holds an index of contexts and then their database rows, as Zstandard-compressed MessagePack.
Files are never modified, because several backups may share them.

A finished backup must contain no invalid rows, and no rows of a permanently deleted context. To
remove such rows, it writes new files in place of those that it would have reused.
"""

import asyncio
import secrets
from bisect import bisect_left
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Sequence
from functools import partial
from hashlib import sha256
from typing import Final

import msgspec
import zstandard

from context_node.jobs.backup.destination import Destination
from context_node.jobs.backup.errors import BackupDamaged
from context_node.jobs.backup.format import (
    BackupBatch,
    BackupCursor,
    Header,
    Layer,
    Manifest,
    Policies,
    RowsObject,
    ShardBackup,
    StoredObject,
)
from context_node.state.shard.context import read_meta

OBJECT_BYTES: Final = 2 << 20
"""Target size of a backup's data file before compression. A file may grow to twice this size to
avoid splitting a context."""

OBJECTS: Final = "objects"
"""The name of the folder that holds the backed-up data. Each backup writes to its own subfolder,
`objects/BACKUP_ID`."""

_encode = msgspec.msgpack.Encoder().encode
_cursors = msgspec.msgpack.Decoder(list[BackupCursor])
_encoded_batches = msgspec.msgpack.Decoder(list[msgspec.Raw])
_batch = msgspec.msgpack.Decoder(BackupBatch)


LAYERS_MAX: Final = 12
"""How many incremental backups of a shard may build on each other before some are merged. A restore
holds one file from each in memory, so this limits its memory use."""


class Uploads:
    """Uploads the data files of one backup, each under a new random name."""

    def __init__(
        self, destination: Destination, backup_id: str, object_bytes: int = OBJECT_BYTES
    ) -> None:
        self.destination = destination
        self.object_bytes = object_bytes
        self.sent_bytes = 0
        self._folder = f"{OBJECTS}/{backup_id}"

    async def put(self, data: bytes) -> StoredObject:
        """Upload a data file, and return its path, size and hash."""
        path = f"{self._folder}/{secrets.token_hex(8)}"
        await self.destination.put(path, data)
        self.sent_bytes += len(data)
        return StoredObject(path, len(data), sha256(data).hexdigest())


class LayerWriter:
    """Packs a shard's database rows into compressed backup files, and uploads them. Contexts must
    be added in ascending order of their database key (`ordinal`)."""

    def __init__(self, uploads: Uploads, written: Sequence[RowsObject] = ()) -> None:
        self.layer: Layer = list(written)
        """The files that this backup has uploaded for the shard so far."""
        self.cut: list[int] = []
        """`[primary key of the context]` if the last uploaded file ends in the middle of a context,
        otherwise `[]`. An interrupted backup must copy that context again."""
        self._uploads = uploads
        self._cursors: list[BackupCursor] = []
        self._batches: list[msgspec.Raw] = []
        self._bytes = self._first = self._last = 0

    async def add(self, batch: BackupBatch, *, is_last: bool = False) -> None:
        """Add a batch of a context's rows to the current backup file, and upload the file when it
        is full.

        Pass `is_last=True` for a context's last batch, which is the preferred place to end a file.
        As a side effect, `batch.cursor` is set to None.
        """
        size = self._uploads.object_bytes
        if batch.header is not None and self._bytes >= size:
            await self.flush()
        # Cursors go into the file's index, which the next backup reads without the rows.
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
        """Upload the buffered rows as one backup file. Pass `is_whole=False` if the buffer ends in
        the middle of a context."""
        if not self._batches:
            return
        cursors = zstandard.compress(_encode(self._cursors))
        batches = await asyncio.to_thread(zstandard.compress, _encode(self._batches))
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
    """Download a data file and verify its hash. Raises `BackupDamaged`."""
    return await _checked(destination, one.path, None, one.sha256)


async def read_cursors(destination: Destination, one: RowsObject) -> list[BackupCursor]:
    """Return a cursor for each context in the backup file `one`, which marks how far that context
    has been backed up. The rest of the file is not downloaded. Raises `BackupDamaged`."""
    data = await _checked(destination, one.path, one.cursors_bytes, one.cursors_sha256)
    return _cursors.decode(zstandard.decompress(data))


async def read_rows(destination: Destination, one: RowsObject) -> Iterator[BackupBatch]:
    """Download a backup's data file, and return an iterator over its batches of rows. Raises
    `BackupDamaged`."""
    data = memoryview(await read_object(destination, one))
    cursors = _cursors.decode(zstandard.decompress(data[: one.cursors_bytes]))
    batches = _encoded_batches.decode(zstandard.decompress(data[one.cursors_bytes :]))
    return _with_cursors(batches, iter(cursors))


def encode_policies(policies: Policies) -> bytes:
    """Serialize and compress the cluster's named policies for a backup."""
    return zstandard.compress(_encode(policies))


async def read_policies(destination: Destination, manifest: Manifest) -> Policies:
    """Download and decode the policies saved in a finished backup. Raises `BackupError`."""
    assert manifest.policies is not None
    data = await read_object(destination, manifest.policies)
    return msgspec.msgpack.decode(zstandard.decompress(data), type=Policies)


async def read_batches(destination: Destination, shard: ShardBackup) -> AsyncIterator[BackupBatch]:
    """Yield a shard's backed-up data in batches, one context after another. Raises `BackupError`.

    For each context, the settings come first, and any messages that were still streaming come last.
    Expired idempotency keys are skipped.
    """
    opened: BackupBatch | None = None
    keys_from = keys_since_ms = 0
    async for batch in merged_batches(destination, shard.layers):
        if (header := batch.header) is not None:
            if opened is not None:
                yield opened
            opened = _take_unsealed(batch.ordinal, header)
            if batch.cursor is not None and batch.cursor.key_number:
                meta = read_meta(header.context.record)
                keys_from, keys_since_ms = meta.keys.first, meta.keys.since_ms
        batch.keys = [key for key in batch.keys if key[1] >= keys_from and key[2] >= keys_since_ms]
        yield batch
    if opened is not None:
        yield opened


async def merged_batches(
    destination: Destination, layers: Sequence[Layer]
) -> AsyncIterator[BackupBatch]:
    """Read a chain of incremental backups of a shard (`layers`) as one full backup. Each context
    gets its messages from all of them, and its settings and window from the newest."""
    readers = [await _LayerReader.open(one, partial(read_rows, destination)) for one in layers]
    while leading := _leading(readers):
        firsts = [first for _, first in leading]
        header, cursor = firsts[-1].header, firsts[-1].cursor
        for older in reversed(firsts):
            if header is not None and header.preamble is None and older.header is not None:
                header.preamble = older.header.preamble
        # An older layer may have a duplicate of a streaming message's file, or a file that was
        # removed since. So only the next expected chunk of each current file passes.
        due = dict.fromkeys((digest for digest, _ in header.files), 0) if header else {}
        for reader, first in leading:
            while (batch := reader.item) is not None and batch.ordinal == first.ordinal:
                batch.header, batch.cursor, header, cursor = header, cursor, None, None
                batch.chunks = [chunk for chunk in batch.chunks if _accept_next_chunk(chunk, due)]
                yield batch
                await reader.advance()


async def merged_cursors(
    destination: Destination, layers: Sequence[Layer]
) -> AsyncIterator[BackupCursor]:
    """Yield how far each of a shard's contexts has been backed up, oldest context first.

    `layers` is the shard's chain of incremental backups. Each context's position comes from the
    newest backup that has one.
    """
    readers = [await _LayerReader.open(one, partial(read_cursors, destination)) for one in layers]
    while leading := _leading(readers):
        yield leading[-1][1]
        for reader, _ in leading:
            await reader.advance()


class _LayerReader[Item: (BackupCursor, BackupBatch)]:
    """A cursor over the data that one incremental backup saved for a shard. It downloads one file
    at a time. `item` is the current record, or None at the end."""

    def __init__(
        self, layer: Layer, read: Callable[[RowsObject], Awaitable[Iterable[Item]]]
    ) -> None:
        self.item: Item | None = None
        self._objects = iter(layer)
        self._read: Callable[[RowsObject], Awaitable[Iterable[Item]]] = read
        self._items: Iterator[Item] = iter(())

    @classmethod
    async def open(
        cls, layer: Layer, read: Callable[[RowsObject], Awaitable[Iterable[Item]]]
    ) -> _LayerReader[Item]:
        reader = cls(layer, read)
        await reader.advance()
        return reader

    async def advance(self) -> None:
        self.item = next(self._items, None)
        while self.item is None and (one := next(self._objects, None)) is not None:
            self._items = iter(await self._read(one))
            self.item = next(self._items, None)


async def without_contexts(
    uploads: Uploads, layers: Sequence[Layer], ordinals: Sequence[int]
) -> list[Layer]:
    """Remove the contexts whose primary keys are in `ordinals` from a shard's backup.

    `layers` lists the backup's data files, and the result is the updated list. Affected files are
    rewritten under new names, so the originals stay unchanged. Raises `BackupError`.
    """
    ascending, gone = sorted(ordinals), set(ordinals)

    async def has_any(one: RowsObject) -> bool:
        position = bisect_left(ascending, one.first)
        if position == len(ascending) or ascending[position] > one.last:
            return False
        # Only the first context of an object can have its cursor in an earlier one.
        return one.first in gone or any(
            cursor.ordinal in gone for cursor in await read_cursors(uploads.destination, one)
        )

    kept = []
    for layer in layers:
        writer = LayerWriter(uploads)
        for one in layer:
            if not await has_any(one):
                await writer.flush()
                writer.layer.append(one)
            # An object with only the removed context is dropped without being read.
            elif one.first < one.last:
                for batch in await read_rows(uploads.destination, one):
                    if batch.ordinal not in gone:
                        await writer.add(batch)
        await writer.flush()
        if writer.layer:
            kept.append(writer.layer)
    return kept


async def with_few_layers(uploads: Uploads, layers: Sequence[Layer]) -> list[Layer]:
    """Merge the newest increments (`layers`) of a shard's backup, so that at most `LAYERS_MAX`
    remain. Returns the new list, or raises `BackupError`."""
    kept = [layer for layer in layers if layer]
    if len(kept) <= LAYERS_MAX:
        return kept
    sizes = [sum(one.bytes for one in layer) for layer in kept]
    # Start at the oldest layer that is no larger than all later layers together. A row is then
    # uploaded again only a few times, as in a size-tiered log-structured merge tree.
    start = next(
        (at for at in range(LAYERS_MAX) if sizes[at] <= sum(sizes[at + 1 :])), LAYERS_MAX - 1
    )
    writer = LayerWriter(uploads)
    async for batch in merged_batches(uploads.destination, kept[start:]):
        await writer.add(batch)
    await writer.flush()
    return [*kept[:start], writer.layer]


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


def _accept_next_chunk(chunk: tuple[bytes, int, bytes], due: dict[bytes, int]) -> bool:
    """Accept a chunk of an attached file only if it is next in order, and return whether it was
    accepted.

    `chunk` is (file hash, chunk number, data). `due` maps each file's hash to the number expected
    next, and is updated in place.
    """
    digest, number, _ = chunk
    if due.get(digest) != number:
        return False
    due[digest] += 1
    return True


def _take_unsealed(ordinal: int, header: Header) -> BackupBatch | None:
    batch = BackupBatch(ordinal, messages=header.unsealed, message_ids=header.unsealed_ids)
    header.unsealed, header.unsealed_ids = [], []
    return batch if batch.messages else None


def _leading[Item: (BackupCursor, BackupBatch)](
    readers: list[_LayerReader[Item]],
) -> list[tuple[_LayerReader[Item], Item]]:
    """Pick the items that come next when merging several incremental backups.

    Each reader goes through one backup, sorted by the contexts' primary key. Returns `(reader,
    current item)` for all readers at the lowest key, in their given order.
    """
    present = [(reader, reader.item) for reader in readers if reader.item is not None]
    if len(present) < 2:
        return present
    lowest = min(item.ordinal for _, item in present)
    return [(reader, item) for reader, item in present if item.ordinal == lowest]
