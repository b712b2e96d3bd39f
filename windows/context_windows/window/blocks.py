"""Blocks of recalled messages: earlier messages, quoted as a user's text before a question.

Invariants of a window: a block stands directly before its question, and quotes no message that the
window has. At most one block has the user's profile, and no question of its own.
docs/design/search.md has the reasons.
"""

from collections.abc import Iterable, Sequence

from context_windows.window.items import SYSTEM_ROLES, Item
from context_windows.window.synthetic_items import RecalledItem


def has_blocks(items: Iterable[Item]) -> bool:
    return RecalledItem in map(type, items)


def without_blocks(items: Iterable[Item]) -> list[Item]:
    return [item for item in items if type(item) is not RecalledItem]


def with_block(items: Sequence[Item], block: Item, question_seq: int = 0) -> list[Item]:
    """The items with `block` inserted before its question, which must be among them. A profile
    goes before message `question_seq`, or after the first system messages if that is 0."""
    if seq := block.seq or question_seq:
        position = next(at for at in reversed(range(len(items))) if items[at].is_message(seq))
    else:
        non_system = (at for at, item in enumerate(items) if item.role not in SYSTEM_ROLES)
        position = next(non_system, len(items))
    return [*items[:position], block, *items[position:]]


def profile_block(items: Iterable[Item]) -> Item | None:
    return next((item for item in items if item.is_profile()), None)


def unread_block(items: Sequence[Item]) -> Item | None:
    """The block that no model has read yet: only system messages follow its question. None if there
    is no such block."""
    non_system = (item for item in reversed(items) if item.role not in SYSTEM_ROLES)
    question, block = next(non_system, None), next(non_system, None)
    if question is None or type(block) is not RecalledItem:
        return None
    return block if question.is_message(block.seq) else None
