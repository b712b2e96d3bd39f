"""Starts another answer to a question, on a new branch."""

from context_node.service.answers.beginning import other_people, payers
from context_node.service.answers.beginning.added import Added
from context_node.service.answers.beginning.new_turns import begun, new_turn
from context_node.service.answers.content import senders
from context_node.service.answers.content.answer_search import Answer
from context_node.service.answers.content.messages import Stored
from context_node.service.answers.entries.turn_log import TurnLog
from context_node.service.answers.shared.intents import Writer
from context_node.service.answers.shared.stored_answers import StoredAnswers
from context_node.service.answers.shared.whole_answers import whole_answer
from context_node.state.api.errors import Stale
from context_node.state.api.turns import TurnResult
from context_node.state.apply.checks import conflict

NO_ANSWER = "This message answers no question, so it cannot be regenerated."


async def regenerate(
    log: TurnLog,
    history: StoredAnswers,
    writer: Writer,
    question: Stored,
    answer: Answer,
    is_retry: bool = False,
) -> TurnResult:
    """Begin a turn in place of `answer`. What was added behind the newest answer, such as a
    question that waits, is copied to the new branch, so that it stays on the page."""
    ref = history.ref
    added = await make_room(log, history, writer, question, answer, answer.start_seq, is_retry)
    kept = answer.before(answer.start_seq)
    turn = new_turn(ref, answer.first, answer.last, writer)
    with payers.counting(ref, not is_retry):
        await log.restart(ref, turn, answer.start_seq, answer=writer.first_form)
    await added.copy(log, ref)
    return begun(ref, question.seq, kept.steps)


async def require_part_of(history: StoredAnswers, seq: int, question: Stored) -> None:
    """Raise `VersionConflict` if a regeneration names a message that the app has appended after a
    question's answer. It would replace that answer, and leave the message."""
    named = await history.message(seq)
    if named.role != "assistant" or named.marks.turn is not None or named.is_erased:
        return
    own = {message.seq for message in await whole_answer(history, seq)}
    if own.isdisjoint(step.seq for step in (await history.answer(question, seq)).messages):
        raise conflict(history.ref.context, NO_ANSWER)


async def make_room(
    log: TurnLog,
    history: StoredAnswers,
    writer: Writer,
    question: Stored,
    answer: Answer,
    first_seq: int,
    is_retry: bool,
) -> Added:
    """Prepare a branch that leaves the messages of `answer` from `first_seq` on behind: check its
    sender and the limits, and end the turns in its way. Returns what to copy to it."""
    ref = history.ref
    ref.check_answerable(question)
    if await history.is_inside_earlier_answer(answer):
        raise conflict(
            ref.context,
            "An earlier answer has gone on behind this question, and would leave the page. Ask"
            " the question again, with a new id.",
        )
    is_newest = ref.newest is not None and ref.turn.last == answer.last
    waiting = [each.seq for each in ref.turn.waiting] if is_newest else []
    shared_seq = ref.meta.tree.branch(first_seq).shared_seq(ref.meta.branch)
    cut_seq, is_checked = min(shared_seq, first_seq - 1), writer.user is not None
    await other_people.require_none_after(history, cut_seq, question.sender, is_checked, waiting)
    if ref.state == "running":
        with ref.unchanged():
            running = await history.message(ref.turn.last.seq)
        if not senders.is_sender(writer.user, running):
            raise conflict(ref.context, "Somebody else's answer is running. Try again after it.")
    # A refusal must come before any stop, so this looks ahead at what the branch would drop.
    has_queue = ref.newest is not None and bool(ref.turn.waiting)
    if has_queue and not (await Added.behind(history, answer, first_seq)).has_all_waiting:
        await other_people.require_none_waiting(history, writer.user)
    await (payers.admit_call if is_retry else payers.admit_answer)(ref, question.sender)
    if ref.state in ("running", "paused"):
        await log.interrupt(ref, "stopped")
        raise Stale("The stop may have brought an earlier answer back.")
    added = await Added.behind(history, answer, first_seq)
    if not added.has_all_waiting:
        # Once more, because a switch of the branch may have come while the limits were asked.
        await other_people.require_none_waiting(history, writer.user)
        await log.drop_waiting(ref, "stopped")
        added = added.without_waiting()
    return added
