"""Applies the commands for deltas, which this release never proposes. The next one deletes them.

`GrowMessage` adds text to a streaming message. Only 0.2 proposed it, but the frozen logs of 0.3
contain it. It may store mere upper bounds for the tokens that the message has when it is truncated.

`CountCuts` makes those bounds exact. A leader of 0.3 still proposes it for a message that 0.2 left
open. This release keeps the bounds, which at worst truncate the message more than necessary.
"""

from msgspec.structs import replace

from context_node.state.api.errors import MessageNotFound, Stale
from context_node.state.api.results import Appended
from context_node.state.apply.appends import append
from context_node.state.apply.checks import check_active, conflict
from context_node.state.shard.changes import Found
from context_node.state.shard.commands import AppendMessages, CountCuts, GrowMessage
from context_node.state.shard.context import Context, IdRow, rowid
from context_node.state.shard.message_ids import find_revision, with_delta
from context_node.state.shard.open_messages import OPEN_MS
from context_node.state.shard.shard_state import CommandOutcome, ShardState
from context_node.state.shard.splices import spliced
from context_node.state.window.stored_items import encode_info, info_decoder
from context_windows.window.items import message_items


def check_base(
    context: Context, row: IdRow | None, base_version: int, delta_digest: bytes, now_ms: int
) -> Appended | None:
    """Check that a request may add text to a message that is still streaming.

    Returns None if it may. If the request is a retry, returns the original result instead.
    `delta_digest` is the request's hash, used to detect retries.

    Raises `ApiError` if the message is missing or finished, or if its version is not
    `base_version`.
    """
    if row is None:
        raise MessageNotFound("No message of this context has this id; append it first.")
    if (first := find_revision(row, delta_digest)) is not None:
        return Appended(first.seq, first.seq, first.version, first.estimate)
    check_active(context)
    if context.meta.open_message(row.seq, now_ms) is None:
        raise conflict(
            context,
            "The message is sealed, so it cannot grow. Behind a newer message it is sealed"
            f" {OPEN_MS // 60_000} minutes after its last save.",
        )
    if row.version != base_version:
        raise conflict(
            context,
            f"The message was last saved at version {row.version}, not {base_version}; append its"
            " whole content.",
        )
    return None


def grow(state: ShardState, index: int, command: GrowMessage, found: Found) -> CommandOutcome:
    """Apply a command that adds text to a streaming message. If it is refused, this raises
    `ApiError` and changes nothing."""
    context = state.existing(command)
    if context.meta.incarnation != command.incarnation:
        raise conflict(context, "The context was purged, and another one has its id now.")
    message_id = command.message.id or ""
    row = context.fresh_ids.get(message_id) or found.ids.get(message_id)
    first = check_base(context, row, command.base_version, command.delta_digest, state.clock_ms)
    if first is not None:
        return first, None
    assert row is not None
    _, body, info = context.recent_row(row.seq)
    message = replace(command.message, fields=spliced(body, command.fields))
    if context.files and not message.files:  # a delta adds only text
        message = replace(message, files=info_decoder.decode(info).files)
    whole = AppendMessages(
        context.id,
        command.at_ms,
        command.rules,
        (message,),
        found=command.found,
    )
    result, event = append(state, index, whole, found)
    if event is None:
        return result, None  # The message has had this revision before.
    if (opened := context.meta.open_message(row.seq)) is not None:
        opened.has_cut_bounds = command.has_cut_bounds
    row = with_delta(context.fresh_ids[message_id], command.delta_digest)
    state.changes.put_id(context, message_id, row)
    return result, replace(event, is_delta=True)


def count_cuts(state: ShardState, command: CountCuts) -> None:
    """Store how many tokens a streamed message would have if it were truncated to fit a window.
    These exact counts replace the estimates made while the message was growing."""
    context = state.existing(command)
    meta, window = context.meta, context.window
    opened = meta.open_message(meta.open_seq)
    if opened is None or not opened.has_cut_bounds or meta.incarnation != command.incarnation:
        return
    _, body, encoded = context.recent_row(opened.seq)
    info = info_decoder.decode(encoded)
    if info.version != command.base_version:
        raise Stale("The message has just grown.")
    opened.has_cut_bounds = False
    state.touch(context)
    window.unload_closed(opened.seq)
    # Skip items that were recounted for another model, since they no longer use these counts.
    messages = message_items(window.recent)
    own = [item for item in messages if item.seq == opened.seq and item.counts is None]
    costs, counted = ([part.tokens for part in parts] for parts in (info.parts, command.parts))
    # The window must read the same afterwards, so keep the bounds if it already depends on them.
    if costs != counted or any(item.cuts for item in own):
        return
    context.window = window.with_recent(
        [replace(item, parts=command.parts) if item in own else item for item in window.recent]
    )
    stored = encode_info(replace(info, parts=command.parts))
    state.changes.replace_message(context, (rowid(context.ordinal, opened.seq), body, stored))
