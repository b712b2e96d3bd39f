"""Keeps the seqs of an exported fork, which lacks the messages of its source's other branches.

An erasure in the source reaches its forks by seq. In a fork that was renumbered, it would take
another message.
"""

from collections.abc import Mapping, Sequence
from itertools import pairwise
from typing import Any

from context_windows.readers.rows import InvalidRecord

PLACEHOLDERS_MAX = 1_000_000

Message = dict[str, Any]


def fork_gaps(
    record: Mapping[str, Any], messages: Sequence[Message]
) -> tuple[tuple[int, int], ...]:
    """Return the inclusive ranges of the seqs that an exported fork lacks, or none for any other
    chat. Raises `InvalidRecord` if they are too long."""
    seqs: list[Any] = [0, *(message.get("seq") for message in messages)]
    if not _is_fork(record) or any(type(seq) is not int for seq in seqs):
        return ()
    if any(seq >= following for seq, following in pairwise(seqs)):
        return ()
    if seqs[-1] - len(messages) > PLACEHOLDERS_MAX:
        raise InvalidRecord(f"It lacks more than {PLACEHOLDERS_MAX:,} of its source's messages.")
    return tuple((seq + 1, after - 1) for seq, after in pairwise(seqs) if after > seq + 1)


def with_placeholders(messages: list[Message], gaps: Sequence[tuple[int, int]]) -> list[Message]:
    """Return the messages with a tombstone for each seq in `gaps`."""
    filled, firsts = list[Message](), {last + 1: first for first, last in gaps}
    for message in messages:
        if gaps and (first := firsts.get(message["seq"])):
            time = {name: message[name] for name in ("inserted_at",) if name in message}
            blank = {"role": "user", "parts": [], "erased": True, **time}
            filled += [{"seq": seq, **blank} for seq in range(first, message["seq"])]
            message = {"parent": first - 1, **message}
        filled.append(message)
    return filled


def _is_fork(record: Mapping[str, Any]) -> bool:
    match record:
        case {"ancestry": {"ancestors": [_, *_]}} | {"metadata": {"forked_from": str()}}:
            return True
    return False
