"""Puts an app's passages into the window, and takes them out when their answer ends."""

from context_node.state.apply.unread_questions import unread_questions
from context_node.state.shard.commands import Rules
from context_node.state.shard.context import Context
from context_node.state.shard.shard_state import ShardState
from context_node.state.shard.turns import Passages, Turn
from context_windows.compaction.compacting import compact
from context_windows.window.blocks import has_message, with_block
from context_windows.window.synthetic_items import stored_block
from context_windows.window.window import Window


def add_passages(state: ShardState, context: Context, passages: Passages, rules: Rules) -> None:
    """Put the block before its question, in place of any earlier one, and make room for it."""
    meta, window, seq = context.meta, context.window, passages.question_seq
    meta.version += 1
    meta.had_passages = True
    items = [item for item in window.items if not item.is_passages()]
    if passages.body and has_message(items, seq):
        block = stored_block(seq, passages.body, passages.tokens, (), (meta.version, 2), ())
        items = with_block(items, block)
    window.replace_items(items)
    outcome = compact(window, state.plan(context, rules))
    unread = unread_questions(meta, rules.compaction_revision)
    state.note_rewrite(context, outcome, "append", unread=unread)


def drop_stale_passages(window: Window, question_seq: int, turn: Turn | None) -> bool:
    """Remove the passages for this question, unless the turn is still answering it. Returns whether
    it has."""
    is_going_on = turn is not None and turn.state in ("running", "paused")
    if turn is not None and is_going_on and turn.first.seq <= question_seq <= turn.last.seq:
        return False
    window.replace_items([item for item in window.items if not item.is_passages()])
    return True
