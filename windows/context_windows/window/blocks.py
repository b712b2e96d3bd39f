"""Finds and places blocks: user messages that quote earlier messages which a search has recalled.

Invariants: a block comes directly before the question for which it was recalled, and quotes no
message that is in the window. At most one block contains the user's profile, and that block belongs
to no question. docs/design/search.md gives the reasons.
"""

from collections.abc import Iterable, Sequence

from context_windows.window.items import SYSTEM_ROLES, Item
from context_windows.window.synthetic_items import RecalledItem


def has_blocks(items: Iterable[Item]) -> bool:
    """Whether any item is a block of recalled messages."""
    return RecalledItem in map(type, items)


def without_blocks(items: Iterable[Item]) -> list[Item]:
    """Return all items except the blocks of recalled messages."""
    return [item for item in items if type(item) is not RecalledItem]


def with_block(items: Sequence[Item], block: Item, question_seq: int = 0) -> list[Item]:
    """Return the items with a block of recalled messages inserted before its question, which must
    be among the items. A block with the user's profile is inserted before message `question_seq`,
    or after the leading system messages if `question_seq` is 0."""
    if seq := block.seq or question_seq:
        position = next(at for at in reversed(range(len(items))) if items[at].is_message(seq))
    else:
        non_system = (at for at, item in enumerate(items) if item.role not in SYSTEM_ROLES)
        position = next(non_system, len(items))
    return [*items[:position], block, *items[position:]]


def profile_block(items: Iterable[Item]) -> Item | None:
    """Return the item that contains the user's profile, or None if there is no such item."""
    return next((item for item in items if item.is_profile()), None)


def unread_block(items: Sequence[Item]) -> Item | None:
    """Return the block of recalled messages that no model has read yet, or None. A block is unread
    if only system messages follow the question for which it was recalled."""
    non_system = (item for item in reversed(items) if item.role not in SYSTEM_ROLES)
    question, block = next(non_system, None), next(non_system, None)
    if question is None or type(block) is not RecalledItem:
        return None
    return block if question.is_message(block.seq) else None
