"""Pins messages so that compaction keeps them in the window.

This module also brings back messages that compaction has already dropped. That happens when a
client pins one, or sends the result of a dropped tool call.
"""

from collections.abc import Container, Iterable, Sequence

import msgspec

from context_node.state.api.errors import Stale, Unprocessable
from context_node.state.api.results import Rewritten
from context_node.state.apply.archive_positions import bring_back
from context_node.state.apply.checks import check_active, check_no_detour, check_seq
from context_node.state.apply.rewrites import finish_rewrite, restored_item
from context_node.state.shard.commands import PinMessage, StoredMessage
from context_node.state.shard.context import ContextMeta
from context_node.state.shard.shard_state import CommandOutcome, ShardState
from context_node.state.window.stored_items import info_decoder
from context_windows.compaction.compacting import compact, regroup_notes
from context_windows.messages.parts import CALL, CALL_AND_RESULT
from context_windows.window.items import Item, as_message, edited, message_items
from context_windows.window.returns import unit_items, with_unit_items


def pin(state: ShardState, command: PinMessage) -> CommandOutcome:
    """Pin a message so that it stays in the window, or unpin it. If the command is refused, this
    raises `ApiError` and changes nothing."""
    context = state.existing(command)
    check_active(context)
    meta = context.meta
    check_may_pin(meta, command.seq)
    items = context.window.items
    own = [item for item in message_items(items) if item.seq == command.seq]
    if command.pinned and not own:
        items = _with_pinned_unit(items, command.seq, command.restored)
    elif any(item.pinned != command.pinned for item in own):
        items = [
            edited(as_message(item), pinned=command.pinned)
            if item.is_message(command.seq)
            else item
            for item in items
        ]
    else:
        return Rewritten(meta.version), None
    context.window.replace_items(items)
    context.mark_rewritten(meta.version + 1, command.seq, command.seq)
    plan = state.plan(context, command.rules)
    if not own:
        regroup_notes(context.window, plan)
    outcome = compact(context.window, plan)
    bring_back(state, context, command.restored)
    return finish_rewrite(state, context, outcome, "pin")


def check_may_pin(meta: ContextMeta, seq: int) -> None:
    """Check that message `seq` can be pinned, which keeps it in the window. Raises
    `MessageNotFound`, or `Unprocessable` if the message is hidden or not on the chat's current
    branch."""
    check_seq(meta, seq)
    check_no_detour(meta)
    if seq not in meta.branch:
        raise Unprocessable(
            f"Message {seq} is not on the active branch; switch to a branch that has it first.",
            seq=seq,
            head_seq=meta.head_seq,
        )
    if not meta.is_visible(seq):
        raise Unprocessable(f"Message {seq} is hidden from the model; show it first.", seq=seq)


def _with_pinned_unit(
    items: Sequence[Item], seq: int, restored: Sequence[StoredMessage]
) -> list[Item]:
    """Put the dropped message `seq` back into a window, and pin it so that it stays. Returns the
    window's new items.

    `restored` holds the message, along with any tool calls or results that belong to it.
    """
    if not any(each.seq == seq for each in restored):
        raise Stale(f"Message {seq} has just left the window.")
    if not any(map(_has_parts, restored)):
        raise Unprocessable(
            f"Message {seq} cannot be pinned: it has nothing for a model, or only tool results"
            " whose calls are not in the history.",
            seq=seq,
        )
    # Members of the unit that are still in the window are replaced, not duplicated.
    new = with_unit(items, restored, seq)
    if new is None:
        raise Unprocessable(
            f"Message {seq} cannot be pinned: other messages in the window use its tool call ids.",
            seq=seq,
        )
    return new


def _has_parts(message: StoredMessage) -> bool:
    return len(message.skipped) < len(info_decoder.decode(message.info).parts)


def find_unit(rows: Sequence[StoredMessage], seq: int, call_id: str = "") -> list[StoredMessage]:
    """Return message `seq` from `rows`, together with its matching tool calls or results. Providers
    reject a call without its result, and vice versa.

    If the message has several tool calls, `call_id` can select just one. A message that cannot
    appear in a window is returned alone, with all of its parts marked as skipped.
    """
    by_seq = {row.seq: row for row in rows}
    members = unit_items(map(restored_item, rows), seq, call_id)
    if not members and seq in by_seq:
        parts = tuple(range(len(info_decoder.decode(by_seq[seq].info).parts)))
        return [msgspec.structs.replace(by_seq[seq], skipped=parts)]
    return [msgspec.structs.replace(by_seq[item.seq], skipped=item.skipped) for item in members]


def newest_callers(rows: Iterable[StoredMessage], call_ids: Container[str]) -> dict[str, int]:
    """Map each of these tool call ids to the seq of the newest message in `rows` that makes the
    call. `rows` must be sorted by seq."""
    return {
        part.call_id: row.seq
        for row in rows
        for part in info_decoder.decode(row.info).parts
        if part.kind in (CALL, CALL_AND_RESULT) and part.call_id in call_ids
    }


def with_unit(
    items: Sequence[Item], restored: Sequence[StoredMessage], pinned_seq: int = 0
) -> list[Item] | None:
    """Put a dropped message back into a window, and return the window's new entries. Returns None
    if that would make tool call ids clash.

    Args:
        items: The window's current entries.
        restored: The message, with any tool calls and results that belong to it.
        pinned_seq: The message's seq, if it must not be dropped again.
    """
    rows = filter(_has_parts, restored)
    unit = [edited(restored_item(row), skipped=row.skipped) for row in rows]
    return with_unit_items(items, unit, pinned_seq)
