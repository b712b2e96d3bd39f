"""Decides where in the window an answer belongs if it arrives after the user's next question.

Suppose that a user sends B while the model is still answering A. The history stores the order of
arrival: A, B, answer. But the model had not seen B, so the window shows: A, answer, B.

An *aside* is a message that an app appends while a turn is open, such as a reminder or a word from
its staff. After the open question, it would seem to answer that. Directly before it, a "Yes" would
seem to answer the aside. So the window shows it before the answer to which the user has replied.
"""

from itertools import dropwhile, takewhile

import msgspec

from context_node.state.shard.context import Context, ContextMeta
from context_windows.compaction import previous_rules
from context_windows.messages.parts import CALL, CALL_AND_RESULT, RESULT
from context_windows.preparation.prepared_messages import PreparedMessage
from context_windows.window.items import SYSTEM_ROLES, MessageItem, message_items
from context_windows.window.synthetic_items import ListItem, MarkerItem, SummaryItem


def unread_question(meta: ContextMeta, window_version: int) -> int:
    """Return the seq of the first message that the user sent while the model was already answering,
    or 0 if there is none.

    `window_version` is the version that the context had when the model's prompt was built.
    """
    for seq, version in meta.history.questions:
        if version > window_version and seq in meta.branch:
            return seq
    return 0


def aside_position(context: Context, seq: int, revision: int) -> int:
    """Return the message before which the window shows an aside, given the open question `seq`.
    Returns 0 if that is 0."""
    turn = context.meta.turn
    if turn is None or not seq or previous_rules.apply_to(revision, up_to=5):
        return seq
    # A question that waits may reply to the running answer, whose text is not in the window yet.
    if turn.state in ("running", "paused"):
        seq = min(seq, turn.first.seq)
    window = context.window
    earlier = reversed(window.items[: window.question_position(seq) or 0])
    unbroken = [*takewhile(lambda item: type(item) not in (ListItem, SummaryItem), earlier)]
    seen = [item for item in message_items(unbroken) if not item.precedes]
    # An answer may have several messages, such as its reasoning and its text.
    from_answer = dropwhile(lambda item: item.role != "assistant", seen)
    answer = takewhile(lambda item: item.role == "assistant", from_answer)
    return min([item.seq for item in answer], default=seq)


def open_question(context: Context, message: PreparedMessage) -> int:
    """Return the oldest question that an aside must not follow, or 0 if `message` is no aside."""
    meta, turn = context.meta, context.meta.turn
    if turn is None or message.role in ("user", "tool", *SYSTEM_ROLES):
        return 0
    if message.window_version is not None:  # Its model has read the question.
        return 0
    if any(part.kind in (CALL, RESULT, CALL_AND_RESULT) for part in message.parts):
        return 0
    # An app may give a paused call its result without the turn, and then go on by itself.
    is_paused = turn.state == "paused" and bool(context.window.waiting)
    if not (turn.waiting or turn.state == "running" or is_paused):
        return 0
    asked = turn.waiting or (turn.last,)
    # After a question that was appended without a turn, the message may be the answer to that.
    later = [seq for seq, _ in meta.history.questions if seq > asked[-1].seq]
    has_gone_on = any(seq in meta.branch for seq in later)
    # After a call that was appended without a turn, it is the end of the app's own answer.
    newer = [item for item in context.window.items if item.seq > turn.tip_seq]
    has_gone_on |= any(item.call_ids() for item in newer)
    return 0 if has_gone_on or turn.tip_seq not in meta.branch else asked[0].seq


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
