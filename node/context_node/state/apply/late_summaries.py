"""Recognizes a summary that was written before an erasure, but arrives after it.

It must not be stored, because the erasure would have removed it a moment earlier. Only an erasure
of revision 7 or later records what these rules need.
"""

from context_node.state.shard.commands import RewriteWindow
from context_node.state.shard.context import ContextMeta
from context_windows.messages.parts import PROVIDER_SUMMARY
from context_windows.preparation.prepared_messages import PreparedMessage


def is_late_summary(meta: ContextMeta, command: RewriteWindow) -> bool:
    """Whether a client's replacement may repeat an erased message. One with `if_version` cannot,
    because an erasure after that version is a conflict."""
    is_checked = command.if_version is not None
    if is_checked or not command.replacement or command.rules.compaction_revision <= 6:
        return False
    # A replacement of the whole window names no message that its writer has seen.
    first, seen_seq = command.covers or (1, command.through_seq or 0)
    last, branch = seen_seq or meta.head_seq, meta.branch
    return any(
        first <= erasure.seq <= last and erasure.seq in branch and erasure.may_follow_read(seen_seq)
        for erasure in meta.history.erasures
    )


def has_late_summary(
    meta: ContextMeta, seq: int, message: PreparedMessage, opened_version: int, revision: int
) -> bool:
    """Whether the answer `seq` has a provider's summary that may repeat an erased or hidden
    message. `opened_version` is the context's version after the answer's first save, or 0 if this
    is it."""
    if revision <= 6 or all(part.kind != PROVIDER_SUMMARY for part in message.parts):
        return False
    version = (opened_version or None) if message.window_version is None else message.window_version
    # Hiding has taken the summaries that were there already out of the window.
    hidden = () if version is None else meta.hidden()
    has_read_hidden = any(at.version > (version or 0) and at.newest_seq for at in hidden)
    return has_read_hidden or may_have_read_erased(meta, seq, version)


def may_have_read_erased(meta: ContextMeta, seq: int, window_version: int | None) -> bool:
    """Whether the model that has written message `seq` may have read an erased message. Without
    the version of its window, it is taken to have seen the message before its own."""
    history = meta.history
    if window_version is not None:
        return window_version < history.erased_version
    return any(erasure.may_follow_read(meta.tree.parent(seq)) for erasure in history.erasures)
