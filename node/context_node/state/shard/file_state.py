"""The state of a shard's files, and the commands that store them.

A file is stored once per shard, under its SHA-256, for as long as a context or an upload refers to
it. Replicas delete unused files at different times, so no command may depend on whether a file is
stored: an upload always sends all of it (W5). This also keeps tenants from learning what others
have stored.
"""

from dataclasses import dataclass, field
from typing import Final

import msgspec


class HeldFile(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """A file of a context."""

    size_bytes: int
    media_type: str
    """The media type given by the first message that contained the file."""
    seqs: tuple[int, ...]
    """The messages that contain the file, in ascending order. Never empty."""


CHUNK_BYTES: Final = 128 << 10
"""The size of each chunk of a file except the last. It is part of the storage format."""


class Upload(msgspec.Struct, array_like=True):
    """The progress of data that is too large for one log entry and arrives in several: the files of
    an append, or the rows of a context that is being forked or restored."""

    context_id: str
    """The context that the data is for. Empty when a backup is restored."""
    chunks: dict[bytes, int] = {}
    """The number of chunks received so far, by file digest."""
    parts: int = 0
    """The number of batches of rows that have arrived so far, when a context is being forked or
    restored."""
    ordinal: int = 0
    """The number within the shard of the context whose rows are arriving, or 0 if there is none."""
    last_seq: int = 0
    """The seq of the last message received so far."""
    source_id: str = ""
    """The id of the context being forked, so that an erasure in it can cancel the copy."""


class StoreChunk(msgspec.Struct, frozen=True, array_like=True, tag="chunk/1"):
    """Add a chunk of a file to an upload. Chunks are numbered from 0, and the first one begins the
    upload."""

    at_ms: int
    upload: bytes
    """The upload's random id."""
    context_id: str
    digest: bytes
    size_bytes: int
    """The size of the whole file."""
    number: int
    data: bytes


class EndUpload(msgspec.Struct, frozen=True, array_like=True, tag="upload-end/1"):
    """End an upload, and delete any of its rows and files that no context uses."""

    at_ms: int
    upload: bytes
    context_id: str


class MoveFile(msgspec.Struct, frozen=True, array_like=True, tag="file-move/1"):
    """Record that a file is in object storage under `name`, so that its local chunks can be
    deleted."""

    at_ms: int
    digest: bytes
    name: str


FileCommand = StoreChunk | EndUpload | MoveFile


@dataclass(slots=True)
class FileChanges:
    """Changes of files that are applied but not yet in the database."""

    chunks: dict[tuple[bytes, int], bytes] = field(default_factory=dict)
    """New chunks, by file digest and chunk number."""
    held: dict[tuple[int, bytes], HeldFile | None] = field(default_factory=dict)
    """Changed file references, by context number and file digest. None removes the reference."""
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
    """Split part of a file into (digest, chunk number, data). The offset `start` must be at a chunk
    boundary."""
    return [
        (digest, (start + at) // CHUNK_BYTES, data[at : at + CHUNK_BYTES])
        for at in range(0, len(data), CHUNK_BYTES)
    ]
