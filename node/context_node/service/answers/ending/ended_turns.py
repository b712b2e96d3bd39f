"""Serves a writer whose turn has ended: it gets the turn back, or hands in what it still has."""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial

from msgspec.structs import replace

from context_node.service.answers.content import calls, marks, tool_parts
from context_node.service.answers.content.messages import Stored, answer_text
from context_node.service.answers.ending import late_writes
from context_node.service.answers.entries import estimates
from context_node.service.answers.entries.turn_log import TurnLog
from context_node.service.answers.shared.context_ref import ContextRef
from context_node.service.answers.shared.copies import Copier
from context_node.service.answers.shared.intents import Writing
from context_node.service.answers.shared.stored_answers import StoredAnswers
from context_node.service.history import HistoryReader
from context_node.state.api.errors import TurnEnded
from context_node.state.api.marks import OUTCOMES
from context_node.state.api.turns import TurnResult
from context_node.state.api.views import TurnState
from context_node.state.messages.file_references import with_files_from
from context_node.state.shard.context import ACTIVE
from context_node.state.shard.turns import turn_ended
from context_node.state.window.stored_items import info_decoder
from context_windows.preparation.new_messages import NewMessage


@dataclass(frozen=True, slots=True)
class EndedTurns:
    """Hold the context's lock, and decide again after `Stale`."""

    log: TurnLog
    histories: HistoryReader

    async def resume_abandoned(self, ref: ContextRef, token: str) -> None:
        """Give an abandoned turn back to its writer, who was alive after all, unless the chat has
        gone on. The ending that the node wrote stays on a branch."""
        await self.log.write_locks.repeat(ref.id, partial(self._resume, ref, token))

    async def _resume(self, ref: ContextRef, token: str) -> None:
        turn = ref.newest
        if turn is None or (turn.token, turn.state, turn.waiting) != (token, "abandoned", ()):
            return
        history = StoredAnswers(self.histories, ref)
        answer = await history.answer(await history.message(turn.last.seq), turn.last_seq)
        meta = ref.meta
        has_gone_on = meta.status != ACTIVE or turn.last_seq != meta.last_seq
        if has_gone_on or not answer.messages or answer.newest.seq != turn.last_seq:
            return
        given_up = answer.newest
        if given_up.is_erased or not meta.is_visible(turn.last.seq):
            return

        cut_seq = answer.interruption_seq(token)
        if not answer.is_unbroken_from(cut_seq):
            return
        is_shown = turn.last_seq in meta.branch or (
            meta.tree.parent(cut_seq) in meta.branch and await self._was_replaced(ref, given_up)
        )
        shown_seq = meta.head_seq
        turn = replace(turn, calls=answer.before(cut_seq).calls)
        # An id names one message, and the writer goes on sending the old one.
        id = given_up.id and f"{given_up.id}~late"
        draft = Copier(ref).copy(given_up) if given_up.has_content else given_up.as_new()
        draft = tool_parts.reopened(replace(draft, id=id, hidden=False))
        draft = marks.with_fields(draft, {OUTCOMES: None})
        draft, booked_ms = estimates.carried_over(ref, given_up, draft)
        async with self.log.on_branch_of(ref, 0 if is_shown else turn.last_seq):
            await self.log.restart(ref, turn, cut_seq, answer=draft, booked_ms=booked_ms)
        if not is_shown and ref.meta.chosen_seq != shown_seq:
            # A detour without a record has taken the restart's switch for the user's.
            await self.log.switch(ref, shown_seq)
        # Call ids may come again, so a later result of this writer could land in these places.
        for stored in ref.left_open_for(token):
            await self.log.finalize_open_message(ref, stored.seq, stored.as_new())

    async def _was_replaced(self, ref: ContextRef, ending: Stored) -> bool:
        """Whether the node has shown the previous answer in place of this one, which had no word.
        That switch follows the ending, whereas a user who had gone back did so before it."""
        if not ending.is_empty_answer:
            return False
        wanted = [(ending.seq, ending.seq)]
        with ref.unchanged():
            (row,) = await self.histories.stored_messages(ref.replica, ref.context, wanted)
        return ref.meta.tree.switched_version > info_decoder.decode(row.info).version

    async def write(self, ref: ContextRef, token: str, writing: Writing) -> TurnResult:
        """Store what a turn that has ended still takes. Raises `TurnEnded` for all else."""
        reason = None
        if ref.newest is not None and ref.meta.rows.patched_revision and ref.turn.token == token:
            reason = (
                await StoredAnswers(self.histories, ref).message(ref.turn.last_seq)
            ).withdrawal
        try:
            result = await self._write(ref, token, writing)
            return result if reason is None else replace(result, withdrawal=reason, answer="")
        except TurnEnded as ended:
            if reason is None:
                raise
            raise TurnEnded(ended.message, **ended.details, withdrawn=reason) from None

    async def _write(self, ref: ContextRef, token: str, writing: Writing) -> TurnResult:
        await self.log.close_interrupted(ref)
        messages = writing.output.messages
        state = "stopped" if ref.newest is None else ref.turn.state_for(token)
        open_messages = ref.left_open_for(token)
        stopped = [each for each in open_messages if each.marks.ending == "stopped"]
        seq_by_call = {
            id: stored.seq for stored in open_messages for id in stored.marks.calls_with("unknown")
        }
        takes_text = bool(stopped)
        if stopped and messages:
            # Its text may repeat what is gone. A call that has run still gets its result.
            history = StoredAnswers(self.histories, ref)
            takes_text = not await history.is_hidden_or_erased(stopped[-1].seq)

        match late_writes.classify(writing, seq_by_call, takes_text):
            case "nothing":
                for stored in stopped:  # A tool that the writer has given up on may still return.
                    draft = replace(stored.as_new(), open=True)
                    await self.log.finalize_open_message(ref, stored.seq, draft)
            case "results":
                for message in late_writes.awaited(messages, seq_by_call):
                    await self._store_result(ref, message, seq_by_call)
            case "seen_text":
                running = writing.output.running
                await self.log.finalize_open_message(ref, stopped[0].seq, messages[0], running)
            case "results_in_draft":
                parts = [part for each in messages for part in each.parts]
                results = tool_parts.results_in(parts, seq_by_call)
                message = with_files_from(NewMessage("tool", results), messages)
                await self._store_result(ref, message, seq_by_call)
                text = f"This token's turn is {state}, so only its tools' results were stored."
                raise TurnEnded(text, state=state)
            case "refused":
                raise turn_ended(state)
        return await self._result(ref, state, open_messages)

    async def _result(
        self, ref: ContextRef, state: TurnState, open_messages: Sequence[Stored]
    ) -> TurnResult:
        """Return the last of these messages as it is now, so that a page can show the same."""
        if not open_messages:
            return TurnResult(state)
        seq = open_messages[-1].seq
        steps = await StoredAnswers(self.histories, ref).steps(seq, seq)
        text = answer_text(steps) if state == "stopped" else None
        return TurnResult(state, messages=[each.body for each in steps], answer=text)

    async def _store_result(
        self, ref: ContextRef, message: NewMessage, seq_by_call: dict[str, int]
    ) -> None:
        """Put the real results of a message in place of their calls' unknown outcomes."""
        first, *others = calls.result_ids(message.parts)
        stored = ref.open_message(seq_by_call[first])
        if stored is not None and stored.role == "assistant":
            answer = tool_parts.with_results(stored.as_new(), message.parts)
            answer = with_files_from(answer, [message])
            outcomes = stored.marks.outcomes.items()
            left = {id: outcome for id, outcome in outcomes if id not in (first, *others)}
            answer = marks.with_fields(answer, {OUTCOMES: left or None})
            await self.log.finalize_open_message(ref, stored.seq, replace(answer, open=True))
            return
        for id in others:  # The message stays in one piece, so the other places are emptied.
            await self.log.finalize_open_message(ref, seq_by_call[id], marks.BLANK)
        await self.log.finalize_open_message(ref, seq_by_call[first], message)
