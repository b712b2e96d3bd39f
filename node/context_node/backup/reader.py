"""Reads the contexts and policies of a backup.

The layers of a shard are merged by ordinal, with one object of each in memory. Invariant of a
manifest: all batches in its objects are valid. None belongs to a context that is gone.
"""

from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import Generic, TypeVar

from context_node.backup.destination import Destination
from context_node.backup.manifest import Layer, Manifest, RowsObject, ShardBackup
from context_node.backup.objects import decode_policies, read_cursors, read_object, read_rows
from context_node.backup.parts import BackupBatch, BackupCursor, Header, Policies
from context_node.contexts.shard.context import read_meta

Item = TypeVar("Item", BackupCursor, BackupBatch)


async def read_policies(destination: Destination, manifest: Manifest) -> Policies:
    """The named policies of a complete backup. Raises `BackupError`."""
    assert manifest.policies is not None
    return decode_policies(await read_object(destination, manifest.policies))


async def read_batches(destination: Destination, shard: ShardBackup) -> AsyncIterator[BackupBatch]:
    """All rows of a shard's contexts, by ascending ordinal. Raises `BackupError`.

    Only the first batch of a context has a header, with its preamble if it has one. The open
    message and its id are among the rows, not in the header. Forgotten keys are left out.
    """
    opened: BackupBatch | None = None
    keys_from = keys_since_ms = 0
    async for batch in merged_batches(destination, shard.layers):
        if (header := batch.header) is not None:
            if opened is not None:
                yield opened
            opened = _take_open_message(batch.ordinal, header)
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
    """The batches of these layers as one layer: of each context the newest header, then all
    rows."""
    readers = [await _LayerReader.open(one, partial(read_rows, destination)) for one in layers]
    while leading := _leading(readers):
        firsts = [first for _, first in leading]
        header, cursor = firsts[-1].header, firsts[-1].cursor
        for older in reversed(firsts):
            if header is not None and header.preamble is None and older.header is not None:
                header.preamble = older.header.preamble
        # An older layer may have the file of an open message too, or one that it has lost since.
        due = dict.fromkeys((digest for digest, _ in header.files), 0) if header else {}
        for reader, first in leading:
            while (batch := reader.item) is not None and batch.ordinal == first.ordinal:
                batch.header, batch.cursor, header, cursor = header, cursor, None, None
                batch.chunks = [chunk for chunk in batch.chunks if _is_due(chunk, due)]
                yield batch
                await reader.advance()


async def merged_cursors(
    destination: Destination, layers: Sequence[Layer]
) -> AsyncIterator[BackupCursor]:
    """The newest cursor of each context in these layers, by ascending ordinal."""
    readers = [await _LayerReader.open(one, partial(read_cursors, destination)) for one in layers]
    while leading := _leading(readers):
        yield leading[-1][1]
        for reader, _ in leading:
            await reader.advance()


def _is_due(chunk: tuple[bytes, int, bytes], due: dict[bytes, int]) -> bool:
    """Whether it is the next chunk of a file. If so, `due` gets the number after it."""
    digest, number, _ = chunk
    if due.get(digest) != number:
        return False
    due[digest] += 1
    return True


def _take_open_message(ordinal: int, header: Header) -> BackupBatch | None:
    message, row = header.open_message, header.open_id
    header.open_message = header.open_id = None
    if message is None:
        return None
    return BackupBatch(ordinal, messages=[message], message_ids=[] if row is None else [row])


class _LayerReader(Generic[Item]):
    """A position in a layer. `item` is None at its end."""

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
    ) -> "_LayerReader[Item]":
        reader = cls(layer, read)
        await reader.advance()
        return reader

    async def advance(self) -> None:
        self.item = next(self._items, None)
        while self.item is None and (one := next(self._objects, None)) is not None:
            self._items = iter(await self._read(one))
            self.item = next(self._items, None)


def _leading(readers: list[_LayerReader[Item]]) -> list[tuple[_LayerReader[Item], Item]]:
    """The readers at the lowest ordinal with their items, the oldest layer first."""
    present = [(reader, reader.item) for reader in readers if reader.item is not None]
    if len(present) < 2:
        return present
    lowest = min(item.ordinal for _, item in present)
    return [(reader, item) for reader, item in present if item.ordinal == lowest]
