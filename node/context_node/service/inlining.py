"""Puts the contents of files in place of their stubs, while a response is sent.

    async for piece in await service.inline_files([(context_id, json)], keys):
        ...

Only a few files are in memory at a time, and only a slice of their base64. Nothing keeps it.
"""

import asyncio
from collections.abc import AsyncIterator, Container, Iterable, Iterator, Sequence

import msgspec

from context_node.admission.scheduler import in_thread, next_slice
from context_node.file_stubs import (
    Stub,
    file_keys,
    inline_bytes,
    may_have_files,
    split_at_stubs,
    written,
)
from context_node.formats.file_members import for_clients
from context_node.service.files import Files

AHEAD_FILES_MAX = 8
AHEAD_BYTES_MAX = 16 << 20
"""Files are read together up to these limits, because object storage answers slowly."""

RANGE_FILE_BYTES_MAX = 64 << 20
"""Size of the base64 of a range above which a webhook or a plugin gets references."""

_messages = msgspec.json.Decoder(list[msgspec.Raw]).decode

_Piece = bytes | tuple[str, Stub]


class Inlining(Files):
    """The operations that give messages with their files."""

    async def inline_files(
        self, pieces: Iterable[tuple[str, bytes]], keys: Container[str]
    ) -> AsyncIterator[bytes]:
        """JSON with the files of the stubs that have one of the keys. Each piece has the id of its
        context. Raises `FileNotFound` and `Unavailable`: for the first files at once, for later
        ones in the iterator."""
        groups = _groups(
            each if isinstance(each, bytes) else (context_id, each)
            for context_id, piece in pieces
            for each in split_at_stubs(piece, keys)
        )
        first = next(groups)
        return self._written(first, await self._contents(first), groups)

    async def with_files(self, context_id: str, messages: bytes) -> bytes:
        """A JSON array of stored messages as a client gets it. Raises as `inline_files`."""
        if not may_have_files(messages):
            return messages
        keys = file_keys(map(bytes, _messages(messages)))
        if inline_bytes(messages, keys) > RANGE_FILE_BYTES_MAX:
            messages = await in_thread(for_clients, messages, keys, context_id)
        pieces = await self.inline_files([(context_id, for_clients(messages, keys))], keys)
        return await in_thread(b"".join, [piece async for piece in pieces])

    async def _written(
        self, group: list[_Piece], contents: list[list[bytes]], later: Iterator[list[_Piece]]
    ) -> AsyncIterator[bytes]:
        while group:
            for piece in group:
                if isinstance(piece, bytes):
                    yield piece
                    continue
                for text in written(contents.pop(0), piece[1].spelling):
                    yield text
                    await next_slice()
            group = next(later, [])
            contents = await self._contents(group)

    async def _contents(self, group: Sequence[_Piece]) -> list[list[bytes]]:
        reads = [self._content(*piece) for piece in group if not isinstance(piece, bytes)]
        contents = []
        for content in await asyncio.gather(*reads, return_exceptions=True):
            if isinstance(content, BaseException):
                raise content
            contents.append(content)
        return contents

    async def _content(self, context_id: str, stub: Stub) -> list[bytes]:
        pieces = self.file_pieces(context_id, stub.digest, 0, stub.size_bytes)
        return [piece async for piece in pieces]


def _groups(pieces: Iterable[_Piece]) -> Iterator[list[_Piece]]:
    """The pieces in groups whose files are read together. There is at least one."""
    group: list[_Piece] = []
    count = size = 0
    for piece in pieces:
        if not isinstance(piece, bytes):
            count, size = count + 1, size + piece[1].size_bytes
            if count > AHEAD_FILES_MAX or (count > 1 and size > AHEAD_BYTES_MAX):
                yield group
                group, count, size = [], 1, piece[1].size_bytes
        group.append(piece)
    yield group
