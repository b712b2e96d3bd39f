"""Describes bytes by the ranges that they share with others, as VCDIFF does (RFC 3284).

    splices = find_splices(old, new)
    assert spliced(old, splices) == new

The search suits JSON in which some strings have grown. Its time is about that of one comparison.
"""

from collections.abc import Iterable

Splice = tuple[int, int] | bytes
"""A range [start, end) of the old bytes, or new bytes."""

ANCHOR_BYTES = 32
"""A shared range is found by so many of its first bytes. Shorter ones are sent again."""

SEARCHES_MAX = 64
"""After so many searches, the rest is sent again."""


def find_splices(old: bytes, new: bytes) -> tuple[Splice, ...]:
    """The splices that make `new` from `old`."""
    splices: list[Splice] = []
    start = done = 0
    step = ANCHOR_BYTES
    for _ in range(SEARCHES_MAX):
        if start + ANCHOR_BYTES > len(old):
            break
        found = new.find(old[start : start + ANCHOR_BYTES], done)
        if found < 0:
            start, step = start + step, step * 2  # These old bytes are gone.
            continue
        length = _shared_length(memoryview(old)[start:], new, found)
        splices += [new[done:found], (start, start + length)]
        start, done, step = start + length, found + length, ANCHOR_BYTES
    return (*splices, new[done:])


def spliced(old: bytes, splices: Iterable[Splice]) -> bytes:
    """The bytes that these splices make from `old`."""
    view = memoryview(old)
    return b"".join(
        [each if isinstance(each, bytes) else view[each[0] : each[1]] for each in splices]
    )


def _shared_length(old: memoryview, new: bytes, start: int) -> int:
    """The number of first bytes of `old` that `new` has at `start`."""
    low, high = 0, len(old)
    while low < high:
        middle = (low + high + 1) // 2
        if new.startswith(old[low:middle], start + low):
            low = middle
        else:
            high = middle - 1
    return low
