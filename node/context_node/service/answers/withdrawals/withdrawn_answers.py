"""Takes an answer back, or rejects a question, because the app's own guard has objected.

The messages stay in the history for the app's staff. They get the mark `withdrawn`, which takes an
answer off all pages, and they are hidden from the model. Each step can be repeated, so a retry
completes a withdrawal that was interrupted.
"""

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial

from context_node.service.answers.content.messages import Stored
from context_node.service.answers.entries.turn_log import TurnLog
from context_node.service.answers.shared.context_ref import ContextRef
from context_node.service.answers.shared.stored_answers import StoredAnswers
from context_node.service.answers.withdrawals import withdrawal_rules
from context_node.service.answers.withdrawals.kept_calls import KeptCalls
from context_node.service.lookups import find_context, find_seq
from context_node.service.routing import On, Operations, write
from context_node.state.api.errors import Unprocessable
from context_node.state.api.requests import MessageName, PatchMetadata
from context_node.state.api.turns import Withdrawing
from context_node.state.apply.checks import check_active
from context_node.state.shard.turns import WAITING_MAX
from context_windows.messages.audience import WITHDRAWN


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
            rejected = [question] if withdrawal_rules.takes_question(how, seq, question) else []
            seqs = await self._withdraw(ref, seq, how.reason, rejected)
            if not seqs:
                raise Unprocessable(f"The question {name} has no answer.", field="message")
            return seqs

    @asynccontextmanager
    async def by_writer(
        self, ref: ContextRef, token: str, how: Withdrawing | None
    ) -> AsyncIterator[None]:
        """Withdraw a writer's own answer around its last write, which may have tools' results. Hold
        the context's lock."""
        if how is None or not (seq := _newest_seq(ref, token)):
            yield
            return
        await self._mark(ref, seq, how.reason)
        try:
            yield
        finally:  # A stop may have come first.
            check_active(ref.context)
            questions = await self._questions(ref, seq, how)
            await self._withdraw(ref, seq, how.reason, questions)

    async def _withdraw(
        self, ref: ContextRef, seq: int, reason: str, questions: Sequence[Stored]
    ) -> list[int]:
        await self._mark(ref, seq, reason)  # No page gets another word.
        await self.write_locks.repeat(ref.id, partial(self._stop, ref, seq))
        answer = await self._mark(ref, seq, reason)
        for question in questions:
            await self._patch(ref, question, reason)
        seqs = [each.seq for each in (*questions, *answer)]
        await self.log.writes.hide_all(ref.id, seqs)
        await KeptCalls(self.log, ref).add(answer, has_question=not questions)
        return seqs

    async def _questions(self, ref: ContextRef, seq: int, how: Withdrawing) -> list[Stored]:
        """Return the questions that the writer of message `seq` rejects, in order."""
        if not how.with_question:
            return []
        history, branch = StoredAnswers(self.log.histories, ref), ref.meta.tree.branch(seq)
        last, name = await history.question(seq), (await history.message(seq)).marks.turn
        first_seq = (
            last.seq if name in (None, last.name) else find_seq(ref.replica, ref.context, name)
        )
        asked = await history.within(branch.between(first_seq, last.seq - 1))
        if how.with_unanswered:
            earlier = await history.within(branch.before(first_seq, WAITING_MAX))
            later = await history.within(branch.between(first_seq, seq))
            asked = [*withdrawal_rules.unanswered([*earlier, *later], first_seq, name), *asked]
        return withdrawal_rules.rejected_with(last, asked)

    async def _mark(self, ref: ContextRef, seq: int, reason: str) -> list[Stored]:
        """Take an answer off all pages, and return its messages."""
        answer = await StoredAnswers(self.log.histories, ref).whole_answer(seq)
        for message in reversed(answer):
            await self._patch(ref, message, reason)
        return answer

    async def _patch(self, ref: ContextRef, message: Stored, reason: str) -> None:
        if withdrawal_rules.needs_mark(message, reason):
            patch = PatchMetadata({WITHDRAWN: reason})
            await self.log.writes.patch_message_metadata(ref.id, message.seq, patch)

    async def _stop(self, ref: ContextRef, seq: int) -> None:
        """Stop the turn if it is this answer's, or drop its question if that still waits."""
        if (turn := ref.newest) is None:
            return
        if any(each.seq == seq for each in turn.waiting):
            await self.log.drop_question(ref, seq)
            return
        answer = await StoredAnswers(self.log.histories, ref).whole_answer(seq)
        match withdrawal_rules.action_for(turn, answer):
            case "interrupt":
                await self.log.interrupt(ref, "stopped")
                await self.log.close_draft(ref)
            case "forget_writer":
                await self.log.forget_writer(ref)
                await self.log.close_draft(ref)
            case "close_draft":
                await self.log.close_draft(ref)
            case "nothing":
                pass


def _newest_seq(ref: ContextRef, token: str) -> int:
    """Return the newest message of a writer's turn, or 0 if that is unknown."""
    if (turn := ref.newest) is None:
        return 0
    if turn.token == token:
        return turn.last_seq
    return max([each.seq for each in ref.left_open_for(token)], default=0)
