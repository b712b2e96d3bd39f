"""Tells the model which calls a withdrawn answer has made, or it would make them again.

The answer is hidden, so its calls and results are appended again without its words, and followed
by a note. Each branch that has the answer's question needs these copies once.
"""

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from functools import partial

from msgspec.structs import replace

from context_node.service.answers.content import calls
from context_node.service.answers.content.messages import Stored
from context_node.service.answers.entries.turn_log import TurnLog
from context_node.service.answers.shared.context_ref import ContextRef
from context_node.service.answers.shared.stored_answers import StoredAnswers
from context_node.service.lookups import find_copies, next_copy_id
from context_node.state.api.errors import ArchiveUnavailable, MessageNotFound
from context_node.state.api.marks import KEPT
from context_node.state.api.requests import Append
from context_node.state.shard.branches import Branch
from context_node.state.shard.hiding import Hiding, spans
from context_node.state.shard.turns import Turn
from context_windows.messages.audience import AUDIENCE
from context_windows.messages.parts import CALL, CALL_AND_RESULT, RESULT, part_kind
from context_windows.preparation.new_messages import NewMessage, Part

NOTE = "The app has withdrawn an earlier answer, so it is left out of this chat."

HIDDEN_MAX = 256
"""How many of the newest hidden messages are searched for calls that a new branch lacks."""


@dataclass(frozen=True, slots=True)
class KeptCalls:
    """Hold the context's lock."""

    log: TurnLog
    ref: ContextRef

    async def add(self, answer: Sequence[Stored], *, has_question: bool) -> None:
        """Append the calls of an answer that was just withdrawn. If its question stays, the note
        comes even without calls, so that the question does not look open."""
        if not answer:
            return
        is_shown = answer[-1].seq in self.ref.meta.branch
        if any(map(_tool_parts, answer)) or (has_question and is_shown):
            await self._repeat(answer)

    async def add_to_branch(self, earlier: Turn | None) -> None:
        """Give the turn that has just begun any calls whose copies are on another branch, as after
        an edit. `earlier` is the turn before it."""
        ref = self.ref
        if not (self._hiding.hidden and ref.state == "running" and self._has_branched(earlier)):
            return
        newest = Branch(spans(self._hiding.hidden)).before(ref.meta.last_seq + 1, HIDDEN_MAX)
        seen = set[int]()
        # An answer that only the archive has is too old to hold a question up.
        with suppress(ArchiveUnavailable):
            for message in await self._history.within(newest):
                if message.seq in seen or message.withdrawal is None or not _tool_parts(message):
                    continue
                with suppress(MessageNotFound):
                    answer = await self._history.whole_answer(message.seq)
                    seen.update(each.seq for each in answer)
                    if answer and await self._has_question_of(answer):
                        await self._repeat(answer)

    @asynccontextmanager
    async def taking_late_results(self, token: str) -> AsyncIterator[None]:
        """Replace the copies if the write in the block brings the result of a tool that was running
        when its answer was withdrawn."""
        if not (before := await self._awaiting_results(token)):
            yield
            return
        outdated = await self._copies(before)
        try:
            yield
        finally:  # A write can be refused after its results were stored.
            answer = await self._history.whole_answer(before[0].seq)
            if [*map(_tool_parts, answer)] != [*map(_tool_parts, before)]:
                await self._repeat(answer, outdated)
                await self.log.writes.hide_all(self.ref.id, outdated)

    @property
    def _history(self) -> StoredAnswers:
        return StoredAnswers(self.log.histories, self.ref)

    @property
    def _hiding(self) -> Hiding:
        return self.ref.meta.history.hiding or Hiding()

    def _has_branched(self, earlier: Turn | None) -> bool:
        """Whether the active branch does more than continue that of the turn `earlier`. This spares
        most turns a read of the history."""
        meta, turn = self.ref.meta, self.ref.turn
        if earlier is None and meta.history.copied_seq:  # A fork may end before the copies.
            return True
        since = max(1, min(turn.first.seq, earlier.first.seq if earlier else 1) - 1)
        return meta.branch.between(since, meta.last_seq) != [(since, meta.last_seq)]

    async def _awaiting_results(self, token: str) -> list[Stored]:
        """Return the withdrawn answer that has a place open for a result of this writer, if any."""
        ref = self.ref
        if not ref.exists or ref.is_run_by(token) or not self._hiding.hidden:
            return []
        for message in ref.left_open_for(token):
            if (await self._history.message(message.seq)).withdrawal is not None:
                return await self._history.whole_answer(message.seq)
        return []

    async def _copies(self, answer: Sequence[Stored]) -> list[int]:
        """Return the seqs of an answer's copies and notes, on all branches."""
        names = [_note_id(answer), *[each.name for each in answer]]
        seqs = [seq for name in names for seq in self._named(name)]
        return [seq for seq in seqs if KEPT in (await self._history.message(seq)).metadata]

    def _named(self, name: str) -> list[int]:
        return find_copies(self.ref.replica, self.ref.context, name)

    async def _has_question_of(self, answer: Sequence[Stored]) -> bool:
        return (await self._history.question(answer[0].seq)).seq in self.ref.meta.branch

    async def _repeat(self, answer: Sequence[Stored], outdated: Sequence[int] = ()) -> None:
        attempt = partial(self._append, answer, outdated)
        await self.log.write_locks.repeat(self.ref.id, attempt)

    async def _append(self, answer: Sequence[Stored], outdated: Sequence[int]) -> None:
        """Append the copies to a branch with the answer's question, unless it has them."""
        ref, id = self.ref, _note_id(answer)
        if answer[-1].seq <= self._hiding.cleared_seq:
            return
        is_here = await self._has_question_of(answer)
        async with self.log.on_branch_of(ref, 0 if is_here else answer[-1].seq):
            notes = self._named(id)
            valid = [seq for seq in notes if not (ref.is_hidden(seq) or seq in outdated)]
            if any(seq in ref.meta.branch for seq in valid):
                return
            id = next_copy_id(ref.replica, ref.context, id) if notes else id
            note = NewMessage("system", [{"type": "text", "text": NOTE}], {KEPT: True}, id=id)
            append = Append([*_without_words(ref, answer), note])
            if ref.state in ("running", "paused") and ref.turn.last.seq in ref.meta.branch:
                await self.log.add_asides(ref, append)
            elif ref.newest and ref.turn.waiting and ref.turn.waiting[0].seq in ref.meta.branch:
                await self.log.add_before_waiting(ref, append)
            else:
                await self.log.appends.append(ref.id, append)


def _note_id(answer: Sequence[Stored]) -> str:
    return f"withdrawn-{answer[0].seq}"


def _tool_parts(message: Stored) -> list[Part]:
    return [part for part in message.parts if part_kind(part) in (CALL, RESULT, CALL_AND_RESULT)]


def _without_words(ref: ContextRef, answer: Sequence[Stored]) -> list[NewMessage]:
    """Return an answer's calls and results for the model. An erasure finds a copy by its id."""
    metadata, copies = {AUDIENCE: "model", KEPT: True}, []
    for message in answer:
        if parts := _tool_parts(message):
            id = next_copy_id(ref.replica, ref.context, message.name)
            copy = NewMessage(message.role, parts, metadata, id=id, file_key=message.file_key)
            copies.append(copy)
    # A call whose result is erased must not look as if it had still to run.
    unanswered = calls.open_calls((), [part for each in copies for part in each.parts])
    results = [calls.result_for(id, "unknown") for id in unanswered]
    return [*copies, *[replace(each, metadata=metadata, open=False) for each in results]]
