"""Starts another answer to a question, on a new branch."""

from context_node.service.answers.added import Added
from context_node.service.answers.intents import Writer
from context_node.service.answers.messages import Stored
from context_node.service.answers.new_turns import begun, new_turn
from context_node.service.answers.stored_answers import Answer, StoredAnswers
from context_node.service.answers.turn_log import TurnLog
from context_node.state.api.errors import Stale
from context_node.state.api.turns import TurnResult
from context_node.state.apply.checks import conflict


async def regenerate(
    log: TurnLog, history: StoredAnswers, writer: Writer, question: Stored, answer: Answer
) -> TurnResult:
    """Begin a turn in place of `answer`. What was added behind the newest answer, such as a
    question that waits, is copied to the new branch, so that it stays on the page."""
    ref = history.ref
    ref.check_answerable(question)
    if await history.is_inside_earlier_answer(answer):
        raise conflict(
            ref.context,
            "An earlier answer has gone on behind this question, and would leave the page. Ask"
            " the question again, with a new id.",
        )
    if ref.state in ("running", "paused"):
        await log.interrupt(ref, "stopped")
        raise Stale("The stop may have brought an earlier answer back.")
    added = await Added.behind(history, answer, answer.start_seq)
    if not added.has_all_waiting:
        await log.drop_waiting(ref, "stopped")
        added = added.without_waiting()

    kept = answer.before(answer.start_seq)
    turn = new_turn(ref, answer.first, answer.last, writer)
    await log.restart(ref, turn, answer.start_seq, answer=writer.first_form)
    await added.copy(log, ref)
    return begun(ref, question.seq, kept.steps)
