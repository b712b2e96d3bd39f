"""Puts the contents of files in place of their stubs, while a response is sent.

    async for piece in await service.inlining.inline_files([(context_id, json)], keys):
        ...

Only a few pieces of files are in memory at a time, and one slice of base64. Nothing keeps it.
"""

import asyncio
from collections.abc import AsyncIterator, Container, Iterable, Iterator, Sequence
from dataclasses import dataclass

import msgspec

from context_node.admission.scheduler import in_thread, next_slice
from context_node.contexts.api.errors import FileNotFound, Unavailable
from context_node.messages.file_members import for_clients
from context_node.messages.file_stubs import (
    Speller,
    Stub,
    file_keys,
    inline_bytes,
    may_have_files,
    split_at_stubs,
)
from context_node.service.files.files import PIECE_BYTES, Files

AHEAD_FILES_MAX = 4
"""The beginnings of so many files are read together, because object storage responds slowly."""

RANGE_FILE_BYTES_MAX = 64 << 20
"""Size of the base64 of a range above which a webhook or a plugin gets references."""

_messages = msgspec.json.Decoder(list[msgspec.Raw]).decode

_Piece = bytes | tuple[str, Stub]


@dataclass(kw_only=True, eq=False)
class Inlining:
    """The operations that give messages with their files."""

    files: Files

    async def inline_files(
        self, pieces: Iterable[tuple[str, bytes]], keys: Container[str]
    ) -> AsyncIterator[bytes]:
        """JSON with the files of the stubs that have one of the keys. Each piece has the id of its
        context. Raises `Unavailable` if the first files cannot be read. For later ones the iterator
        raises an `ApiError`."""
        groups = _groups(
            each if isinstance(each, bytes) else (context_id, each)
            for context_id, piece in pieces
            for each in split_at_stubs(piece, keys)
        )
        first = next(groups)
        return self._with_contents(first, await self._beginnings(first), groups)

    async def with_files(self, context_id: str, messages: bytes) -> bytes:
        """A JSON array of stored messages as a client gets it. Raises as `inline_files`."""
        if not may_have_files(messages):
            return messages
        keys = file_keys(map(bytes, _messages(messages)))
        if inline_bytes(messages, keys) > RANGE_FILE_BYTES_MAX:
            messages = await in_thread(for_clients, messages, keys, context_id)
        pieces = await self.inline_files([(context_id, for_clients(messages, keys))], keys)
        return await in_thread(b"".join, [piece async for piece in pieces])

    async def _with_contents(
        self, group: list[_Piece], beginnings: list[bytes], later: Iterator[list[_Piece]]
    ) -> AsyncIterator[bytes]:
        while group:
            for piece in group:
                if isinstance(piece, bytes):
                    yield piece
                else:
                    async for text in self._spelled_file(*piece, beginnings.pop(0)):
                        yield text
            group = next(later, [])
            beginnings = await self._beginnings(group)

    async def _spelled_file(
        self, context_id: str, stub: Stub, content: bytes
    ) -> AsyncIterator[bytes]:
        speller = Speller(stub.spelling)
        pieces = self.files.file_pieces(context_id, stub.digest, len(content), stub.size_bytes)
        while content:
            for text in speller.add(content):
                yield text
                await next_slice()
            content = await anext(pieces, b"")
        yield speller.end()

    async def _beginnings(self, group: Sequence[_Piece]) -> list[bytes]:
        """The first piece of each file."""
        files = [piece for piece in group if not isinstance(piece, bytes)]
        reads = [self.files.file_piece(name, stub.digest, 0, PIECE_BYTES) for name, stub in files]
        beginnings = []
        for result in await asyncio.gather(*reads, return_exceptions=True):
            if isinstance(result, FileNotFound):
                raise Unavailable(
                    "A message was erased or replaced during the read; retry.", retry_after_s=1
                )
            if isinstance(result, BaseException):
                raise result
            beginnings.append(result)
        return beginnings


def _groups(pieces: Iterable[_Piece]) -> Iterator[list[_Piece]]:
    """The pieces in groups of at most `AHEAD_FILES_MAX` files. There is at least one."""
    group: list[_Piece] = []
    count = 0
    for piece in pieces:
        count += not isinstance(piece, bytes)
        if count > AHEAD_FILES_MAX:
            yield group
            group, count = [], 1
        group.append(piece)
    yield group
