"""The operations on turns: begin one, write to it, and stop it.

They run on the shard's leader, one at a time for each context. An operation that writes relies on
the state machine to refuse an outdated decision. One that only reports or refuses reads first with
a barrier, so that it is linearizable too (H5).
"""

from collections import Counter
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from functools import partial

import msgspec
from msgspec.structs import replace

from context_node.service.answers import calls, late_writes, marks, owners
from context_node.service.answers.context_ref import ContextRef
from context_node.service.answers.live_answers import LiveAnswers
from context_node.service.answers.questions import Questions
from context_node.service.answers.responses import Verdict, judge, stored_ids
from context_node.service.answers.steps import Change
from context_node.service.answers.stored_answers import Stored, StoredAnswers
from context_node.service.answers.takeovers import Takeovers
from context_node.service.answers.turn_log import TurnLog
from context_node.service.appends.appends import Appends, Stepped
from context_node.service.history import HistoryReader
from context_node.service.lookups import find_context, find_copies, find_seq
from context_node.service.routing import On, Operations, read, write
from context_node.state.api.answers import ENDING, LEASE, UNFINISHED, Interruption
from context_node.state.api.errors import (
    ContextNotFound,
    ContextTombstoned,
    MessageNotFound,
    Stale,
    TurnEnded,
)
from context_node.state.api.requests import Append, MessageName, ReadWindow
from context_node.state.api.results import Appended
from context_node.state.api.turns import Begin, TurnResult, Write
from context_node.state.api.views import TurnState, TurnView
from context_node.state.apply.checks import check_active, check_version
from context_node.state.shard.context import ACTIVE
from context_node.state.shard.shard_state import not_found
from context_node.state.shard.turns import turn_ended
from context_windows.preparation.new_messages import NewMessage


class TurnStep(msgspec.Struct, frozen=True):
    """The outcome of a begin or a write."""

    turn: TurnResult
    view: TurnView | None = None
    """The context's newest turn, which a caller who has to wait passes to `wait_for_turn`."""
    window: Stepped | None = None
    incarnation: int | None = None
    """That of the context whose owner a begin has checked."""


@dataclass(kw_only=True, eq=False)
class Turns(Operations):
    """Carries out the requests about a context's turn."""

    log: TurnLog
    questions: Questions
    takeovers: Takeovers
    appends: Appends
    histories: HistoryReader
    answers: LiveAnswers
    _begins: Counter[str] = field(default_factory=Counter)
    """For each context, how many requests to begin a turn have its lock or wait for it."""

    @write(On.SHARD_LEADER)
    async def begin_turn(
        self, context_id: str, request: Begin, read: ReadWindow | None, timeout_s: float
    ) -> TurnStep:
        """Store a question unless it is stored, and start its turn unless one is running or the
        question has its answer. The window is read only for a caller who is to write.

        Raises:
            ContextNotFound: The context is not that of the request's `owner`.
            IdempotencyConflict: The question's id belongs to other content.
            MessageNotFound: The named question does not exist.
            VersionConflict: The question is hidden or erased, or `if_version` does not match.
        """
        ref = ContextRef(self.shards.replica_for(context_id), context_id)
        async with self._beginning(context_id), self.write_locks.hold(context_id):
            append, owner = request.append, request.owner
            if owner is not None:
                append = await owners.checked_for(ref, append, owner)
            if request.question is not None:  # A purged context's successor must keep its settings.
                find_seq(*await find_context(self.shards, context_id), request.question)
            append = await self.appends.with_settings(ref.replica, context_id, append, read)
            if request.is_takeover:
                renew = partial(self.takeovers.renew_offer, context_id)
                await self.write_locks.repeat(context_id, renew)
            if append.if_version is not None and not ref.is_run_by(request.token):
                check_version((await find_context(self.shards, context_id))[1], append.if_version)
                # An append that is already under way can still come before the first write.
                ref = ContextRef(ref.replica, context_id, append.if_version)
            incarnation = None
            if owner is not None:
                owners.require_owner(ref, owner)  # A plain append may have created it first.
                incarnation = ref.meta.incarnation
                append = replace(append, create=False)
            request = replace(request, append=replace(append, if_version=None))
            begin = partial(self.questions.begin, ref, request)
            result = await self.write_locks.repeat(context_id, begin)
            if result.is_own and not ref.turn.calls:  # With open calls, a tool runs first.
                self.answers.note_asked(self.answers.of(ref.replica, context_id), request.token)
            step = await self._step(ref, result, request.append, read, timeout_s)
            return replace(step, incarnation=incarnation)

    @write(On.SHARD_LEADER)
    async def write_turn(
        self, context_id: str, request: Write, read: ReadWindow | None, timeout_s: float
    ) -> TurnStep:
        """Store a writer's messages after the turn's own, and end the turn if they finish it.
        Raises `TurnEnded` if the turn takes no more."""
        ref = ContextRef(self.shards.replica_for(context_id), context_id)
        attempt = partial(self._write, ref, request, read, timeout_s)
        try:
            async with self.write_locks.hold(context_id):
                return await self.write_locks.repeat(context_id, attempt)
        except (ContextNotFound, ContextTombstoned):
            raise turn_ended("stopped") from None

    @write(On.SHARD_LEADER)
    async def stop_turns(self, context_id: str, name: MessageName | None) -> int:
        """Stop the running turn and the waiting one, or only the one that has the message `name`.
        Returns how many were stopped."""
        async with self.write_locks.borrow(context_id):
            stopped = await self._stop(context_id, name)
            if stopped or context_id not in self._begins:
                return stopped
        # It may have overtaken the question that it means, while the lock was lent.
        async with self.write_locks.hold(context_id):
            return await self._stop(context_id, name)

    @read(On.SHARD_LEADER)
    async def wait_for_turn(self, context_id: str, known: TurnView | None, wait_s: float) -> None:
        """Return when the newest turn is no longer as `known`, or after `wait_s` seconds."""
        replica, context = await find_context(self.shards, context_id)
        self.answers.discover(replica, context)
        live = self.answers.of(replica, context_id)

        def has_news() -> bool:
            if live.turn is None or known is None or known.state != "running":
                return not live.stray_drafts  # They end soon.
            return replace(live.turn.view, seq=known.seq) != known or not replica.leads

        await live.wait_until(has_news, wait_s)

    async def end(
        self, ref: ContextRef, ending: Interruption, running: bool, waiting: bool
    ) -> None:
        """End the running turn, the waiting one, or both. Hold the context's lock."""

        async def attempt() -> None:
            if running and ref.newest and ref.turn.state in ("running", "paused"):
                await self.log.interrupt(ref, ending)
            if waiting and ref.newest and ref.turn.waiting:
                await self.log.drop_waiting(ref, ending)

        await self.write_locks.repeat(ref.id, attempt)

    async def resume_abandoned(self, ref: ContextRef, token: str) -> None:
        """Give an abandoned turn back to its writer, who was alive after all, unless the chat has
        gone on. The ending that the node wrote stays on a branch. Hold the context's lock."""
        await self.write_locks.repeat(ref.id, partial(self._resume_abandoned, ref, token))

    @asynccontextmanager
    async def _beginning(self, context_id: str) -> AsyncIterator[None]:
        self._begins[context_id] += 1
        try:
            yield
        finally:
            self._begins[context_id] -= 1
            if not self._begins[context_id]:
                del self._begins[context_id]

    async def _stop(self, context_id: str, name: MessageName | None) -> int:
        replica, context = await find_context(self.shards, context_id)
        check_active(context)
        if (turn := context.meta.turn) is None:
            return 0
        ref = ContextRef(replica, context_id)
        names_newest, names_waiting = _named_turns(ref, name)
        could_go_on = turn.state == "abandoned" and (turn.token or turn.caller)
        if names_newest and could_go_on:
            await self.write_locks.repeat(ref.id, partial(self.log.forget_writer, ref))
        stops_running = names_newest and turn.state in ("running", "paused")
        await self.end(ref, "stopped", running=stops_running, waiting=names_waiting)
        if stops_running and names_waiting:
            return 2
        return 1 if stops_running or names_waiting else 0

    async def _resume_abandoned(self, ref: ContextRef, token: str) -> None:
        turn = ref.newest
        if turn is None or (turn.token, turn.state, turn.waiting) != (token, "abandoned", ()):
            return
        history = StoredAnswers(self.histories, ref)
        answer = await history.answer(await history.message(turn.last.seq), turn.last_seq)
        meta = ref.meta
        has_gone_on = meta.status != ACTIVE or turn.last_seq != meta.last_seq
        if has_gone_on or not answer.messages or answer.newest["seq"] != turn.last_seq:
            return
        given_up = answer.newest
        if given_up.get("erased") or not meta.is_visible(turn.last.seq):
            return

        cut_seq = answer.interruption_seq(token)
        if not answer.is_unbroken_from(cut_seq):
            return
        is_shown = meta.tree.parent(cut_seq) in meta.branch
        shown_seq = meta.head_seq
        turn = replace(turn, calls=answer.before(cut_seq).calls)
        # An id names one message, and the writer goes on sending the old one.
        id = given_up.get("id") and f"{given_up['id']}~late"
        draft = calls.reopened(replace(marks.as_new(given_up), id=id))
        draft = marks.with_fields(draft, {calls.OUTCOMES: None})
        await self.log.restart(ref, turn, cut_seq, answer=draft)
        if not is_shown:  # The user is reading another branch.
            await self.log.switch(ref, shown_seq)
        # Call ids may come again, so a later result of this writer could land in these places.
        for stored in _left_open(ref, token):
            await self.log.finalize_open_message(ref, stored["seq"], marks.as_new(stored))

    async def _write(
        self, ref: ContextRef, request: Write, read: ReadWindow | None, timeout_s: float
    ) -> TurnStep:
        append, token = request.append, request.token
        if not ref.is_run_by(token):
            await find_context(self.shards, ref.id)
        if appended := self.appends.repeated(ref.replica, ref.context, append.key, token):
            if request.start:  # The turn may have been lost together with the first response.
                await self.resume_abandoned(ref, token)
                if ref.turn.state_for(token) in ("abandoned", "stopped"):
                    raise turn_ended(ref.turn.state_for(token))
            result = await self._written(ref, request, appended)
            return await self._step(ref, result, append, read, timeout_s)
        if append.messages or request.start or request.undecided or read is not None:
            await self.resume_abandoned(ref, token)
        if not ref.is_run_by(token):
            return TurnStep(await self._write_late(ref, request))

        live = self.answers.of(ref.replica, ref.id)
        live.note_writer()
        if live.asked_at_s is not None and _has_content(append):
            self.answers.note_output(live, token)
        if request.hands_over:
            return TurnStep(await self._hand_over(ref))
        append = await self.appends.with_settings(ref.replica, ref.id, append, read)
        if not ref.is_run_by(token):
            raise Stale("The turn has ended while its window was refilled.")
        await self.log.forget_closed_draft(ref)
        # A draft can be saved on any branch.
        tip_seq = 0 if _only_saves(ref, append, read) else ref.turn.tip_seq
        async with self.log.on_branch_of(ref, tip_seq):
            appended = await self._store(ref, replace(request, append=append), read is not None)
            result = await self._written(ref, request, appended)
            step = await self._step(ref, result, append, read, timeout_s)
        if result.state in ("stopped", "failed", "abandoned"):
            await self.log.show_previous_answer(ref)
        return step

    async def _hand_over(self, ref: ContextRef) -> TurnResult:
        """Take the turn from its writer. It stays `running` if another worker may take it over."""
        turn = ref.turn
        if turn.caller and await StoredAnswers(self.histories, ref).is_safe_for(turn.caller):
            await self.log.change(ref, turn.with_writer(""))
        else:  # The writer keeps its token, with which a running tool can still store its result.
            await self.log.interrupt(ref, "abandoned")
        return TurnResult("abandoned")

    async def _store(self, ref: ContextRef, request: Write, reads_window: bool) -> Appended | None:
        """Carry out a write of the running turn. Returns None if it had nothing to store."""
        request = replace(request, append=self._with_results_in_draft(ref, request.append))
        append = request.append
        if not (append.messages or request.ending or request.pause):
            if request.start:
                await self.log.start_calls(ref, append, request.start)
            elif reads_window:
                await self.log.join_waiting(ref)
            await ref.replica.read_barrier()
            return None

        if append.messages:
            verdict = _verdict(request, ref.turn.calls, ref.turn.asked)
            request = replace(
                request,
                undecided=stored_ids(request.undecided, append.messages, verdict),
                start=stored_ids(request.start, append.messages, verdict),
            )
        elif (draft := self.log.draft_so_far(ref)) is not None:
            # Only a step can wait for a person. To pause in mid-answer gives the answer up.
            verdict = Verdict([draft], request.ending or "abandoned")
        else:
            verdict = Verdict([], request.ending)
        ending = verdict.ending
        if ending is None and request.pause and ref.turn.waiting:
            ending = "stopped"  # The question that would stop the pause has come already.
        change = Change(
            ending,
            is_rejected=verdict.is_rejected,
            error=request.error,
            pause=request.undecided if request.pause and not verdict.ending else None,
            start=request.start,
            reads_window=reads_window,
        )
        return await self.log.write(ref, replace(append, messages=verdict.messages), change)

    def _with_results_in_draft(self, ref: ContextRef, append: Append) -> Append:
        """Turn results for the tool parts of a UI message into a save of that message. As messages
        of their own, they would replace it with all its steps."""
        parts = [part for message in append.messages for part in message.parts]
        draft = self.log.draft_so_far(ref) if calls.result_ids(parts) else None
        if draft is None or not calls.are_results_for(draft, parts):
            return append
        return replace(append, messages=[replace(calls.with_late_results(draft, parts), open=True)])

    async def _write_late(self, ref: ContextRef, request: Write) -> TurnResult:
        """Store what a turn that has ended still takes. Raises `TurnEnded` for all else."""
        token, messages = request.token, request.append.messages
        state = "stopped" if ref.newest is None else ref.turn.state_for(token)
        open_messages = _left_open(ref, token)
        stopped = [each for each in open_messages if each["metadata"].get(ENDING) == "stopped"]
        seq_by_call = {
            id: stored["seq"]
            for stored in open_messages
            for id in calls.with_outcome(stored["metadata"], "unknown")
        }
        history = StoredAnswers(self.histories, ref)
        if messages and open_messages and await history.is_withdrawn(open_messages[-1]["seq"]):
            raise turn_ended(state)

        match late_writes.classify(request, seq_by_call, bool(stopped)):
            case "nothing":
                for stored in stopped:  # A tool that the writer has given up on may still return.
                    draft = replace(marks.as_new(stored), open=True)
                    await self.log.finalize_open_message(ref, stored["seq"], draft)
            case "results":
                for message in messages:
                    await self._store_late_result(ref, message, seq_by_call)
            case "seen_text":
                await self.log.finalize_open_message(ref, stopped[0]["seq"], messages[0])
            case "results_in_draft":
                parts = [part for each in messages for part in each.parts]
                results = calls.results_in_tool_parts(parts, seq_by_call)
                await self._store_late_result(ref, NewMessage("tool", results), seq_by_call)
                text = f"This token's turn is {state}, so only its tools' results were stored."
                raise TurnEnded(text, state=state)
            case "refused":
                raise turn_ended(state)
        return await self._late_result(ref, state, open_messages)

    async def _late_result(
        self, ref: ContextRef, state: TurnState, open_messages: Sequence[Stored]
    ) -> TurnResult:
        """Return the last of these messages as it is now, so that a page can show the same."""
        if not open_messages:
            return TurnResult(state)
        seq = open_messages[-1]["seq"]
        steps = await StoredAnswers(self.histories, ref).steps(seq, seq)
        return TurnResult(state, messages=[body for body, _ in steps])

    async def _store_late_result(
        self, ref: ContextRef, message: NewMessage, seq_by_call: dict[str, int]
    ) -> None:
        """Put the real results of a message in place of their calls' unknown outcomes."""
        first, *others = calls.result_ids(message.parts)
        stored = ref.open_message(seq_by_call[first])
        if stored is not None and stored["role"] == "assistant":
            answer = calls.with_late_results(marks.as_new(stored), message.parts)
            unknown = calls.outcomes_in(answer.metadata).items()
            left = {id: outcome for id, outcome in unknown if id not in (first, *others)}
            answer = marks.with_fields(answer, {calls.OUTCOMES: left or None})
            await self.log.finalize_open_message(ref, stored["seq"], replace(answer, open=True))
            return
        for id in others:  # The message stays in one piece, so the other places are emptied.
            await self.log.finalize_open_message(ref, seq_by_call[id], marks.BLANK)
        await self.log.finalize_open_message(ref, seq_by_call[first], message)

    async def _written(
        self, ref: ContextRef, request: Write, appended: Appended | None
    ) -> TurnResult:
        """Describe a turn after one of its writes, which may be a repeat of an old one."""
        token, steps = request.token, []
        if appended is not None and appended.first_seq:
            history = StoredAnswers(self.histories, ref)
            steps = await history.steps(appended.first_seq, appended.last_seq)
        ending = steps[-1][1]["metadata"].get(ENDING) if steps else None
        state = ending or ref.turn.state_for(token)
        has_ended, is_own = state not in ("running", "paused"), ref.is_run_by(token)
        said = [each for _, each in steps]
        if has_ended and said and said[0]["seq"] > ref.turn.last.seq + 1:  # It has earlier steps.
            history, seq = StoredAnswers(self.histories, ref), said[-1]["seq"]
            answer = await history.answer(await history.question(seq), seq)
            said = [each for _, each in answer.messages]
        return TurnResult(
            state,
            is_own=is_own,
            draft_seq=ref.turn.draft_seq if is_own else 0,
            messages=[body for body, _ in steps],
            answer=marks.answer_text(said) if has_ended else None,
            token_estimate=appended.token_estimate if appended else 0,
            draft=_draft_with_content(ref) if is_own and request.has_more else None,
        )

    async def _step(
        self,
        ref: ContextRef,
        result: TurnResult,
        append: Append,
        read: ReadWindow | None,
        timeout_s: float,
    ) -> TurnStep:
        """Add what the writer needs next to a result: the calls to run, and the window."""
        if result.is_own and ref.turn.calls:
            calls = await StoredAnswers(self.histories, ref).calls(ref.turn)
            result = replace(result, calls=calls)
        if result.question_seq and result.is_own:
            result = replace(result, draft=_draft_with_content(ref))
        view = None if ref.newest is None else ref.turn.view
        if read is None or not result.is_own:
            return TurnStep(result, view)
        incarnation = ref.meta.incarnation
        attempt = partial(self._window, ref, result.draft_seq, append, read, timeout_s)
        window = await self.write_locks.repeat(ref.id, attempt)
        if not ref.exists or ref.meta.incarnation != incarnation:  # It was purged during the read.
            raise not_found(ref.id)
        return TurnStep(result, view, window)

    async def _window(
        self, ref: ContextRef, draft_seq: int, append: Append, read: ReadWindow, timeout_s: float
    ) -> Stepped:
        """Read the window of the newest turn. Raises `Stale` if another write has got into it, as a
        switch to another branch can."""
        meta, seq, draft = ref.meta, ref.turn.draft_seq, ref.open_message(draft_seq)
        read_window = partial(self.appends.read_window, ref.replica, ref.id, append)
        is_followed = meta.last_seq > seq and seq in meta.branch
        if is_followed and draft is not None and not marks.has_content(draft["parts"]):
            # The model sees exactly what precedes its draft, unless some of that has changed since.
            past = replace(read, at_version=(reserved := ref.reserved_version(seq)), base=None)
            is_current = ref.context.window.rewritten_version <= reserved
            if is_current and (stepped := await read_window(past, timeout_s)).error is None:
                return stepped
        async with self.log.on_branch_of(ref, ref.turn.tip_seq):
            version = ref.meta.version
            stepped = await read_window(read, timeout_s)
        if stepped.window is not None and stepped.window.version > version:
            raise Stale("Another write came while the turn's window was read.")
        return stepped


def _named_turns(ref: ContextRef, name: MessageName | None) -> tuple[bool, bool]:
    """Return whether a stop of the message `name` means the newest turn, and whether it means the
    waiting one. A stop without a name means both."""
    turn = ref.turn
    if name is None:
        return True, bool(turn.waiting)
    try:
        seq = find_seq(ref.replica, ref.context, name)
    except MessageNotFound:
        return False, False
    seqs = find_copies(ref.replica, ref.context, name) if isinstance(name, str) else [seq]
    branch = ref.meta.tree.branch(turn.last_seq)
    is_in_newest = any(turn.first.seq <= each and each in branch for each in seqs)
    is_waiting = any(each.seq in seqs for each in turn.waiting)
    # The model reads a question that came during a tool at its next step.
    joins_newest = is_waiting and turn.state == "running" and not turn.draft_seq
    return is_in_newest or joins_newest, is_waiting


def _verdict(request: Write, open_calls: Sequence[str], asked: Sequence[str]) -> Verdict:
    """Return what a write's messages mean. An ending that the writer gives has priority, unless the
    response says that it was worse."""
    reasons = [each for each in (request.finish_reason, *request.other_reasons) if each]
    if request.ending == "length":
        reasons.append("length")
    verdict = judge(request.append.messages, reasons, open_calls, asked)
    if request.has_more:
        return _before_more(verdict, open_calls)
    if request.ending is None or (request.ending == "completed" and verdict.is_rejected):
        return verdict
    return Verdict(verdict.messages, request.ending, verdict.is_rejected)


def _has_content(append: Append) -> bool:
    return any(marks.has_content(message.parts) for message in append.messages)


def _draft_with_content(ref: ContextRef) -> bytes | None:
    draft = ref.open_message(ref.turn.draft_seq)
    has_content = draft is not None and marks.has_content(draft["parts"])
    return msgspec.json.encode(draft) if has_content else None


def _before_more(verdict: Verdict, open_calls: Sequence[str]) -> Verdict:
    """Take the ending from messages after which more may come. Only calls that must not run still
    end the turn."""
    parts = [part for message in verdict.messages for part in message.parts]
    if verdict.ending is None or calls.open_calls((), parts):
        return verdict
    if calls.open_calls(open_calls, parts):
        return Verdict(verdict.messages)
    # Only the writer's next write shows whether the last message is the one that gets the ending.
    *earlier, last = verdict.messages
    return Verdict([*earlier, replace(last, open=True)])


def _only_saves(ref: ContextRef, append: Append, read: ReadWindow | None) -> bool:
    """Whether a write only replaces the turn's draft."""
    if read is not None or not ref.turn.draft_seq or len(append.messages) != 1:
        return False
    return marks.stays_open(append.messages[0])


def _left_open(ref: ContextRef, token: str) -> list[Stored]:
    """Return the messages that the end of a turn has left open for the writer with this token."""
    found = []
    for opened in ref.meta.opened:
        stored = ref.open_message(opened.seq)
        metadata = {} if stored is None else stored["metadata"]
        if stored is not None and metadata.get(LEASE) == token and UNFINISHED not in metadata:
            found.append(stored)
    return found
