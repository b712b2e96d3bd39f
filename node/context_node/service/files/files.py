"""Stores and reads the files attached to messages. A stored message holds only a placeholder (a
*stub*) for each file.

An upload goes through the shard's Raft log in chunks, throttled so that it does not delay other
writes. Downloads are streamed, and never cached.

Reading a corrupt file raises `Unavailable`. Uploading the same content again repairs the file.
"""

import asyncio
import logging
from collections.abc import (
    AsyncIterator,
    Callable,
    Container,
    Iterable,
    Iterator,
    Mapping,
    Sequence,
)
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field

import msgspec

from context_node.admission.scheduler import gather_all, in_thread, next_slice
from context_node.cluster.replication.replica import Replica
from context_node.control.placement.shard_ids import shard_for
from context_node.jobs.backup.destination import Destination
from context_node.jobs.backup.file_contents import (
    PIECE_BYTES,
    Span,
    is_corrupt_file,
    read_content,
)
from context_node.service.lookups import find_context
from context_node.service.routing import On, Operations, read, write
from context_node.state.api.errors import (
    ApiError,
    ContextNotFound,
    FileNotFound,
    OutcomeUnknown,
    Overloaded,
    Unavailable,
    accepted,
)
from context_node.state.apply.files import INTERRUPTED
from context_node.state.messages.file_references import for_clients
from context_node.state.messages.inline_files import Speller, split_at_stubs
from context_node.state.shard.file_state import (
    CHUNK_BYTES,
    EndUpload,
    StoreChunk,
    split_chunks,
)
from context_windows.messages.file_stubs import Stub, file_keys, inline_bytes, may_have_files
from context_windows.window.items import FileRef

logger = logging.getLogger("contextstore.files")

UNSTORED_BYTES_MAX = 4 << 20
"""Limits the memory used by file uploads. If a shard has more than this many bytes waiting to be
written to its database, uploads pause until they are written."""

SENT_BYTES = 4 * CHUNK_BYTES
"""How many bytes of an upload are sent to the leader in one call."""

SEND_TRIES = 4
SEND_RETRY_S = 0.5
"""The delay before resending part of an upload, for example while its shard has no leader."""


AHEAD_FILES_MAX = 4
"""How many attached files are downloaded concurrently from object storage for one response, so that
their delays overlap."""

RANGE_FILE_BYTES_MAX = 64 << 20
"""The most bytes of base64-encoded attachments in one request to a webhook that summarizes
messages. If there are more, the webhook gets references to the files instead."""

CORRUPT_FILES_MAX = 10_000
"""The maximum length of a node's list of corrupt files. When the list is full, its oldest entry is
dropped."""

_messages = msgspec.json.Decoder(list[msgspec.Raw]).decode

_Piece = bytes | tuple[str, Stub]


@dataclass(kw_only=True, eq=False)
class Files(Operations):
    """The operations that upload and read the files attached to messages. A file is identified by
    its digest: the 32-byte SHA-256 of its content."""

    bucket: Destination | None
    upload_bytes_per_second: int
    """The node's rate limit for writing uploaded files to the Raft logs, shared by all uploads and
    shards."""
    random_bytes: Callable[[int], bytes]
    corrupt: dict[tuple[int, bytes], Span] = field(default_factory=dict)
    """The corrupt files that this node has found, as a map from `(shard, SHA-256 digest)` to the
    damaged byte range. Only a shard's leader adds entries, and they are removed once the file is
    repaired."""
    _next_chunk_at_s: float = 0.0

    @asynccontextmanager
    async def upload(
        self,
        context_id: str,
        contents: Mapping[bytes, bytes],
        on_progress: Callable[[], None] = lambda: None,
    ) -> AsyncIterator[None]:
        """A context manager that uploads attachments. Append the messages that use them inside the
        block, because unused files are removed on exit. The context need not exist yet.

        `contents` maps each file's SHA-256 digest to its bytes, which must not be empty.
        `on_progress` is called after each uploaded section.

        May raise `Unavailable`, `Overloaded` or `StorageLimitExceeded`, in which case nothing is
        written to the context.
        """
        new = await self.files_to_send(context_id, sorted(contents)) if contents else []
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

    @read(On.SHARD_LEADER)
    async def files_to_send(self, context_id: str, digests: Sequence[bytes]) -> list[bytes]:
        """Given the SHA-256 digests of some files, return those that must be uploaded because the
        context has no intact copy of the file."""
        held = {file.digest for file in await self.find_files(context_id, digests)}
        shard = shard_for(context_id, self.shards.count)
        return [one for one in digests if one not in held or (shard, one) in self.corrupt]

    @read(On.SHARD_REPLICA)
    async def find_files(self, context_id: str, digests: Sequence[bytes]) -> list[FileRef]:
        """Look up a context's files by digest, skipping unknown ones. A missing context has no
        files."""
        try:
            _, context = await find_context(self.shards, context_id, None)
        except ContextNotFound:
            return []
        return [
            FileRef(digest, held.size_bytes, held.media_type)
            for digest in digests
            if (held := context.files.get(digest)) is not None
        ]

    @read(On.SHARD_REPLICA)
    async def file_seqs(self, context_id: str, digest: bytes) -> list[int]:
        """Return the seqs of the messages to which a file is attached, in order."""
        _, context = await find_context(self.shards, context_id, None)
        return [*held.seqs] if (held := context.files.get(digest)) else []

    async def file_pieces(
        self, context_id: str, digest: bytes, start: int = 0, stop: int | None = None
    ) -> AsyncIterator[bytes]:
        """Yield the bytes [start, stop) of an attached file, in pieces of at most `PIECE_BYTES`.
        `stop` may lie past the end of the file. Raises `FileNotFound` or `Unavailable` if the file
        cannot be read."""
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
        """Read up to `size` bytes of an attached file, beginning at offset `start`."""
        try:
            return await self._piece(context_id, digest, start, size)
        except Unavailable as error:
            if not is_corrupt_file(error) or self.shards.replica_for(context_id).leads:
                raise
        return await self.leader_file_piece(context_id, digest, start, size)

    @read(On.SHARD_LEADER)
    async def leader_file_piece(
        self, context_id: str, digest: bytes, start: int, size: int
    ) -> bytes:
        """Read a byte range of an attached file from the shard's leader.

        A follower falls back on this when its own read finds corrupt data. If the leader finds
        corrupt data too, it lists the file for repair.
        """
        return await self._piece(context_id, digest, start, size)

    async def _piece(self, context_id: str, digest: bytes, start: int, size: int) -> bytes:
        replica = self.shards.replica_for(context_id)
        # A content never changes, so only a miss needs a replica that is up to date.
        for is_current in (False, True):
            if is_current:
                await replica.read_barrier()
            context = replica.context(context_id)
            if context is None or (held := context.files.get(digest)) is None:
                continue
            span = Span(digest, held.size_bytes, start, min(start + size, held.size_bytes))
            if (piece := await self.read_span(replica, span)) is not None:
                return piece
        raise file_not_found(digest)

    async def read_span(self, replica: Replica, span: Span) -> bytes | None:
        """Read a byte range of an attached file, or return None if the file has been deleted.

        Raises `Unavailable` if the bytes are corrupt. On the shard's leader, the file is then also
        logged and listed for repair.
        """
        try:
            return await read_content(replica, self.bucket, span)
        except Unavailable as error:
            key = replica.shard, span.digest
            if is_corrupt_file(error) and replica.leads and key not in self.corrupt:
                if len(self.corrupt) >= CORRUPT_FILES_MAX:
                    del self.corrupt[next(iter(self.corrupt))]
                self.corrupt[key] = span
                fields = {
                    "sha256": span.digest.hex(),
                    "context_id": replica.store.files.holder(span.digest),
                    "object": replica.store.files.object_name(span.digest),
                }
                logger.error("a file is corrupt", extra={"event": "file_corrupt", **fields})
            raise

    async def inline_files(
        self, pieces: Iterable[tuple[str, bytes]], keys: Container[str]
    ) -> AsyncIterator[bytes]:
        """Stream the JSON of stored messages with their attached files filled in. As stored, a
        message has only a placeholder for each file.

        The first few files are read up front, so that a failure (`Unavailable`) can still set the
        HTTP status. Later failures raise an `ApiError` from the iterator.

        Args:
            pieces: The JSON to send, as `(context id, JSON)` pairs.
            keys: The secret strings that genuine placeholders contain, to prevent forgery.
        """
        groups = _groups(
            each if isinstance(each, bytes) else (context_id, each)
            for context_id, piece in pieces
            for each in split_at_stubs(piece, keys)
        )
        # Read the first files now, while the response can still get an error status.
        first = next(groups)
        return self._with_contents(first, await self._beginnings(first), groups)

    async def inline_in_chunks(
        self, context_id: str, json: bytes, keys: Container[str]
    ) -> AsyncIterator[bytes]:
        """Yield the stored messages in `json` in chunks, replacing each file placeholder with the
        file's content.

        Real placeholders contain one of the random strings in `keys`, which tells them apart from
        ordinary text. This is slower than `inline_files`, but uses little memory. Raises
        `FileNotFound` or `Unavailable` if a file cannot be read.
        """
        for piece in split_at_stubs(json, keys):
            if isinstance(piece, bytes):
                yield piece
                continue
            speller = Speller(piece.spelling)
            for start in range(0, piece.size_bytes, CHUNK_BYTES):
                for text in speller.add(
                    await self.file_piece(context_id, piece.digest, start, CHUNK_BYTES)
                ):
                    yield text
                await next_slice()
            yield speller.end()

    async def with_files(self, context_id: str, messages: bytes) -> bytes:
        """Insert the contents of attached files into `messages`, a JSON array of stored messages.
        If the files total more than `RANGE_FILE_BYTES_MAX`, insert references to them instead.
        Raises an `ApiError` if a file cannot be read."""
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
        pieces = self.file_pieces(context_id, stub.digest, len(content), stub.size_bytes)
        while content:
            for text in speller.add(content):
                yield text
                await next_slice()
            content = await anext(pieces, b"")
        yield speller.end()

    async def _beginnings(self, group: Sequence[_Piece]) -> list[bytes]:
        """Fetch the first chunk of each attached file in `group` concurrently, and return the
        chunks in order. `group` is a mix of file references and literal bytes, which are
        skipped."""
        files = [piece for piece in group if not isinstance(piece, bytes)]
        reads = [self.file_piece(name, stub.digest, 0, PIECE_BYTES) for name, stub in files]
        try:
            return await gather_all(reads)
        except FileNotFound:
            raise Unavailable(
                "A message was erased or replaced during the read; retry.", retry_after_s=1
            ) from None

    async def _send_chunks(
        self, context_id: str, upload: bytes, digest: bytes, content: bytes, start: int
    ) -> None:
        """Send one slice of an uploaded file, `content[start : start + SENT_BYTES]`, to the shard's
        leader. Retries after temporary failures."""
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
        """Write one section of an uploaded file to the shard's Raft log. Safe to retry.

        `data` begins at offset `start` of the file. `digest` and `size` describe the whole file,
        and `upload` is the upload's id.
        """
        replica = self.shards.replica_for(context_id)
        replica.machine.check_serves()
        if replica.machine.changes.pending_bytes > UNSTORED_BYTES_MAX:
            await replica.flusher.stored()
        # The chunks are pipelined, because waiting for each commit is slow between zones.
        results = []
        try:
            for _, number, chunk in split_chunks(digest, start, data):
                await self.pace(len(chunk))
                command = StoreChunk(
                    self.now_ms(), upload, context_id, digest, size, number=number, data=chunk
                )
                results.append(self.shards.replica_for(context_id).propose(command))
        finally:
            outcomes = asyncio.gather(*results, return_exceptions=True)
        for outcome in await outcomes:
            if isinstance(outcome, BaseException):
                raise outcome
            accepted(outcome)

    async def pace(self, size_bytes: int) -> None:
        """Wait until the node's upload rate limit allows another `size_bytes`."""
        now_s = asyncio.get_running_loop().time()
        at_s = max(now_s, self._next_chunk_at_s)
        self._next_chunk_at_s = at_s + size_bytes / self.upload_bytes_per_second
        await asyncio.sleep(at_s - now_s)

    @read(On.SHARD_REPLICA)
    async def cancel_forks(self, shard: int, source_ids: list[str]) -> None:
        """Cancel this shard's unfinished copies (forks) of the chats `source_ids`.

        Call this after erasing text from those chats, because a half-made copy may still contain
        it.
        """
        replica = self.shards.replica(shard)
        await replica.read_barrier()
        for name, load in list(replica.machine.uploads.items()):
            if load.source_id in source_ids:
                await self.end_upload(load.context_id, name)

    @write(On.SHARD_LEADER)
    async def end_upload(self, context_id: str, upload: bytes) -> None:
        """Close the upload whose id is `upload`. Any of its files that were not attached to a
        message are discarded. Safe to call twice."""
        replica = self.shards.replica_for(context_id)
        accepted(await replica.propose(EndUpload(self.now_ms(), upload, context_id)))


def file_not_found(digest: bytes) -> FileNotFound:
    """Build the error for a request for a file that none of the context's messages has attached."""
    return FileNotFound(
        "No message of this context has a file with this SHA-256.", sha256=digest.hex()
    )


def _groups(pieces: Iterable[_Piece]) -> Iterator[list[_Piece]]:
    """Group the pieces of a response body, so that its attached files can be prefetched a few at a
    time.

    A piece is either JSON text or a file. Each group has at most `AHEAD_FILES_MAX` files.
    """
    group: list[_Piece] = []
    count = 0
    for piece in pieces:
        count += not isinstance(piece, bytes)
        if count > AHEAD_FILES_MAX:
            yield group
            group, count = [], 1
        group.append(piece)
    yield group
