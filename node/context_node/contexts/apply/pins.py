"""Pins: the items of a window after a message is pinned or unpinned.

A pinned message that had left the window comes back with its unit, which the leader sends with the
command. Functions return the new items or raise an `ApiError`; they change nothing.
"""

from collections.abc import Sequence

from context_node.contexts.api.errors import Stale, Unprocessable
from context_node.contexts.apply.checks import check_seq
from context_node.contexts.apply.evicted_units import with_unit
from context_node.contexts.shard.commands import StoredMessage
from context_node.contexts.shard.context import Context, ContextMeta
from context_node.contexts.window.items import LIVE, Item, edited, info_decoder


def check_may_pin(meta: ContextMeta, seq: int) -> None:
    """Raises `MessageNotFound`, or `Unprocessable` for a message of another branch."""
    check_seq(meta, seq)
    if seq not in meta.branch:
        raise Unprocessable(
            f"Message {seq} is not on the active branch; switch to a branch that has it first.",
            seq=seq,
            head_seq=meta.head_seq,
        )


def pinned_items(
    context: Context, seq: int, restored: Sequence[StoredMessage]
) -> list[Item] | None:
    """The items with the message `seq` pinned; None if it is pinned already. A message that has
    left the window comes back with its unit, `restored`, which replaces the parts of the unit that
    are still in the window."""
    items = context.window.items
    present = [item for item in items if item.kind == LIVE and item.seq == seq]
    if present:
        if all(item.pinned for item in present):
            return None
        return [
            edited(item, pinned=True) if item.kind == LIVE and item.seq == seq else item
            for item in items
        ]
    if not any(each.seq == seq for each in restored):
        raise Stale(f"Message {seq} has just left the window.")
    if all(len(message.skipped) == _count_parts(message) for message in restored):
        raise Unprocessable(
            f"Message {seq} cannot be pinned: it has nothing for a model, or only tool results"
            " whose calls are not in the history.",
            seq=seq,
        )
    new = with_unit(items, restored, seq)
    if new is None:
        raise Unprocessable(
            f"Message {seq} cannot be pinned: other messages in the window use its tool call ids.",
            seq=seq,
        )
    return new


def _count_parts(message: StoredMessage) -> int:
    return len(info_decoder.decode(message.info).parts)


def unpinned_items(context: Context, seq: int) -> list[Item] | None:
    """The items with the message `seq` unpinned; None if it is not pinned."""
    items = context.window.items
    if not any(item.pinned and item.seq == seq and item.kind == LIVE for item in items):
        return None
    return [
        edited(item, pinned=False) if item.kind == LIVE and item.seq == seq else item
        for item in items
    ]
