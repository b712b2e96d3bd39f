"""Compares histories of a cluster with those of an archive, by digest or message by message.

Memory use is limited to a page of the archive and a chunk of the export.
"""

from collections.abc import AsyncIterator, Mapping
from dataclasses import dataclass, field
from hashlib import blake2b

import msgspec

from context_node.archive.reader import ArchiveReader, MessageRow
from context_node.cli.remote.client import HISTORY_RETRY_S, context_path, lines
from context_node.messages.file_members import for_clients
from context_node.messages.file_stubs import file_keys, split_at_stubs, written
from context_node.service.history import patched_body
from contextstore import AsyncStore, Unavailable

EXPORT = "/export?media=reference"
"""A reference has the hash of its file, so contents need not be downloaded."""

PAGE_BYTES = 1 << 20
RANGES_MAX = 20


@dataclass(frozen=True, slots=True)
class HistoryDigest:
    """The number, total size and digest of all messages of a history. For the digest, each message
    is followed by a newline."""

    messages: int
    size_bytes: int
    digest: bytes


async def digest_of_export(client: AsyncStore, context_id: str) -> HistoryDigest:
    """The digest of a history in the cluster. Raises `ContextStoreError`."""

    async def read(chunks: AsyncIterator[bytes]) -> HistoryDigest:
        digest, count, size = blake2b(digest_size=32), 0, 0
        async for line in lines(chunks):
            digest.update(line + b"\n")
            count += 1
            size += len(line)
        return HistoryDigest(count, size, digest.digest())

    return await client.download(context_path(context_id) + EXPORT, read, retry_s=HISTORY_RETRY_S)


async def digest_of_rows(
    archive: ArchiveReader,
    context_id: str,
    incarnation: int,
    last_seq: int,
    opened: MessageRow | None = None,
) -> HistoryDigest:
    """The digest of a history in the archive, up to `last_seq` or the first missing message. The
    last one may be `opened`, which has no row. Raises `ArchiveError`."""
    digest, count, size = blake2b(digest_size=32), 0, 0
    patched = await _patched(archive, context_id, incarnation)
    while count < last_seq:
        page = (
            [opened]
            if opened is not None and opened.seq == count + 1
            else await archive.messages(
                context_id, incarnation, count + 1, last_seq, bytes_max=PAGE_BYTES
            )
        )
        if not page or page[0].seq != count + 1:
            break
        for message in page:
            if message.seq != count + 1:
                return HistoryDigest(count, size, digest.digest())
            body = _as_read(message.seq, message.raw, patched)
            body = await _with_references(archive, context_id, incarnation, body)
            digest.update(body)
            digest.update(b"\n")
            count += 1
            size += len(body)
    return HistoryDigest(count, size, digest.digest())


async def _patched(archive: ArchiveReader, context_id: str, incarnation: int) -> dict[int, bytes]:
    rows = await archive.patched(context_id, incarnation)
    return {row.seq: row.members for row in rows or ()}


def _as_read(seq: int, raw: bytes, patched: Mapping[int, bytes]) -> bytes:
    """An archived message as the cluster returns it."""
    return patched_body(raw, patched[seq]) if raw and seq in patched else raw


def _differs_in_metadata_only(body: bytes, line: bytes) -> bool:
    rest = {"metadata": None, "source": None}
    return bool(body) and msgspec.json.decode(body) | rest == msgspec.json.decode(line) | rest


async def _with_references(
    archive: ArchiveReader, context_id: str, incarnation: int, body: bytes
) -> bytes:
    """A message as `EXPORT` has it. Files for which a format has no reference are inline."""
    if not (keys := file_keys([body])):
        return body
    pieces: list[bytes] = []
    for piece in split_at_stubs(for_clients(body, keys, context_id), keys):
        if isinstance(piece, bytes):
            pieces.append(piece)
        else:
            content = await archive.file(context_id, incarnation, piece.digest)
            pieces += written([content or b""], piece.spelling)
    return b"".join(pieces)


@dataclass(slots=True)
class Ranges:
    """A set of seqs as ranges, for display. Only the first `RANGES_MAX` ranges are shown."""

    count: int = 0
    """The total number of seqs."""
    ranges: list[tuple[int, int]] = field(default_factory=list)

    def add(self, first: int, last: int) -> None:
        """Add the seqs from `first` to `last`. Calls must be in ascending order."""
        self.count += last - first + 1
        if self.ranges and self.ranges[-1][1] == first - 1:
            self.ranges[-1] = (self.ranges[-1][0], last)
        elif len(self.ranges) <= RANGES_MAX:
            self.ranges.append((first, last))

    def __str__(self) -> str:
        texts = [
            f"{first}" if first == last else f"{first}-{last}"
            for first, last in self.ranges[:RANGES_MAX]
        ]
        return ", ".join(texts) + (", …" if len(self.ranges) > RANGES_MAX else "")


@dataclass(slots=True)
class Comparison:
    """The result of `compare_messages`."""

    messages: int = 0
    """The number of compared messages."""
    size_bytes: int = 0
    missing: Ranges = field(default_factory=Ranges)
    """Messages that the archive does not have."""
    differing: Ranges = field(default_factory=Ranges)
    """Messages with different bytes."""
    patched: Ranges = field(default_factory=Ranges)
    """Messages that differ only in their metadata, as they do until a patch is archived."""


async def compare_messages(
    client: AsyncStore, archive: ArchiveReader, context_id: str, incarnation: int, upto: int
) -> Comparison:
    """Compare the messages up to seq `upto` in the cluster and in the archive. Raises
    `ContextStoreError` or `ArchiveError`."""

    if not upto:
        return Comparison()

    async def read(chunks: AsyncIterator[bytes]) -> Comparison:
        result = Comparison()
        patched = await _patched(archive, context_id, incarnation)
        rows = archived_bodies(archive, context_id, incarnation, upto)
        async for line in lines(chunks):
            if result.messages == upto:
                continue  # Read newer messages too, so that the connection can be reused.
            result.messages += 1
            result.size_bytes += len(line)
            body = await anext(rows, None)
            if body is None:
                result.missing.add(result.messages, result.messages)
                continue
            body = await _with_references(
                archive, context_id, incarnation, _as_read(result.messages, body, patched)
            )
            if body != line:
                is_patched = _differs_in_metadata_only(body, line)
                (result.patched if is_patched else result.differing).add(
                    result.messages, result.messages
                )
        if result.messages == upto:
            return result
        raise Unavailable(f"the cluster returned only {result.messages} of {upto} messages")

    return await client.download(context_path(context_id) + EXPORT, read, retry_s=HISTORY_RETRY_S)


async def archived_bodies(
    archive: ArchiveReader, context_id: str, incarnation: int, upto: int
) -> AsyncIterator[bytes | None]:
    """The archived messages from seq 1 to `upto`, with None for each missing one."""
    seq = 1
    while seq <= upto:
        page = await archive.messages(context_id, incarnation, seq, upto, bytes_max=PAGE_BYTES)
        for message in page:
            while seq < message.seq:
                yield None
                seq += 1
            yield message.raw
            seq += 1
        if not page:
            newest = await archive.next_seq(context_id, incarnation, seq)
            while seq < min(newest or upto + 1, upto + 1):
                yield None
                seq += 1
