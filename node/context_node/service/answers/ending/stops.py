"""Finds the turns that a stop means."""

from context_node.service.answers.content import senders
from context_node.service.answers.shared.stored_answers import StoredAnswers
from context_node.service.lookups import find_copies, find_seq
from context_node.state.api.errors import MessageNotFound
from context_node.state.api.requests import MessageName


async def meant_by_stop(
    history: StoredAnswers, name: MessageName | None, user: str | None
) -> tuple[bool, list[int]]:
    """Return whether a stop means the newest turn, and one question of each waiting turn that it
    means. Without a `name` it means all, as far as its `user` may stop them."""
    turn = history.ref.turn
    waiting = [await history.message(batch[0].seq) for batch in turn.batches]
    is_newest = True
    if name is not None:
        is_newest, seqs = _named(history, name)
        named = [await history.message(each.seq) for each in turn.waiting if each.seq in seqs][:1]
        waiting = [at for at in waiting if named and not senders.is_foreign(at, named[0])]
        if named and turn.state == "running" and not 0 < turn.draft_seq < named[0].seq:
            # The model reads a question that came during a tool at its next step.
            is_newest |= not senders.is_foreign(named[0], await history.message(turn.last.seq))
    if user is not None:
        waiting = [each for each in waiting if senders.is_sender(user, each)]
        is_own = senders.is_sender(user, await history.message(turn.last.seq))
        is_newest &= is_own or not (user or waiting)
    return is_newest, [each.seq for each in waiting]


def _named(history: StoredAnswers, name: MessageName) -> tuple[bool, list[int]]:
    """Return whether a message belongs to the newest turn, and its seq with those of its copies."""
    ref, turn = history.ref, history.ref.turn
    try:
        seq = find_seq(ref.replica, ref.context, name)
    except MessageNotFound:
        return False, []
    seqs = find_copies(ref.replica, ref.context, name) if isinstance(name, str) else [seq]
    branch = ref.meta.tree.branch(turn.last_seq)
    # The questions of later turns may stand before this turn's messages.
    later = {each.seq for each in turn.waiting}
    return any(turn.first.seq <= at and at in branch and at not in later for at in seqs), seqs
