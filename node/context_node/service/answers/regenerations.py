"""Starts another answer to a question, on a new branch."""

from collections.abc import Sequence

from msgspec.structs import replace

from context_node.service.answers import marks
from context_node.service.answers.context_ref import ContextRef
from context_node.service.answers.intents import Writer
from context_node.service.answers.messages import Stored
from context_node.service.answers.new_turns import begun, new_turn
from context_node.service.answers.stored_answers import Answer, StoredAnswers
from context_node.service.answers.turn_log import TurnLog
from context_node.service.lookups import next_copy_id
from context_node.state.api.errors import Stale
from context_node.state.api.marks import ENDING, JOINED, TURN
from context_node.state.api.requests import Append
from context_node.state.api.turns import TurnResult
from context_node.state.apply.checks import conflict
from context_node.state.shard.turns import Question
from context_windows.preparation.new_messages import NewMessage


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
    with ref.unchanged():
        added = await history.added_behind(answer)
        asides, added = await history.in_window_order(added, answer.last.seq)
    waiting_seqs = {each.seq for each in ref.turn.waiting} if ref.newest else set()
    next_caller = ref.turn.next_caller if ref.newest else None
    if waiting_seqs - {each.seq for each in added}:
        await log.drop_waiting(ref, "stopped")
        waiting_seqs = set()

    kept = answer.before(answer.start_seq)
    turn = new_turn(ref, answer.first, answer.last, writer)
    await log.restart(ref, turn, answer.start_seq, answer=writer.first_form)
    if asides:
        await log.add_asides(ref, Append(_copies(ref, asides)))
    if added:
        copies = _copies(ref, added)
        seqs = range(ref.meta.last_seq + 1, ref.meta.last_seq + 1 + len(added))
        waiting = [
            Question(seq, str(copy.id))
            for seq, copy, original in zip(seqs, copies, added, strict=True)
            if original.seq in waiting_seqs
        ]
        await log.add_waiting(ref, waiting, Append(copies), next_caller if waiting else None)
    return begun(ref, question.seq, kept.steps)


def _copies(ref: ContextRef, originals: Sequence[Stored]) -> list[NewMessage]:
    """Return copies of messages. The ending of a question among them names that question's copy."""
    ids = {each.name: next_copy_id(ref.replica, ref.context, each.name) for each in originals}
    copies = []
    for stored in originals:
        copy = stored.as_new()
        named = {TURN: stored.marks.turn, JOINED: stored.marks.joined}
        if own := {field: ids[id] for field, id in named.items() if id in ids}:
            copy = marks.with_marks(copy, own | {ENDING: "stopped"})
        is_hidden = ref.is_hidden(stored.seq)
        copies.append(replace(copy, id=ids[stored.name], pinned=stored.is_pinned, hidden=is_hidden))
    return copies
