"""Ranges of messages, and their union and difference."""

from collections.abc import Iterable, Sequence

Range = tuple[int, int]
"""A first and a last seq, both included."""


def merged(ranges: Iterable[Range]) -> list[Range]:
    """The same messages as ascending ranges that do not touch."""
    joined: list[Range] = []
    for first, last in sorted(ranges):
        first = max(first, 1)  # the summary of no message covers [0, 0]
        if joined and first <= joined[-1][1] + 1:
            joined[-1] = joined[-1][0], max(last, joined[-1][1])
        elif first <= last:
            joined.append((first, last))
    return joined


def without(ranges: Sequence[Range], others: Sequence[Range]) -> list[Range]:
    """The messages of `ranges` that are not in `others`; both as `merged` returns them."""
    rest: list[Range] = []
    position = 0
    for first, last in ranges:
        start = first
        while position < len(others) and others[position][1] < start:
            position += 1
        ahead = position
        while ahead < len(others) and others[ahead][0] <= last:
            if others[ahead][0] > start:
                rest.append((start, others[ahead][0] - 1))
            start = others[ahead][1] + 1
            ahead += 1
        if start <= last:
            rest.append((start, last))
    return rest
