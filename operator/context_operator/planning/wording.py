"""Helpers that format counts, plurals and lists in status messages, such as `3 pods` or `shards 1,
2`."""

from collections.abc import Collection, Iterable, Sequence

SHARDS_LISTED_MAX = 5


def pods(ordinals: Iterable[int]) -> str:
    """Format pod numbers as `pod 1` or `pods 1, 2`."""
    listed = sorted(set(ordinals))
    return ("pod " if len(listed) == 1 else "pods ") + ", ".join(map(str, listed))


def shards(numbers: Sequence[int]) -> str:
    """Format shard numbers as `shard 1` or `shards 1, 2, 3, 4, 5 and 3 more`."""
    listed = ", ".join(map(str, numbers[:SHARDS_LISTED_MAX]))
    if (more := len(numbers) - SHARDS_LISTED_MAX) > 0:
        listed += f" and {more} more"
    return ("shard " if len(numbers) == 1 else "shards ") + listed


def agree(subjects: Collection[object], one: str, many: str) -> str:
    """Choose the singular form `one` or the plural form `many`, by the number of subjects."""
    return one if len(subjects) == 1 else many


def count(number: int, noun: str) -> str:
    """Format a number with its noun, such as `1 pod` or `3 pods`."""
    return f"{number} {noun}" if number == 1 else f"{number} {noun}s"
