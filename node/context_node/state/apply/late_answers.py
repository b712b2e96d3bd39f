"""Finds the place of an answer that arrives after the user's next question.

A user sends A and then B, and the answer to A comes last. Its `window_version` says that the model
has not read B, so the window is A, the answer, B. The history keeps the order of arrival.
"""

import msgspec

from context_node.state.shard.context import Context, ContextMeta
from context_windows.window.items import SYSTEM_ROLES, MessageItem
from context_windows.window.synthetic_items import MarkerItem


def unread_question(meta: ContextMeta, window_version: int) -> int:
    """Return the seq of the first user message on the active branch that arrived after
    `window_version`, or 0."""
    for seq, version in meta.history.questions:
        if version > window_version and seq in meta.branch:
            return seq
    return 0


def later_question(context: Context, window_version: int, first_seq: int) -> int:
    """Find the place for an answer when the user wrote again while the model was working. Return
    the seq of the user message before which the answer belongs, or 0 for the window's end. The
    model read the window at `window_version`, and the append begins at `first_seq`."""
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
