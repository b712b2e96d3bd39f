"""Tells the model which calls a withdrawn answer has made, or it would make them again.

The answer is hidden, so its calls and results are appended again without its words, and followed
by a note. Each branch that has the answer's question needs these copies once.
"""

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from functools import partial

from context_node.service.answers.content.messages import Stored
from context_node.service.answers.entries.turn_log import TurnLog
from context_node.service.answers.shared.context_ref import ContextRef
from context_node.service.answers.shared.copies import Copier
from context_node.service.answers.shared.stored_answers import StoredAnswers
from context_node.service.answers.shared.whole_answers import whole_answer
from context_node.service.answers.withdrawals import call_copies
from context_node.service.answers.withdrawals.call_copies import note_id, tool_parts_of
from context_node.state.api.errors import ArchiveUnavailable, MessageNotFound
from context_node.state.api.requests import Append
from context_node.state.shard.branches import Branch
from context_node.state.shard.hiding import Hiding, spans
from context_node.state.shard.turns import Turn

HIDDEN_MAX = 256
"""How many of the newest hidden messages are searched for calls that a new branch lacks."""


@dataclass(frozen=True, slots=True)
class KeptCalls:
    """Hold the context's lock."""

    log: TurnLog
    ref: ContextRef

    async def add(self, answer: Sequence[Stored], *, has_question: bool) -> None:
        """Append the calls of an answer that was just withdrawn, and the note."""
        if call_copies.needs_note(answer, self.ref.meta.branch, has_question=has_question):
            await self._repeat(answer)

    async def add_to_branch(self, earlier: Turn | None) -> None:
        """Give the turn that has just begun any calls that its branch lacks, as after an edit.
        `earlier` is the turn before it."""
        ref = self.ref
        if not (self._hiding.hidden and ref.state == "running" and self._may_lack_calls(earlier)):
            return
        newest = Branch(spans(self._hiding.hidden)).before(ref.meta.last_seq + 1, HIDDEN_MAX)
        seen = set[int]()
        # An answer that only the archive has is too old to hold a question up.
        with suppress(ArchiveUnavailable):
            # The last attempt at an answer comes first, because it has the most results.
            for message in reversed(await self._history.within(newest)):
                if message.seq in seen or message.withdrawal is None or not tool_parts_of(message):
                    continue
                answer = await whole_answer(self._history, message.seq)
                seen.update(each.seq for each in answer)
                if await self._has_question_of(answer):
                    await self._repeat(answer)

    @asynccontextmanager
    async def taking_late_results(self, token: str) -> AsyncIterator[None]:
        """Replace the copies if the write in the block brings the result of a tool that was running
        when its answer was withdrawn."""
        if not (before := await self._awaiting_results(token)):
            yield
            return
        outdated = [each.seq for each in await self._copies(before)]
        try:
            yield
        finally:  # A write can be refused after its results were stored.
            answer = await whole_answer(self._history, before[0].seq)
            if [*map(tool_parts_of, answer)] != [*map(tool_parts_of, before)]:
                await self._repeat(answer, outdated)
                await self.log.writes.hide_all(self.ref.id, outdated)

    @property
    def _history(self) -> StoredAnswers:
        return StoredAnswers(self.log.histories, self.ref)

    @property
    def _hiding(self) -> Hiding:
        return self.ref.meta.history.hiding or Hiding()

    def _may_lack_calls(self, earlier: Turn | None) -> bool:
        meta, turn = self.ref.meta, self.ref.turn
        # A withdrawal since the question before this one may have found the context deleted.
        asked_version = max([version for _, version in meta.history.questions[:-1]], default=0)
        if any(each.version > asked_version for each in self._hiding.hidden):
            return True
        is_fork = bool(meta.history.copied_seq)
        return call_copies.has_branched(turn, earlier, meta.branch, meta.last_seq, is_fork=is_fork)

    async def _awaiting_results(self, token: str) -> list[Stored]:
        """Return the withdrawn answer that has a place open for a result of this writer, if any."""
        ref = self.ref
        if not ref.exists or ref.is_run_by(token) or not self._hiding.hidden:
            return []
        for message in ref.left_open_for(token):
            if (await self._history.message(message.seq)).withdrawal is not None:
                return await whole_answer(self._history, message.seq)
        return []

    async def _copies(self, answer: Sequence[Stored]) -> list[Stored]:
        """Return an answer's copies and notes, on all branches."""
        history = self._history
        seqs = {*await history.named(note_id(answer))}
        for message in filter(tool_parts_of, answer):
            seqs.update(await history.copies(message.seq))
        others = [await history.message(seq) for seq in sorted(seqs - {at.seq for at in answer})]
        return [each for each in others if each.is_kept]

    async def _has_question_of(self, answer: Sequence[Stored]) -> bool:
        try:
            return (await self._history.question(answer[0].seq)).seq in self.ref.meta.branch
        except MessageNotFound:  # A greeting follows no question.
            return answer[0].seq in self.ref.meta.branch

    async def _repeat(self, answer: Sequence[Stored], outdated: Sequence[int] = ()) -> None:
        attempt = partial(self._append, answer, outdated)
        await self.log.write_locks.repeat(self.ref.id, attempt)

    async def _append(self, answer: Sequence[Stored], outdated: Sequence[int]) -> None:
        """Append the copies to a branch with the answer's question, unless it has them."""
        ref, id = self.ref, note_id(answer)
        if not (steps := call_copies.uncleared(answer, self._hiding)):
            return
        is_here = await self._has_question_of(answer)
        async with self.log.on_branch_of(ref, 0 if is_here else answer[-1].seq):
            copier, notes = Copier(ref), await self._history.named(id)
            shown = [each for each in await self._copies(answer) if ref.meta.is_visible(each.seq)]
            present = [each for each in shown if each.seq not in outdated]
            copies = call_copies.without_words(steps, present, copier.copy)
            if present and not copies:
                return
            note = call_copies.note(copier.next_id(id) if notes else id, min(notes, default=0))
            append = Append([*copies, note])
            match call_copies.place_in(ref.meta.branch, ref.newest):
                case "before_turn":
                    await self.log.add_asides(ref, append)
                case "before_waiting":
                    await self.log.add_before_waiting(ref, append)
                case "end":
                    await self.log.appends.append(ref.id, append)
