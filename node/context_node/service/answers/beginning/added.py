"""Keeps on the page what was added behind an answer, when that answer goes on on a new branch."""

from collections.abc import Sequence

import msgspec
from msgspec.structs import replace

from context_node.service.answers.content import marks
from context_node.service.answers.content.answer_search import Answer
from context_node.service.answers.content.messages import Stored
from context_node.service.answers.entries.turn_log import TurnLog
from context_node.service.answers.shared.context_ref import ContextRef
from context_node.service.answers.shared.copies import Copier
from context_node.service.answers.shared.stored_answers import StoredAnswers
from context_node.state.api.marks import ENDING, JOINED, TURN
from context_node.state.api.requests import Append
from context_node.state.shard.turns import Caller, Question
from context_windows.preparation.new_messages import NewMessage


class Added(msgspec.Struct, frozen=True):
    """The messages that a new branch would take off the page, and the questions that wait."""

    asides: Sequence[Stored]
    """Those that the window shows before the answer's question."""
    others: Sequence[Stored]
    waiting: Sequence[Question]
    callers: Sequence[Caller] = ()
    staying: Sequence[Question] = ()
    """Those of `waiting` that stand between the answer's question and the cut."""

    @classmethod
    async def behind(cls, history: StoredAnswers, answer: Answer, cut_seq: int) -> Added:
        """Find them for a branch that leaves the messages from `cut_seq` on behind."""
        ref = history.ref
        with ref.unchanged():
            added = await history.added_behind(answer, cut_seq) or []
            asides, others = await history.in_window_order(added, answer.last.seq)
        if (turn := ref.newest) is None:
            return cls(asides, others, ())
        waiting = (*turn.dropped, *turn.waiting) if turn.last == answer.last else turn.waiting
        between = [each for each in waiting if answer.last.seq < each.seq < cut_seq]
        staying = [each for each in between if each.seq in ref.meta.branch]
        return cls(asides, others, waiting, turn.waiting_callers, staying)

    @property
    def has_all_waiting(self) -> bool:
        kept = {each.seq for each in self.others} | {each.seq for each in self.staying}
        return {each.seq for each in self.waiting} <= kept

    def without_waiting(self) -> Added:
        return replace(self, waiting=(), callers=(), staying=())

    async def copy(self, log: TurnLog, ref: ContextRef) -> None:
        """Store the copies after the draft of the turn that has just begun. A question that stands
        before the cut needs none, and waits as it is."""
        if self.asides:
            await log.add_asides(ref, Append(_copies(ref, self.asides)))
        copies, first_seq = _copies(ref, self.others), ref.meta.last_seq + 1
        waiting = {each.seq: each for each in self.waiting if each.seq in ref.meta.branch}
        earlier = {question.seq: question for question in self.waiting}
        for seq, (copy, original) in enumerate(zip(copies, self.others, strict=True), first_seq):
            if original.seq in earlier:
                waiting[original.seq] = replace(earlier[original.seq], seq=seq, id=str(copy.id))
        if copies or waiting:
            moved = [
                replace(at, seq=waiting[at.seq].seq) for at in self.callers if at.seq in waiting
            ]
            await log.add_waiting(ref, [*waiting.values()], Append(copies), moved)


def _copies(ref: ContextRef, originals: Sequence[Stored]) -> list[NewMessage]:
    """Return copies of messages. The ending of a question among them names that question's copy."""
    copier = Copier(ref)
    ids = {each.name: copier.next_id(each.name) for each in originals}
    copies = []
    for stored in originals:
        copy = copier.copy(stored, ids[stored.name])
        named = {TURN: stored.marks.turn, JOINED: stored.marks.joined}
        if own := {field: ids[id] for field, id in named.items() if id in ids}:
            copy = marks.with_marks(copy, own | {ENDING: "stopped"})
        copies.append(copy)
    return copies
