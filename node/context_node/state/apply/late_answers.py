"""Decides where in the window an answer belongs if it arrives after the user's next question.

Suppose that a user sends B while the model is still answering A. The history stores the order of
arrival: A, B, answer. But the model had not seen B, so the window shows: A, answer, B.
"""

import msgspec

from context_node.state.shard.context import Context, ContextMeta
from context_windows.window.items import SYSTEM_ROLES, MessageItem
from context_windows.window.synthetic_items import MarkerItem


def unread_question(meta: ContextMeta, window_version: int) -> int:
    """Return the seq of the first message that the user sent while the model was already answering,
    or 0 if there is none.

    `window_version` is the version that the context had when the model's prompt was built.
    """
    for seq, version in meta.history.questions:
        if version > window_version and seq in meta.branch:
            return seq
    return 0


def later_question(context: Context, window_version: int, first_seq: int) -> int:
    """Check whether the user asked a second question while the model was answering the first.
    Returns the second question's seq, so that the answer can be placed before it, or else 0.

    Args:
        window_version: Identifies the window that the model was given.
        first_seq: The seq of the first message now being appended.
    """
    meta, window = context.meta, context.window
    seq = unread_question(meta, window_version)
    if not 0 < seq < first_seq or (position := window.question_position(seq)) is None:
        return 0
    if (meta.tree.parent(seq), window_version) in meta.history.questions:
        return seq  # The earlier question may have left the window since.
    # Some apps read the window, add the question themselves, and append both afterwards. Then the
    # window that they read did not wait for an answer.
    said = (item for item in reversed(window.items[:position]) if item.role not in SYSTEM_ROLES)
    last = next(said, None)
    if type(last) is MarkerItem:
        return seq  # It stands for a result, which waits for an answer.
    if type(last) is not MessageItem:
        return 0
    if last.role != "assistant" or last.has_links() or last.precedes == seq:
        return seq
    is_first_part = msgspec.json.decode(last.original).get("window_version") == window_version
    return seq if is_first_part else 0
