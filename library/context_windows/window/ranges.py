"""Ranges of message sequence numbers, with their union and difference."""

from collections.abc import Iterable, Sequence

Range = tuple[int, int]
"""The sequence numbers of the first and the last message of a range, both inclusive."""


def merged(ranges: Iterable[Range]) -> list[Range]:
    """Return the union of the ranges, as ascending ranges that neither overlap nor touch."""
    joined: list[Range] = []
    for first, last in sorted(ranges):
        first = max(first, 1)  # A summary that replaces no message covers [0, 0].
        if joined and first <= joined[-1][1] + 1:
            joined[-1] = joined[-1][0], max(last, joined[-1][1])
        elif first <= last:
            joined.append((first, last))
    return joined


def without(ranges: Sequence[Range], others: Sequence[Range]) -> list[Range]:
    """Return the messages of `ranges` that are not in `others`. Both arguments must be ascending
    and disjoint, as `merged` returns them."""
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
