"""A binary diff format, similar to VCDIFF (RFC 3284). A diff lists ranges to copy from the old
content, and new bytes to insert.

Release 0.2 wrote updates to streaming answers in this format. It is kept only to read that
release's Raft logs.
"""

from collections.abc import Iterable

Splice = tuple[int, int] | bytes
"""One step of a binary diff: either a range [start, end) to copy from the old content, or literal
bytes to insert."""


def spliced(old: bytes, splices: Iterable[Splice]) -> bytes:
    """Apply a binary diff to `old`, and return the new content."""
    view = memoryview(old)
    return b"".join(
        [each if isinstance(each, bytes) else view[each[0] : each[1]] for each in splices]
    )
