"""Refuses writes before the disk is completely full, so that space remains for deletions and
maintenance.

Free space is measured periodically. In between, it is estimated from the sizes of the accepted
writes.

An upload reserves space for its whole file at the start. Otherwise, concurrent uploads could fill
the disk and all fail halfway.
"""

import math
from collections.abc import Container
from typing import Final

from context_node.state.api.errors import Unavailable
from context_node.state.shard.commands import Command
from context_node.state.shard.file_state import CHUNK_BYTES, StoreChunk
from context_node.storage.disk import DiskSpace

COPIES: Final = 4
"""A write's size is multiplied by this to estimate the disk space that it needs. It can be in four
files at once: the Raft log, the shard's database, and the SQLite write-ahead log of each."""

SMALL_BYTES: Final = 64 << 10
"""When the disk is nearly full, large writes are refused first. Writes smaller than this many bytes
are accepted for a while longer, unless they are part of a file upload."""

DISK_FULL: Final = (
    "The disk is full: only reads and deletions work. Writes work again as soon as there is space."
)
FULL_RETRY_S: Final = 5
"""The number of seconds that a client is told to wait before it retries a write that was refused
for lack of disk space."""


class DiskRoom:
    """Tracks how much disk space one replica may still use, and refuses writes that would not fit.
    No limit applies until the disk's free space has been measured for the first time."""

    def __init__(self, space: DiskSpace) -> None:
        self.is_full = False
        self._space = space
        self._charged_max = math.inf
        self._claims: dict[bytes, int] = {}
        """The disk space reserved for file uploads in progress: for each upload's id, the number of
        bytes of the file that have yet to arrive."""

    def note(self, room_bytes: float, *, is_full: bool) -> None:
        """Set how many more bytes of disk space the shard may use. With `is_full`, all new data is
        refused."""
        self.is_full = is_full
        self._charged_max = self._space.charged_bytes + room_bytes

    def check(self, command: Command, size_bytes: int) -> None:
        """Raise `Unavailable` unless the disk has room for a command whose encoded size is
        `size_bytes`."""
        if self.is_full:
            raise Unavailable(DISK_FULL, retry_after_s=FULL_RETRY_S, why="disk_full")
        room = self._charged_max - self._space.charged_bytes
        if isinstance(command, StoreChunk):
            size_bytes = self._unclaimed_bytes(command)
        elif size_bytes < SMALL_BYTES:
            room += self._space.overdraft_bytes
        if COPIES * size_bytes > max(0, room):
            raise Unavailable(
                f"The disk is too full for this write, which needs {COPIES * size_bytes:,} bytes"
                " above the reserve. Purge contexts (DELETE with ?purge=true), or add disk space.",
                retry_after_s=FULL_RETRY_S,
                why="disk_full",
            )

    def charge(self, command: Command, size_bytes: int) -> None:
        """Deduct the space that a command will take from the node's estimate of its free disk
        space. Both leaders and followers call this."""
        if isinstance(command, StoreChunk):
            size_bytes = self._unclaimed_bytes(command)
            self._claims[command.upload] = _bytes_from(command) - len(command.data)
            if not self._claims[command.upload]:
                del self._claims[command.upload]
        self._space.charged_bytes += COPIES * size_bytes

    def drop_claims(self, kept: Container[bytes]) -> None:
        """Release the disk space reserved for file uploads that have ended. `kept` holds the ids of
        the uploads that are still in progress."""
        self._claims = {name: size for name, size in self._claims.items() if name in kept}

    def owed_bytes(self, unstored_bytes: int) -> int:
        """Estimate the disk space that accepted writes will still need. This counts unfinished file
        uploads, and `unstored_bytes` of commands that are waiting to be stored."""
        return COPIES * (unstored_bytes + sum(self._claims.values()))

    def _unclaimed_bytes(self, chunk: StoreChunk) -> int:
        return max(0, _bytes_from(chunk) - self._claims.get(chunk.upload, 0))


def _bytes_from(chunk: StoreChunk) -> int:
    """Return how many bytes of an uploaded file remain, counting from the start of this chunk."""
    return chunk.size_bytes - chunk.number * CHUNK_BYTES
