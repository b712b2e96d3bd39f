"""A binary diff format: new content is described by ranges to copy from the old content and bytes
to insert, as in VCDIFF (RFC 3284).

It is needed only to apply the updates of streaming messages that release 0.2 wrote to the log.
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
