"""Records when the parts of a context were written that have no time of their own.

The archive has only the latest state of a context. With this record, a recovery to an earlier time
can tell which parts of that state are newer. It holds names only as checksums, and no values
except former retentions.
"""

from typing import Final
from zlib import crc32

import msgspec

# Replicas must agree on these values, which are part of revision 7 of the state machine.
CHANGES_MAX: Final = 64
VERSIONS_MAX: Final = 16

STATUS: Final = crc32(b"status")
SETTINGS: Final = crc32(b"settings")
RETENTION: Final = crc32(b"retention")
PREAMBLE: Final = crc32(b"preamble")


class Change(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """One write of a part, such as a field of the metadata."""

    part: int
    at_ms: int
    is_new: bool
    """Whether the part was absent until then."""
    former_retention: tuple[str, str | None] | None = None
    """For `RETENTION`: the retention until then, and its floor. A wrong guess would purge chats."""


class VersionTime(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """A version of the window whose time or branch does not follow from the messages."""

    version: int
    at_ms: int
    chosen_seq: int


class WriteTimes(msgspec.Struct, frozen=True, array_like=True):
    """A context's newest changes, each list with the oldest first. Its creation is none."""

    since_ms: int = 0
    """`changes` has every change after this time."""
    changes: tuple[Change, ...] = ()
    versions: tuple[VersionTime, ...] = ()

    def with_writes(self, changes: list[Change], versions: list[VersionTime]) -> WriteTimes:
        both = (*self.changes, *changes)
        since_ms = max([self.since_ms, *[change.at_ms for change in both[:-CHANGES_MAX]]])
        newest = (*self.versions, *versions)[-VERSIONS_MAX:]
        return WriteTimes(since_ms, both[-CHANGES_MAX:], newest)


def metadata_part(name: str) -> int:
    """Return the part for a field of the metadata that readers see, which has the members too."""
    return crc32(f"metadata {name}".encode())


def own_part(user: str, name: str) -> int:
    return crc32(f"own {user} {name}".encode())


def patched_part(seq: int) -> int:
    return crc32(b"patched %d" % seq)


def pin_part(seq: int) -> int:
    """Its change is new if it has pinned the message."""
    return crc32(b"pin %d" % seq)


def summary_part(first_seq: int, last_seq: int) -> int:
    """A summary's own version does not tell its age, because a switch of branches renews that."""
    return crc32(b"summary %d %d" % (first_seq, last_seq))
