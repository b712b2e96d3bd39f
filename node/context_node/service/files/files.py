"""Stores and reads the contents of files.

    async with service.files.upload(context_id, {digest: content}):
        await service.appends.append(context_id, request)  # its messages name the files
    content = await service.files.read_file(context_id, digest)

A content goes through the shard's log in chunks, slowly enough that other writes do not notice.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass

from context_node.admission.scheduler import next_slice
from context_node.backup.destination import Destination
from context_node.contexts.api.errors import (
    ApiError,
    ContextNotFound,
    FileNotFound,
    OutcomeUnknown,
    Overloaded,
    Unavailable,
    accepted,
)
from context_node.contexts.apply.files import INTERRUPTED
from context_node.contexts.shard.branches import Lineage
from context_node.contexts.shard.file_state import (
    CHUNK_BYTES,
    EndUpload,
    StoreChunk,
    Upload,
    split_chunks,
)
from context_node.contexts.window.items import FileRef
from context_node.replication.replica import Replica
from context_node.replication.shard_directory import ShardDirectory
from context_node.service.base.lookups import find_context
from context_node.service.base.routing import On, OperationRouter, read, write
from context_node.service.files.contents import read_content

UNSTORED_BYTES_MAX = 4 << 20
"""Size of a shard's changes in memory at which a chunk waits for their flush."""

SENT_BYTES = 4 * CHUNK_BYTES
"""How much of an upload is on its way at a time."""

SEND_TRIES = 4
SEND_RETRY_S = 0.5
"""How often, and after how long, that is sent while its shard has no leader."""

PIECE_BYTES = 8 * CHUNK_BYTES
"""Maximum size of one read of a content."""


@dataclass(kw_only=True, eq=False)
class Files:
    """The operations on files. A digest is a SHA-256 of 32 bytes."""

    shards: ShardDirectory
    router: OperationRouter | None
    bucket: Destination | None
    upload_bytes_per_second: int
    """Rate at which the node proposes chunks of files, for all uploads and shards together."""
    now_ms: Callable[[], int]
    random_bytes: Callable[[int], bytes]

    def __post_init__(self) -> None:
        self._next_chunk_at_s = 0.0

    @asynccontextmanager
    async def upload(
        self,
        context_id: str,
        contents: Mapping[bytes, bytes],
        on_progress: Callable[[], None] = lambda: None,
    ) -> AsyncIterator[None]:
        """Store contents, by their digest, for the messages that the block adds to a context. The
        context need not exist yet. Contents that no message has taken by the end of the block are
        removed. The caller has computed the digests, and no content is empty. `on_progress` is
        called whenever more of them is stored.

        Raises `Unavailable`, `Overloaded` and `StorageLimitExceeded`; nothing is written then.
        """
        held = await self.find_files(context_id, list(contents)) if contents else []
        new = sorted(contents.keys() - {file.digest for file in held})
        if not new:
            yield
            return
        name = self.random_bytes(12)
        try:
            for digest in new:
                for start in range(0, len(contents[digest]), SENT_BYTES):
                    await self._send_chunks(context_id, name, digest, contents[digest], start)
                    on_progress()
            yield
        except asyncio.CancelledError:
            name = b""  # There is no time for more. The leader ends an idle upload by itself.
            raise
        finally:
            if name:
                with suppress(ApiError):
                    await self.end_upload(context_id, name)

    @read(On.SHARD_REPLICA)
    async def find_files(self, context_id: str, digests: Sequence[bytes]) -> list[FileRef]:
        """Those of the files that a message of the context has; none without such a context."""
        try:
            _, context = await find_context(self.shards, context_id, None)
        except ContextNotFound:
            return []
        return [
            FileRef(digest, held.size_bytes, held.media_type)
            for digest in digests
            if (held := context.files.get(digest)) is not None
        ]

    async def read_file(
        self, context_id: str, digest: bytes, start: int = 0, stop: int | None = None
    ) -> bytes:
        """The bytes [start, stop) of a file of a context; `stop` may be beyond its end. Raises
        `FileNotFound` and `Unavailable`."""
        return b"".join([one async for one in self.file_pieces(context_id, digest, start, stop)])

    async def file_pieces(
        self, context_id: str, digest: bytes, start: int = 0, stop: int | None = None
    ) -> AsyncIterator[bytes]:
        """`read_file` in pieces of at most `PIECE_BYTES`."""
        while stop is None or start < stop:
            size = PIECE_BYTES if stop is None else min(PIECE_BYTES, stop - start)
            piece = await self.file_piece(context_id, digest, start, size)
            yield piece
            if len(piece) < size:
                return
            start += size
            await next_slice()

    @read(On.SHARD_REPLICA)
    async def file_piece(self, context_id: str, digest: bytes, start: int, size: int) -> bytes:
        """At most `size` bytes of a file from `start` on."""
        replica = self.shards.replica_for(context_id)
        # A content never changes, so only a miss needs a replica that is up to date.
        for is_current in (False, True):
            if is_current:
                await replica.read_barrier()
            context = replica.context(context_id)
            if context is None or (held := context.files.get(digest)) is None:
                continue
            stop = min(start + size, held.size_bytes)
            piece = await read_content(replica, self.bucket, digest, start, stop)
            if piece is not None:
                return piece
            if is_current:
                raise Unavailable("The content of the file is missing; retry.", retry_after_s=1)
        raise file_not_found(digest)

    async def _send_chunks(
        self, context_id: str, upload: bytes, digest: bytes, content: bytes, start: int
    ) -> None:
        """Add the bytes [start, start + `SENT_BYTES`) of a content to an upload."""
        data = content[start : start + SENT_BYTES]
        for tries_left in reversed(range(SEND_TRIES)):
            try:
                return await self.store_chunks(
                    context_id, upload, digest, len(content), start, data
                )
            except OutcomeUnknown:
                if not tries_left:
                    raise Unavailable(INTERRUPTED, retry_after_s=1) from None
            except (Unavailable, Overloaded) as error:
                if not tries_left or not start or "why" in error.details:
                    raise
            await asyncio.sleep(SEND_RETRY_S)

    @write(On.SHARD_LEADER)
    async def store_chunks(
        self, context_id: str, upload: bytes, digest: bytes, size: int, start: int, data: bytes
    ) -> None:
        """Add bytes of a content of `size` bytes to an upload; see `StoreChunk`. May be
        repeated. No chunk waits for the commit of the one before, which is slow between zones."""
        replica = self.shards.replica_for(context_id)
        replica.machine.check_serves()
        if replica.machine.changes.pending_bytes > UNSTORED_BYTES_MAX:
            await replica.stored()
        results = []
        try:
            for _, number, chunk in split_chunks(digest, start, data):
                await self.pace(len(chunk))
                command = StoreChunk(self.now_ms(), upload, context_id, digest, size, number, chunk)
                results.append(self.shards.replica_for(context_id).propose(command))
        finally:
            outcomes = asyncio.gather(*results, return_exceptions=True)
        for outcome in await outcomes:
            if isinstance(outcome, BaseException):
                raise outcome
            accepted(outcome)

    async def pace(self, size_bytes: int) -> None:
        """Wait until this node may send so many more bytes of files through a log."""
        now_s = asyncio.get_running_loop().time()
        at_s = max(now_s, self._next_chunk_at_s)
        self._next_chunk_at_s = at_s + size_bytes / self.upload_bytes_per_second
        await asyncio.sleep(at_s - now_s)

    async def cancel_forks(
        self, replica: Replica, is_affected: Callable[[Lineage, Upload], bool]
    ) -> None:
        """End the uploads of those forks in a shard that are being copied from erased data. They
        begin again. Afterwards the replica has each fork that was complete before."""
        await replica.read_barrier()
        for name, load in list(replica.machine.uploads.items()):
            if load.lineage is not None and is_affected(load.lineage, load):
                await self.end_upload(load.context_id, name)
                await replica.read_barrier()

    @write(On.SHARD_LEADER)
    async def end_upload(self, context_id: str, upload: bytes) -> None:
        """See `EndUpload`. May be repeated."""
        replica = self.shards.replica_for(context_id)
        accepted(await replica.propose(EndUpload(self.now_ms(), upload, context_id)))


def file_not_found(digest: bytes) -> FileNotFound:
    """The error for a file that a context does not have."""
    return FileNotFound(
        "No message of this context has a file with this SHA-256.", sha256=digest.hex()
    )
