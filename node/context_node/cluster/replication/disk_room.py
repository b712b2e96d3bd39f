"""Refuses writes that would use up the disk space that is reserved for deletions and maintenance.

Free space is measured only now and then. In between, each accepted command is deducted from the
last measurement. A new measurement also deducts the commands that are accepted but not yet written.

An upload reserves the space for a whole file with its first chunk. So of several uploads that do
not fit together, some complete, and the others are refused before they have written anything.
"""

import math
from collections.abc import Container
from typing import Final

from context_node.state.api.errors import Unavailable
from context_node.state.shard.commands import Command
from context_node.state.shard.file_state import CHUNK_BYTES, StoreChunk
from context_node.storage.disk import DiskSpace

COPIES: Final = 4
"""Number of copies of a write that can be on disk at once: in the log, the state database, and
their two WALs."""

SMALL_BYTES: Final = 64 << 10
"""Size below which a write is still accepted on a nearly full disk that already refuses larger
writes. Chunks of uploaded files never count as small."""

DISK_FULL: Final = (
    "The disk is full: only reads and deletions work. Writes work again as soon as there is space."
)
FULL_RETRY_S: Final = 5
"""Delay before the retry of a write that a full disk refused. Space comes back only slowly."""


class DiskRoom:
    """The disk space that one replica may use for new data. It is unlimited until first
    measured."""

    def __init__(self, space: DiskSpace) -> None:
        self.is_full = False
        self._space = space
        self._charged_max = math.inf
        self._claims: dict[bytes, int] = {}
        """For each upload, the bytes of its current file that are reserved but have not arrived
        yet."""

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
        """Release the space reserved for all uploads that are not in `kept`."""
        self._claims = {name: size for name, size in self._claims.items() if name in kept}

    def owed_bytes(self, unstored_bytes: int) -> int:
        """Return the disk space still needed for unfinished uploads and for `unstored_bytes` of
        commands."""
        return COPIES * (unstored_bytes + sum(self._claims.values()))

    def _unclaimed_bytes(self, chunk: StoreChunk) -> int:
        return max(0, _bytes_from(chunk) - self._claims.get(chunk.upload, 0))


def _bytes_from(chunk: StoreChunk) -> int:
    """Return the bytes from the start of this chunk to the end of its file."""
    return chunk.size_bytes - chunk.number * CHUNK_BYTES
