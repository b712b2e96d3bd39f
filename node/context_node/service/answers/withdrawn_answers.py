"""Takes an answer back, or rejects a question, because the app's own guard has objected.

The messages stay in the history for the app's staff. They get the mark `withdrawn`, which takes an
answer off all pages, and they are hidden from the model. Each step can be repeated, so a retry
completes a withdrawal that was interrupted.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial

from context_node.cluster.replication.command_needs import id_rows
from context_node.service.answers.context_ref import ContextRef
from context_node.service.answers.messages import Stored
from context_node.service.answers.stored_answers import StoredAnswers
from context_node.service.answers.turn_log import TurnLog
from context_node.service.lookups import find_context, find_seq, next_copy_id
from context_node.service.routing import On, Operations, write
from context_node.state.api.errors import Unprocessable
from context_node.state.api.marks import KEPT
from context_node.state.api.requests import Append, MessageName, PatchMetadata
from context_node.state.api.turns import Withdrawing
from context_node.state.apply.checks import check_active
from context_windows.messages.audience import AUDIENCE, WITHDRAWN
from context_windows.messages.parts import CALL, CALL_AND_RESULT, RESULT, part_kind
from context_windows.preparation.new_messages import NewMessage

NOTE = "The app has withdrawn an earlier answer, so it is left out of this chat."


@dataclass(kw_only=True, eq=False)
class WithdrawnAnswers(Operations):
    log: TurnLog

    @write(On.SHARD_LEADER)
    async def withdraw(self, context_id: str, name: MessageName, how: Withdrawing) -> list[int]:
        """Withdraw the answer that has the message `name`, or that answers it. Returns the seqs of
        all messages that no model reads any more."""
        async with self.write_locks.hold(context_id):
            replica, context = await find_context(self.shards, context_id)
            check_active(context)
            ref, seq = ContextRef(replica, context_id), find_seq(replica, context, name)
            question = await StoredAnswers(self.log.histories, ref).question(seq)
            with_question = question.seq == seq if how.with_question is None else how.with_question
            await self.mark(ref, seq, how.reason)  # No page gets another word.
            await self.write_locks.repeat(context_id, partial(self._stop, ref, seq))
            answer = await self.mark(ref, seq, how.reason)
            if not (answer or with_question):
                raise Unprocessable(f"The question {name} has no answer.", field="message")
            if with_question:
                await self._patch(ref, question, how.reason)
            seqs = [question.seq] * with_question + [each.seq for each in answer]
            await self.log.writes.hide_all(context_id, seqs)
            tell = partial(self._tell_model, ref, answer, has_question=not with_question)
            await self.write_locks.repeat(context_id, tell)
            return seqs

    async def mark(self, ref: ContextRef, seq: int, reason: str) -> list[Stored]:
        """Take an answer off all pages, and return its messages. Hold the context's lock."""
        answer = await self._answer(ref, seq)
        for message in reversed(answer):
            await self._patch(ref, message, reason)
        return answer

    async def _answer(self, ref: ContextRef, seq: int) -> list[Stored]:
        """Return all messages of an answer, however many it has."""
        history = StoredAnswers(self.log.histories, ref)
        question = await history.question(seq)
        answer = await history.answer(question, seq)
        if not answer.messages:
            return []
        name, last_seq = answer.newest.marks.turn, answer.newest.seq
        if name is None:
            return [*answer.messages]
        ranges = ref.meta.tree.branch(last_seq).between(answer.first.seq, last_seq)
        return [each for each in await history.within(ranges) if each.marks.turn == name]

    async def _patch(self, ref: ContextRef, message: Stored, reason: str) -> None:
        if not message.is_erased and message.withdrawal != reason:
            patch = PatchMetadata({WITHDRAWN: reason})
            await self.log.writes.patch_message_metadata(ref.id, message.seq, patch)

    async def _stop(self, ref: ContextRef, seq: int) -> None:
        """Stop the turn if it is this answer's, or drop its question if that still waits."""
        if (turn := ref.newest) is None:
            return
        if any(each.seq == seq for each in turn.waiting):
            await self.log.drop_waiting(ref, "stopped", [seq])
        elif any(each.seq == turn.last_seq for each in await self._answer(ref, seq)):
            if turn.state in ("running", "paused"):
                await self.log.interrupt(ref, "stopped")
            elif turn.state == "abandoned":
                await self.log.forget_writer(ref)
            await self.log.close_draft(ref)

    async def _tell_model(
        self, ref: ContextRef, answer: Sequence[Stored], *, has_question: bool
    ) -> None:
        """Append the calls that have run without their words, or the model would make them again.
        A question that stays gets a note, so that it does not look open."""
        if not answer or answer[-1].seq not in ref.meta.branch:
            return
        id = f"withdrawn-{answer[0].seq}"
        added = [copy for each in answer if (copy := _calls_of(ref, each)) is not None]
        if not (added or has_question) or id_rows(ref.context, [id], ref.replica.store):
            return
        note = NewMessage("system", [{"type": "text", "text": NOTE}], {KEPT: True}, id=id)
        append = Append([*added, note])
        if ref.state in ("running", "paused"):
            await self.log.add_asides(ref, append)
        else:
            await self.log.appends.append(ref.id, append)


def _calls_of(ref: ContextRef, message: Stored) -> NewMessage | None:
    """Return a message's calls and results for the model. An erasure finds the copy by its id."""
    parts = [at for at in message.parts if part_kind(at) in (CALL, RESULT, CALL_AND_RESULT)]
    if not parts:
        return None
    id = next_copy_id(ref.replica, ref.context, message.name)
    return NewMessage(
        message.role, parts, {AUDIENCE: "model", KEPT: True}, id=id, file_key=message.file_key
    )
