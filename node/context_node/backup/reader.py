"""Reads the contexts and policies of a backup.

The layers of a shard are merged by ordinal, with one object of each in memory. Invariant of a
manifest: all parts in its objects are valid. None belongs to a context that is gone.
"""

from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import Generic, TypeVar

from context_node.backup.destination import Destination
from context_node.backup.manifest import Layer, Manifest, RowsObject, ShardBackup
from context_node.backup.objects import decode_policies, read_marks, read_object, read_rows
from context_node.backup.parts import Header, Mark, Part, Policies
from context_node.contexts.shard.context import read_meta

Item = TypeVar("Item", Mark, Part)


async def read_policies(destination: Destination, manifest: Manifest) -> Policies:
    """The named policies of a complete backup. Raises `BackupError`."""
    assert manifest.policies is not None
    return decode_policies(await read_object(destination, manifest.policies))


async def read_parts(destination: Destination, shard: ShardBackup) -> AsyncIterator[Part]:
    """All rows of a shard's contexts, by ascending ordinal. Raises `BackupError`.

    Only the first part of a context has a header, with its preamble if it has one. The open message
    and its id are among the rows, not in the header. Forgotten keys are left out.
    """
    opened: Part | None = None
    keys_from = keys_since_ms = 0
    async for part in merged_parts(destination, shard.layers):
        if (header := part.header) is not None:
            if opened is not None:
                yield opened
            opened = _take_open_message(part.ordinal, header)
            if part.mark is not None and part.mark.key_number:
                meta = read_meta(header.context.record)
                keys_from, keys_since_ms = meta.keys.first, meta.keys.since_ms
        part.keys = [key for key in part.keys if key[1] >= keys_from and key[2] >= keys_since_ms]
        yield part
    if opened is not None:
        yield opened


async def merged_parts(destination: Destination, layers: Sequence[Layer]) -> AsyncIterator[Part]:
    """The parts of these layers as one layer: of each context the newest header, then all rows."""
    cursors = [await _Cursor.open(one, partial(read_rows, destination)) for one in layers]
    while leading := _leading(cursors):
        firsts = [first for _, first in leading]
        header, mark = firsts[-1].header, firsts[-1].mark
        for older in reversed(firsts):
            if header is not None and header.preamble is None and older.header is not None:
                header.preamble = older.header.preamble
        # An older layer may have the file of an open message too, or one that it has lost since.
        due = dict.fromkeys((digest for digest, _ in header.files), 0) if header else {}
        for cursor, first in leading:
            while (part := cursor.item) is not None and part.ordinal == first.ordinal:
                part.header, part.mark, header, mark = header, mark, None, None
                part.chunks = [chunk for chunk in part.chunks if _is_due(chunk, due)]
                yield part
                await cursor.advance()


async def merged_marks(destination: Destination, layers: Sequence[Layer]) -> AsyncIterator[Mark]:
    """The newest mark of each context in these layers, by ascending ordinal."""
    cursors = [await _Cursor.open(one, partial(read_marks, destination)) for one in layers]
    while leading := _leading(cursors):
        yield leading[-1][1]
        for cursor, _ in leading:
            await cursor.advance()


def _is_due(chunk: tuple[bytes, int, bytes], due: dict[bytes, int]) -> bool:
    """Whether it is the next chunk of a file. If so, `due` gets the number after it."""
    digest, number, _ = chunk
    if due.get(digest) != number:
        return False
    due[digest] += 1
    return True


def _take_open_message(ordinal: int, header: Header) -> Part | None:
    message, row = header.open_message, header.open_id
    header.open_message = header.open_id = None
    if message is None:
        return None
    return Part(ordinal, messages=[message], message_ids=[] if row is None else [row])


class _Cursor(Generic[Item]):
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
    ) -> "_Cursor[Item]":
        cursor = cls(layer, read)
        await cursor.advance()
        return cursor

    async def advance(self) -> None:
        self.item = next(self._items, None)
        while self.item is None and (one := next(self._objects, None)) is not None:
            self._items = iter(await self._read(one))
            self.item = next(self._items, None)


def _leading(cursors: list[_Cursor[Item]]) -> list[tuple[_Cursor[Item], Item]]:
    """The cursors at the lowest ordinal with their items, the oldest layer first."""
    present = [(cursor, cursor.item) for cursor in cursors if cursor.item is not None]
    if len(present) < 2:
        return present
    lowest = min(item.ordinal for _, item in present)
    return [(cursor, item) for cursor, item in present if item.ordinal == lowest]
