"""Keeps a context's record of the messages that lack a check."""

from msgspec.structs import replace

from context_node.state.shard.context import ContextMeta
from context_node.state.shard.screening import FLAGS
from context_node.state.shard.turns import TurnChange
from context_windows.preparation.prepared_messages import PreparedMessage


def note_user_message(
    meta: ContextMeta, seq: int, message: PreparedMessage, *, is_new: bool
) -> None:
    """Record the checks that a message with the role `user` needs, once it has its seq. A copy
    lacks what its origin lacks, and an open message that has changed needs its guard again."""
    screening, questions = meta.history.screening, meta.history.questions
    is_question = not is_new or (bool(questions) and questions[-1][0] == seq)
    if not is_question:
        return
    pending, origin = screening.pending, message.copy_of
    previous_seq = questions[-2][0] if is_new and len(questions) > 1 else 0
    for check, flag in FLAGS.items():
        is_inherited = is_new and origin > 0 and origin in pending.of(check)
        has_changed = not is_new and check == "guard" and screening.has_guard
        if message.checks & flag or is_inherited or has_changed:
            pending = pending.with_question(check, seq, previous_seq)
    meta.history.screening = replace(screening, pending=pending)


def note_turn(meta: ContextMeta, change: TurnChange) -> None:
    """Record what a turn's writer has passed, and whether it has a guard."""
    screening = meta.history.screening
    if change.passed is not None:
        screening = replace(screening, pending=screening.pending.without(change.passed))
    if change.new.state == "running":
        screening = replace(screening, has_guard="guard" in change.new.checks)
    meta.history.screening = screening
