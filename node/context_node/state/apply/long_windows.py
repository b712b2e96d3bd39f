"""Detects Raft commands that would block the event loop for too long, because they process a long
window, large instructions or large tool definitions (promise S1 in docs/promises.md)."""

from collections.abc import Sequence

from context_node.state.apply.late_answers import unread_question
from context_node.state.shard.commands import (
    AppendMessages,
    Command,
    CopyPolicy,
    EraseMessage,
    FinishLoad,
    PinMessage,
    PutConfig,
    PutPolicyCommand,
    RebuildWindow,
    ReportUsage,
    RewriteWindow,
    StoredMessage,
    SwitchBranch,
    WithdrawQuotes,
    returning,
)
from context_node.state.shard.context import (
    LONG_BYTES,
    LONG_ITEMS,
    Context,
    ContextMeta,
    messages_budget,
)
from context_node.state.shard.shard_state import ShardState
from context_windows.compaction.plan import free_tokens
from context_windows.messages.parts import MEDIA, TEXT
from context_windows.preparation.prepared_messages import PreparedMessage
from context_windows.window.speakers import speaker_in
from context_windows.window.window import Window

WindowCommand = (
    AppendMessages
    | EraseMessage
    | FinishLoad
    | PinMessage
    | PutConfig
    | RebuildWindow
    | ReportUsage
    | RewriteWindow
    | SwitchBranch
    | WithdrawQuotes
)
"""The command types that may have to process a context's entire window, and so can be slow to
apply."""

LONG_PARTS = 4
"""If copying or restoring a context takes more than this many Raft log entries, its window is
processed in a worker thread, so as not to block the event loop."""

LARGE_PREAMBLE_BYTES = 128 << 10


def has_large_preamble(command: Command) -> bool:
    """Return whether a Raft command sets instructions and tool definitions so large that processing
    them would block the event loop."""
    if type(command) is CopyPolicy or type(command) is PutPolicyCommand:
        return command.record.size_bytes > LARGE_PREAMBLE_BYTES
    if type(command) is not PutConfig or (change := command.preamble) is None:
        return False
    return len(change.instructions or b"") + len(change.tools or b"") > LARGE_PREAMBLE_BYTES


def has_long_history(meta: ContextMeta) -> bool:
    """Return whether a context has so many messages or bytes that processing its window might block
    the event loop."""
    return meta.last_seq > LONG_ITEMS or meta.history.size_bytes > LONG_BYTES


def has_long_window(state: ShardState, context: Context | None, command: WindowCommand) -> bool:
    """Return whether applying a command may involve processing a window so large that it would
    block the event loop."""
    if context is None:
        load = state.uploads.get(command.name.encode()) if type(command) is FinishLoad else None
        return load is not None and (load.last_seq > LONG_ITEMS or load.parts > LONG_PARTS)
    if not has_long_history(context.meta):
        return False
    window = context.window
    if type(command) is not AppendMessages:
        return _is_long(window, returning(command))
    if command.parent is not None and command.parent.seq != context.meta.head_seq:
        return _is_long(window, command.parent.messages)
    if not _is_long(window):
        return False
    messages, items_max = command.messages, command.rules.window_items_max
    meta = context.meta
    if command.served_budget is not None:
        return True
    if any(_stands_inside(meta, each) or _has_new_speaker(window, each) for each in messages):
        return True
    # A plain append works on the whole window only if it triggers a compaction.
    plan = context.plan or state.build_plan(meta.config, messages_budget(meta), command.rules)
    free = free_tokens(window, plan)
    if command.extra_tokens is not None:
        free -= max(0, command.extra_tokens - min(meta.window.extras))
    return window.count + len(messages) > items_max or sum([m.tokens for m in messages]) > free


def _is_long(window: Window, more: Sequence[StoredMessage] = ()) -> bool:
    """Return whether a window, together with the messages in `more`, is too large to process on the
    event loop."""
    # Bodies are left out only of large commands, so a missing body counts as large.
    size = window.size_bytes + sum([len(each.body) or LONG_BYTES for each in more])
    return window.count + len(more) > LONG_ITEMS or size >= LONG_BYTES


def _has_new_speaker(window: Window, message: PreparedMessage) -> bool:
    """Return whether a message may give all user messages of the window a label."""
    if window.has_labels or message.role != "user" or message.hidden:
        return False
    is_said = any(part.kind in (TEXT, MEDIA) for part in message.parts)
    sender = speaker_in(b"{%b}" % message.fields) if is_said else None
    return sender is not None and sender.digest != window.speakers


def _stands_inside(meta: ContextMeta, message: PreparedMessage) -> bool:
    """Return whether a message will go into the middle of the window instead of at its end. This
    happens when it updates an earlier message, or answers a question that is no longer the
    latest."""
    for opened in meta.opened:
        if opened.id == message.id:
            return opened.seq != meta.open_seq and meta.is_visible(opened.seq)
    answered = message.window_version
    return answered is not None and unread_question(meta, answered) > 0
