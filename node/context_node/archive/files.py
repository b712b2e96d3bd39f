"""Copies the files of a batch's contexts to the archive, and erases those that they have lost.

Contents are written before the batch and erased after it, so every archived message has its files.
"""

import logging
from collections.abc import Mapping, Sequence
from typing import NamedTuple, Protocol

from context_node.backup.destination import Destination
from context_node.contexts.shard.context import Context
from context_node.contexts.shard.file_state import split_chunks
from context_node.replication.replica import Replica
from context_node.service.files.contents import read_content
from context_node.service.files.files import PIECE_BYTES

logger = logging.getLogger("contextstore.archive")

TURN_BYTES = 32 << 20
"""Size of contents after which a shard's turn ends, without its batch."""

REMEMBERED_MAX = 10_000
"""Number of contexts of a shard at which it is forgotten that their files are archived."""


class FileWriter(Protocol):
    """See `postgres.Postgres`."""

    async def add_files(
        self, shard: int, term: int, context: tuple[str, int], sizes: Mapping[bytes, int]
    ) -> list[bytes]: ...
    async def put_chunks(
        self, shard: int, term: int, chunks: Sequence[tuple[bytes, int, bytes]]
    ) -> None: ...
    async def keep_files(
        self, shard: int, term: int, context: tuple[str, int], digests: Sequence[bytes]
    ) -> None: ...


class ContextFiles(NamedTuple):
    """The files of a context at the time of a batch."""

    key: tuple[str, int]
    """(id, incarnation)."""
    changes: int
    """`SideRows.file_changes`."""
    sizes: dict[bytes, int]
    """In bytes, by digest."""


def context_files(context: Context) -> ContextFiles:
    sizes = {digest: file.size_bytes for digest, file in context.files.items()}
    return ContextFiles(
        (context.id, context.meta.incarnation), context.meta.rows.file_changes, sizes
    )


class FileCopier:
    """Copies the files of one batch: call `add`, write the batch, call `finish`. Both raise
    `ArchiveError`. `done` has, by context, the `changes` that the archive has in this term."""

    def __init__(
        self,
        archive: FileWriter,
        bucket: Destination | None,
        replica: Replica,
        term: int,
        files: Sequence[ContextFiles],
        done: dict[tuple[str, int], int],
    ) -> None:
        self._archive, self._bucket, self._replica, self._term = archive, bucket, replica, term
        self._changed = [one for one in files if done.get(one.key) != one.changes]
        self._done = done

    async def add(self) -> bool:
        """Returns False if the batch must wait for another turn: more contents are left, or a
        context has just lost a file. Raises `Unavailable` if the object storage is."""
        left = TURN_BYTES
        for key, _, sizes in self._changed:
            for digest in await self._archive.add_files(
                self._replica.shard, self._term, key, sizes
            ):
                if left <= 0:
                    return False
                if await self._copy(digest, sizes[digest]):
                    left -= sizes[digest]
                    continue
                context = self._replica.context(key[0])
                if context is None or digest not in context.files:
                    return False
                logger.error(
                    "the content of the file %s is missing",
                    digest.hex(),
                    extra={"event": "archive_file_missing", "context_id": key[0]},
                )
        return True

    async def finish(self) -> None:
        if len(self._done) >= REMEMBERED_MAX:
            self._done.clear()
        for key, changes, sizes in self._changed:
            await self._archive.keep_files(self._replica.shard, self._term, key, list(sizes))
            self._done[key] = changes

    async def _copy(self, digest: bytes, size: int) -> bool:
        """Returns False if the content is gone."""
        for start in range(0, size, PIECE_BYTES):
            stop = min(size, start + PIECE_BYTES)
            data = await read_content(self._replica, self._bucket, digest, start, stop)
            if data is None:
                return False
            chunks = split_chunks(digest, start, data)
            await self._archive.put_chunks(self._replica.shard, self._term, chunks)
        return True
