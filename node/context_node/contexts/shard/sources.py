"""The rows of a fork. It shares the beginning of its history with the contexts that it comes from,
so that a fork copies nothing.

Invariant: only an erasure changes shared rows, and they stay until the last fork is purged.
"""

from bisect import bisect_left
from collections.abc import Iterator, Sequence
from operator import attrgetter
from typing import NamedTuple

import msgspec


class Source(msgspec.Struct, frozen=True, array_like=True):
    """A context with rows that a fork shares. A fork of a fork has several, the oldest first."""

    ordinal: int
    last_seq: int
    """The fork shares its messages up to here, after those of the source before."""
    last_version: int
    """The fork shares its rewrites up to here, in the same way."""


class RowRange(NamedTuple):
    """Rows [first, last] of one context: seqs of messages, or versions of rewrites."""

    ordinal: int
    """The context that stores the rows: the fork itself or one of its sources."""
    first: int
    last: int


def message_ranges(
    ordinal: int, sources: Sequence[Source], first: int, last: int
) -> Iterator[RowRange]:
    """Where the messages [first, last] of context `ordinal` are, in order."""
    for source in sources:
        if first <= min(last, source.last_seq):
            yield RowRange(source.ordinal, first, min(last, source.last_seq))
            first = source.last_seq + 1
    if first <= last:
        yield RowRange(ordinal, first, last)


def owner_of(ordinal: int, sources: Sequence[Source], seq: int) -> int:
    """The context that stores message `seq` of context `ordinal`."""
    return next(message_ranges(ordinal, sources, seq, seq)).ordinal


def rewrite_ranges(
    ordinal: int, sources: Sequence[Source], first: int, last: int
) -> Iterator[RowRange]:
    """Where the rewrites with version in [first, last] of context `ordinal` are, in order."""
    for source in sources:
        if first <= min(last, source.last_version):
            yield RowRange(source.ordinal, first, min(last, source.last_version))
            first = source.last_version + 1
    if first <= last:
        yield RowRange(ordinal, first, last)


def rewrites_before(ordinal: int, sources: Sequence[Source], version: int) -> Iterator[RowRange]:
    """As `rewrite_ranges` for the versions [0, version], but the newest first. Most callers stop
    soon, and a fork of many forks has many sources."""
    position = bisect_left(sources, version, key=attrgetter("last_version"))
    owner = ordinal if position == len(sources) else sources[position].ordinal
    while position:
        position -= 1
        source = sources[position]
        if source.last_version < version:
            yield RowRange(owner, source.last_version + 1, version)
            version = source.last_version
        owner = source.ordinal
    yield RowRange(owner, 0, version)
