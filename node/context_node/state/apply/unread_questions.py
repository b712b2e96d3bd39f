"""Names the questions that the running turn's model does not get.

They stand at the end of the window, so each step of the answer is inserted before them. That must
not count as a change to what the model has read, or Claude would lose its thinking.
"""

from collections.abc import Collection

from context_node.state.shard.context import Context, ContextMeta
from context_windows.compaction import previous_rules
from context_windows.compaction.explanations import without_unread
from context_windows.window.extents import Edited, Unchanged, held_ranges


def unread_questions(meta: ContextMeta, revision: int, first_seq: int = 0) -> set[int] | None:
    """`first_seq` is the first that the leader has named, which may no longer wait, or 0. Returns
    None if no turn is running, and under rules that make no difference for such questions."""
    if meta.turn is None or meta.turn.state != "running":
        return None
    if previous_rules.apply_to(revision, up_to=6):
        return None
    later = [seq for seq, _ in meta.history.questions if 0 < first_seq <= seq]
    return {*later, *[question.seq for question in meta.turn.waiting]}


def is_followed_only_by(context: Context, seq: int, unread: Collection[int] | None) -> bool:
    """Whether nothing but these questions came after a message, before the present command."""
    if not unread or (before := context.window.extents) is None:
        return False
    match without_unread(before, unread)[-1:]:
        case [Unchanged(_, last) | Edited(last)] if last == seq:
            return True
    # A blank draft was in no window, so a comparison of the windows shows where it has joined.
    return not any(first <= seq <= last for first, last in held_ranges(before))
