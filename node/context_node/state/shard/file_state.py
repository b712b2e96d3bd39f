"""The files of a shard: the commands that store their contents, and what contexts keep of them.

A content is stored once in a shard, under its SHA-256. It stays while a context holds the file or
an upload has it. Replicas remove other contents at different times, so no command asks whether a
content is stored: an upload always sends all of it (W5). That also shows no key what others have.
"""

from dataclasses import dataclass, field
from typing import Final

import msgspec


class HeldFile(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """A file of a context."""

    size_bytes: int
    media_type: str
    """As in the first message that had the file."""
    seqs: tuple[int, ...]
    """The messages that have it, ascending; at least one."""


CHUNK_BYTES: Final = 128 << 10
"""Size of each chunk of a content but the last. It is part of the format of the state."""


class Upload(msgspec.Struct, array_like=True):
    """What one request sends ahead: the contents for its messages, or the rows of a load."""

    context_id: str
    """Empty for the restore of a backup."""
    chunks: dict[bytes, int] = {}
    """By digest, the number of chunks that have arrived."""
    parts: int = 0
    """The number of `LoadPart`s that have arrived."""
    ordinal: int = 0
    """Of the context whose rows are arriving; 0 if there is none."""
    last_seq: int = 0
    """The newest message among these rows."""
    source_id: str = ""
    """Of a fork, so that an erasure in the source can cancel the copy."""


class StoreChunk(msgspec.Struct, frozen=True, array_like=True, tag="chunk/1"):
    """Add chunk `number`, from 0, of a content to an upload. The first chunk begins the upload."""

    at_ms: int
    upload: bytes
    """A random name."""
    context_id: str
    digest: bytes
    size_bytes: int
    """Of the whole content."""
    number: int
    data: bytes


class EndUpload(msgspec.Struct, frozen=True, array_like=True, tag="upload-end/1"):
    """Forget an upload. Its rows go, and those of its contents that no message has taken."""

    at_ms: int
    upload: bytes
    context_id: str


class MoveFile(msgspec.Struct, frozen=True, array_like=True, tag="file-move/1"):
    """The object storage has a content under this name, so its chunks may go."""

    at_ms: int
    digest: bytes
    name: str


FileCommand = StoreChunk | EndUpload | MoveFile


@dataclass(slots=True)
class FileChanges:
    """Changes of files that are applied but not yet in the database."""

    chunks: dict[tuple[bytes, int], bytes] = field(default_factory=dict)
    """By digest and number."""
    held: dict[tuple[int, bytes], HeldFile | None] = field(default_factory=dict)
    """By ordinal and digest. None: the context no longer holds the file."""
    objects: list[tuple[bytes, str | None]] = field(default_factory=list)
    """(digest, name of its object), oldest first. None: the chunks replace the object."""
    released: set[bytes] = field(default_factory=set)
    """Digests whose chunks or object may no longer be needed."""

    def __bool__(self) -> bool:
        return bool(self.chunks or self.held or self.objects or self.released)


def chunk_count(size_bytes: int) -> int:
    """The number of chunks of a content."""
    return -(-size_bytes // CHUNK_BYTES)


def split_chunks(digest: bytes, start: int, data: bytes) -> list[tuple[bytes, int, bytes]]:
    """(digest, number, data) for bytes of a content from `start` on, where a chunk begins."""
    return [
        (digest, (start + at) // CHUNK_BYTES, data[at : at + CHUNK_BYTES])
        for at in range(0, len(data), CHUNK_BYTES)
    ]
