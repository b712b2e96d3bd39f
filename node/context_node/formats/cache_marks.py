"""Keeps the marks for the prompt cache within the provider's limit.

An app marks its newest message in each turn, and the marks stay in the history. A request keeps
those of the system prompt, and then the newest.
"""

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from context_node.formats.acceptance import CACHE_MARKS_MAX
from context_node.formats.seams import ChangesWindow
from context_node.messages.shapes import Message

HELD_MESSAGES_MAX = 64
"""A message with a mark is not settled until so many follow it, or enough newer marks."""


class Marked(NamedTuple):
    """A block of a request that has marks."""

    marks: int
    is_system: bool
    unmark: Callable[[], None]
    """Takes the marks from the request, and reports that."""


class Room(NamedTuple):
    """How many marks the messages of a request may have."""

    total: int
    """Without those of the tools, and of the system prompt once that is settled."""
    least: int = 0
    most: int = CACHE_MARKS_MAX
    """The settled messages stay as they are if later ones leave them `[least, most]`."""


def limit_marks(room: Room, settling: Sequence[Marked], rest: Sequence[Marked]) -> Room:
    """Unmark the blocks that do not fit. Returns the room behind `settling`. Raises
    `ChangesWindow` if a block that was settled earlier would lose or regain its marks."""
    system = _fit([each for each in (*settling, *rest) if each.is_system], room.total).least
    total = room.total - system
    left = total - _fit([each for each in rest if not each.is_system], total).least
    _, kept, most = _fit([each for each in settling if not each.is_system], left)
    if not room.least <= left - kept <= room.most:
        raise ChangesWindow
    return Room(total, room.least + kept, min(most, room.most + kept))


def _fit(blocks: Sequence[Marked], total: int) -> Room:
    """Keep the newest marks that fit. Returns the rooms that would keep the same."""
    kept, most = 0, CACHE_MARKS_MAX
    for block in reversed(blocks):
        if kept + block.marks <= total:
            kept += block.marks
        else:
            block.unmark()
            most = min(most, kept + block.marks - 1)
    return Room(total, kept, most)


def first_held(messages: Sequence[Message], room: Room) -> int:
    """The position of the first message whose mark may soon give way; else their number."""
    first, marks = len(messages), 0
    for position in reversed(range(len(messages))[-HELD_MESSAGES_MAX:]):
        if marks >= room.total:
            break
        found = sum(map(_marks, messages[position]["parts"]))
        if found and not all(map(_is_system, messages[: position + 1])):
            first, marks = position, marks + found
    return first


def _is_system(message: Message) -> bool:
    return message["role"] in ("system", "developer")


def _marks(part: Any) -> int:
    return count_controls(part) + ("cachePoint" in part)


def count_controls(block: Any) -> int:
    """The `cache_control` of one of Anthropic's blocks, and of those in it."""
    if not isinstance(block, dict):
        return 0
    inner = block.get("content")
    own = block.get("cache_control") is not None
    return own + (sum(map(count_controls, inner)) if isinstance(inner, list) else 0)
