"""Tracks the files attached to a shard's messages, and defines the commands that store them.

Identical files are stored once per shard, under their SHA-256. A file is kept while a context or an
upload refers to it.

Replicas delete unused files at different times, so no command may depend on whether a file is
stored. Uploads of duplicates are therefore never skipped. Skipping would also reveal to a tenant
that someone else has stored the same file.
"""

from dataclasses import dataclass, field
from typing import Final

import msgspec


class HeldFile(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """Describes a file that is attached to one or more messages of a context."""

    size_bytes: int
    media_type: str
    """The media type given by the first message that contained the file."""
    seqs: tuple[int, ...]
    """The sorted seqs of the messages to which the file is attached. There is always at least
    one."""


CHUNK_BYTES: Final = 128 << 10
"""Attached files are stored in chunks of this size, although a file's last chunk may be smaller.
The value is part of the storage format."""


class Upload(msgspec.Struct, array_like=True):
    """The progress of an upload that spans several Raft log entries, such as a large attachment or
    a chat being restored."""

    context_id: str
    """The id of the context that receives the uploaded data. It is empty when a whole backup is
    being restored."""
    chunks: dict[bytes, int] = {}
    """How many chunks of each file in the upload have arrived so far, keyed by the file's
    SHA-256."""
    parts: int = 0
    """The number of batches of database rows received so far, if this upload copies or restores a
    whole context."""
    ordinal: int = 0
    """The primary key of the context that this upload creates, when a whole chat is being copied or
    restored. It is 0 for an ordinary file upload."""
    last_seq: int = 0
    """While a chat is being copied or restored, the seq of the last message received so far. Unused
    for file uploads."""
    source_id: str = ""
    """When a chat is being copied (forked), the id of the original. An erasure in the original
    cancels the copying, so that the erased text does not survive."""


class StoreChunk(msgspec.Struct, frozen=True, array_like=True, tag="chunk/1"):
    """Add a chunk of a file to an upload. Chunks are numbered from 0, and the first one begins the
    upload."""

    at_ms: int
    upload: bytes
    """The random id of the file upload that this chunk belongs to."""
    context_id: str
    digest: bytes
    size_bytes: int
    """The size of the whole file."""
    number: int
    data: bytes


class EndUpload(msgspec.Struct, frozen=True, array_like=True, tag="upload-end/1"):
    """A command that ends an upload to a shard, and deletes any uploaded data that no context
    uses."""

    at_ms: int
    upload: bytes
    context_id: str


class MoveFile(msgspec.Struct, frozen=True, array_like=True, tag="file-move/1"):
    """A command that records that an attached file has been copied to object storage under `name`,
    so that the nodes can delete their own copies."""

    at_ms: int
    digest: bytes
    name: str


FileCommand = StoreChunk | EndUpload | MoveFile


@dataclass(slots=True)
class FileChanges:
    """The changes to attached files that a shard has queued in memory, to be written to its
    database by the next flush."""

    chunks: dict[tuple[bytes, int], bytes] = field(default_factory=dict)
    """The chunks of uploaded files that wait to be written, keyed by (the file's SHA-256, the
    chunk's number)."""
    held: dict[tuple[int, bytes], HeldFile | None] = field(default_factory=dict)
    """Pending changes to which files are attached to which contexts, keyed by (the context's
    database key, the file's SHA-256). A value of None detaches the file."""
    objects: list[tuple[bytes, str | None]] = field(default_factory=list)
    """Changes to where files are stored, oldest first, as (file digest, name in object storage). A
    name of None means that the file is in the node's own database."""
    released: set[bytes] = field(default_factory=set)
    """The digests of the files whose stored content may no longer be needed, and should be checked
    for deletion."""

    def __bool__(self) -> bool:
        return bool(self.chunks or self.held or self.objects or self.released)


def chunk_count(size_bytes: int) -> int:
    """Return the number of chunks in a file of this size."""
    return -(-size_bytes // CHUNK_BYTES)


def split_chunks(digest: bytes, start: int, data: bytes) -> list[tuple[bytes, int, bytes]]:
    """Split a piece of a file into fixed-size chunks for storage, and return them as (the file's
    hash, chunk number, bytes).

    `start` is the offset of `data` in the file, and must be a multiple of `CHUNK_BYTES`.
    """
    return [
        (digest, (start + at) // CHUNK_BYTES, data[at : at + CHUNK_BYTES])
        for at in range(0, len(data), CHUNK_BYTES)
    ]
