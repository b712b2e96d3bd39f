"""Describes bytes by the ranges that they share with others, as VCDIFF does (RFC 3284).

Only the deltas that a leader of 0.2 has proposed use it.
"""

from collections.abc import Iterable

Splice = tuple[int, int] | bytes
"""A range [start, end) of the old bytes, or new bytes."""


def spliced(old: bytes, splices: Iterable[Splice]) -> bytes:
    """The bytes that these splices make from `old`."""
    view = memoryview(old)
    return b"".join(
        [each if isinstance(each, bytes) else view[each[0] : each[1]] for each in splices]
    )
