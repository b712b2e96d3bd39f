"""The operations on turns: begin one, write to it, and stop it.

They run on the shard's leader, one at a time for each context. An operation that writes relies on
the state machine to refuse an outdated decision. One that only reports or refuses reads first with
a barrier, so that it is linearizable too (H5).
"""

import dataclasses
from collections import Counter
from collections.abc import AsyncIterator, Collection, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from functools import partial

import msgspec
from msgspec.structs import replace

from context_node.service.answers.beginning import owners
from context_node.service.answers.beginning.questions import Questions
from context_node.service.answers.beginning.takeovers import Takeovers
from context_node.service.answers.content import calls, senders, tool_parts
from context_node.service.answers.content.messages import (
    Stored,
    answer_text,
    has_content,
    stays_open,
)
from context_node.service.answers.ending.ended_turns import EndedTurns
from context_node.service.answers.ending.stops import meant_by_stop
from context_node.service.answers.entries import passages, requests
from context_node.service.answers.entries.turn_log import TurnLog
from context_node.service.answers.refusals import remedies
from context_node.service.answers.refusals.refusals import Refusals
from context_node.service.answers.shared.context_ref import ContextRef
from context_node.service.answers.shared.intents import (
    End,
    GivePassages,
    HandOver,
    Output,
    Pause,
    Refused,
    Start,
    Store,
    Writing,
    read_begin,
    read_write,
)
from context_node.service.answers.shared.live_answers import LiveAnswers
from context_node.service.answers.shared.stored_answers import StoredAnswers
from context_node.service.answers.withdrawals.kept_calls import KeptCalls
from context_node.service.answers.withdrawals.withdrawn_answers import WithdrawnAnswers
from context_node.service.answers.writing import handouts
from context_node.service.answers.writing.writes import meaning_of
from context_node.service.appends.appends import Appends, Stepped
from context_node.service.history import HistoryReader
from context_node.service.lookups import find_context, find_seq
from context_node.service.routing import On, Operations, read, write
from context_node.service.tool_rules import Guard, ToolRules
from context_node.state.api.answers import Interruption
from context_node.state.api.errors import (
    ApiError,
    ContextNotFound,
    ContextTombstoned,
    Stale,
)
from context_node.state.api.requests import Append, MessageName, ReadWindow
from context_node.state.api.results import Appended
from context_node.state.api.turns import Begin, ToolCall, TurnResult, Write
from context_node.state.api.views import TurnView
from context_node.state.apply.checks import check_active, check_version
from context_node.state.messages.file_references import with_files_from
from context_node.state.shard.approvals import Approvals
from context_node.state.shard.shard_state import not_found
from context_node.state.shard.turns import Trial, turn_ended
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
    ended: EndedTurns
    refusals: Refusals
    withdrawn: WithdrawnAnswers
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
            ContextNotFound: The request's `owner` may not ask in this context.
            NotYours: The question is somebody else's.
            IdempotencyConflict: The question's id belongs to other content.
            MessageNotFound: The named question does not exist.
            VersionConflict: The question is hidden or erased, or `if_version` does not match.
        """
        ref = ContextRef(self.shards.replica_for(context_id), context_id)
        async with self._beginning(context_id), self.write_locks.hold(context_id):
            append, owner = request.append, request.owner
            if owner is not None:
                append = await owners.checked_append(ref, request, owner)
            if request.question is not None:  # A purged context's successor must keep its settings.
                find_seq(*await find_context(self.shards, context_id), request.question)
            if (seq := self._still_waiting(ref, request)) is not None:
                return TurnStep(TurnResult("waiting", seq), ref.turn.view)
            if append.if_version is None:
                await self.refusals.lift_old_limits(ref)
            append = await self.appends.with_settings(ref.replica, context_id, append, read)
            if request.is_takeover:
                renew = partial(self.takeovers.renew_offer, context_id)
                await self.write_locks.repeat(context_id, renew)
            if append.if_version is not None and not ref.is_run_by(request.token):
                check_version((await find_context(self.shards, context_id))[1], append.if_version)
                # An append that is already under way can still come before the first write.
                ref = ContextRef(ref.replica, context_id, append.if_version)
            incarnation, user = None, None
            if owner is not None:
                # A plain append may have created it first.
                user = owners.require_sender(ref, request, owner)
                incarnation = ref.meta.incarnation
                append = replace(append, create=False)
            asked = [senders.signed(each, user, request.name) for each in append.messages]
            request = replace(request, append=replace(append, messages=asked, if_version=None))
            result = await self._begin(ref, request, user)
            if result.is_own and not ref.turn.calls:  # With open calls, a tool runs first.
                self.answers.note_asked(self.answers.of(ref.replica, context_id), request.token)
            if result.is_own and request.wants_query:
                result = await self._with_query(ref, result)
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
            async with (
                self.write_locks.hold(context_id),
                self.withdrawn.by_writer(ref, request.token, request.withdrawal),
                KeptCalls(self.log, ref).taking_late_results(request.token),
            ):
                return await self.write_locks.repeat(context_id, attempt)
        except ContextNotFound, ContextTombstoned:
            raise turn_ended("stopped") from None

    @write(On.SHARD_LEADER)
    async def stop_turns(self, context_id: str, name: MessageName | None) -> int:
        """Stop the running turn and the waiting one, or only the one that has the message `name`.
        Returns how many were stopped."""
        return await self._stop_in_order(context_id, name, None)

    @write(On.SHARD_LEADER)
    async def stop_own_turns(self, context_id: str, name: MessageName | None, user: str) -> int:
        """As `stop_turns`, for one of several people, who is named as in `Sender.user`. Nobody's
        stop drops another's questions, and only the owner's ends another's running turn."""
        return await self._stop_in_order(context_id, name, user)

    @read(On.SHARD_LEADER)
    async def wait_for_turn(self, context_id: str, known: TurnView | None, wait_s: float) -> None:
        """Return when the newest turn is no longer as `known`, or after `wait_s` seconds."""
        replica, context = await find_context(self.shards, context_id)
        self.answers.discover(replica, context)
        live = self.answers.of(replica, context_id)

        had_retriers = bool(live.retriers)

        def has_news() -> bool:
            if had_retriers and not live.retriers:  # The writer is alive.
                return True
            if live.turn is None or known is None or known.state != "running":
                return not live.stray_drafts  # They end soon.
            return replace(live.turn.view, seq=known.seq) != known or not replica.leads

        await live.wait_until(has_news, wait_s)

    async def end(
        self, ref: ContextRef, ending: Interruption, running: bool, waiting: Collection[int]
    ) -> None:
        """End the running turn, those of the questions `waiting`, or both. Hold the lock."""

        async def attempt() -> None:
            if running and ref.newest and ref.turn.state in ("running", "paused"):
                await self.log.interrupt(ref, ending)
            if waiting and ref.newest and ref.turn.waiting:
                await self.log.drop_waiting(ref, ending, waiting)

        await self.write_locks.repeat(ref.id, attempt)

    async def stop_before_deletion(self, context_id: str) -> None:
        """End a turn that is in an open message. The deletion seals that message, so it could get
        no ending if the context is brought back. Hold the context's lock."""
        ref = ContextRef(self.shards.replica_for(context_id), context_id)
        if ref.state not in ("running", "paused") or ref.turn.calls:
            return
        with suppress(ApiError):  # A full quota must not prevent a deletion.
            await self.end(ref, "stopped", running=True, waiting=())
            await self.write_locks.repeat(context_id, partial(self.log.close_draft, ref))

    async def resume_abandoned(self, ref: ContextRef, token: str) -> None:
        """Give an abandoned turn back to its writer, who was alive after all, unless the chat has
        gone on. The ending that the node wrote stays on a branch. Hold the context's lock."""
        await self.write_locks.repeat(ref.id, partial(self.ended.resume, ref, token))

    @asynccontextmanager
    async def _beginning(self, context_id: str) -> AsyncIterator[None]:
        self._begins[context_id] += 1
        try:
            yield
        finally:
            self._begins[context_id] -= 1
            if not self._begins[context_id]:
                del self._begins[context_id]

    async def _begin(self, ref: ContextRef, request: Begin, user: str | None) -> TurnResult:
        is_new, earlier = not ref.exists, ref.newest
        intent = read_begin(request, self.now_ms(), self._guard(ref, request), user)
        result = await self.write_locks.repeat(ref.id, partial(self.questions.begin, ref, intent))
        if not result.is_own:
            return result

        async def follow_policy() -> None:
            guarded, judged = self._guard(ref, request)
            if ref.is_run_by(request.token) and guarded != ref.turn.guarded:
                await self.log.change(ref, replace(ref.turn, guarded=guarded, judged=judged))

        if is_new:  # Its policy is known only now.
            await self.write_locks.repeat(ref.id, follow_policy)
        await KeptCalls(self.log, ref).add_to_branch(earlier)
        await self._pause_if_due(ref, request.token)
        if not ref.is_run_by(request.token):
            return replace(result, state=ref.turn.state_for(request.token), is_own=False)
        return replace(result, guarded=ref.turn.guarded)

    def _still_waiting(self, ref: ContextRef, request: Begin) -> int | None:
        """Return the seq of a question that a poll finds waiting. Such a poll leaves the settings
        to the running turn, which would otherwise have to write its own again at each step."""
        if request.question is None or request.retry is not False or request.owner is not None:
            return None
        waiting = ref.turn.waiting if ref.state == "running" else ()
        return next((each.seq for each in waiting if request.question in (each.seq, each.id)), None)

    async def _with_query(self, ref: ContextRef, result: TurnResult) -> TurnResult:
        """Add the text for which to find passages, unless the answer goes on with its earlier ones.
        An answer without content has lost their sources."""
        has_content = bool(result.messages or ref.turn.calls or _draft_with_content(ref))
        if has_content and passages.own_block(ref) is not None:
            return result
        return replace(result, query=await passages.query(StoredAnswers(self.histories, ref)))

    def _guard(self, ref: ContextRef, request: Begin) -> Guard:
        """Return the guard for a request's writer, and let the context remember what the request
        says about approvals."""
        judged = request.may_need_approval
        named = () if isinstance(judged, bool) else judged
        rules = ref.tool_rules().adding(request.needs_approval, named)
        old, new = ref.meta.approvals if ref.exists else Approvals(), rules.approvals
        if new != old and ref.has_members:  # One person's definitions lift no need for another.
            new = ToolRules(new).adding(old.always, old.conditional).approvals
        if new != old:
            ref.approvals = new
        return rules.guard(judged)

    async def _follow_needs(self, ref: ContextRef, output: Output) -> None:
        """Guard the tools whose need was stored while the turn ran, before this output counts."""
        names = handouts.new_needs(turn := ref.turn, ref.tool_rules())
        if not names:
            return
        answered = calls.result_ids(part for each in output.messages for part in each.parts)
        with ref.unchanged():
            earlier = await StoredAnswers(self.histories, ref).calls(turn)
        new = handouts.guarding(turn, names, [call for call in earlier if call.id not in answered])
        if new != turn:
            await self.log.change(ref, new)
        if not ref.is_run_by(turn.token):
            raise Stale("A clear or an erasure has stopped the turn.")

    async def _pause_if_due(self, ref: ContextRef, token: str) -> None:
        """Pause the writer's turn if its next call lacks an approval."""

        async def attempt() -> None:
            open_calls = await self._calls_to_guard(ref) if ref.is_run_by(token) else []
            if open_calls and handouts.must_pause(open_calls, ref.turn):
                pause = Pause(Output(), [open_calls[0].id])
                messages, change = meaning_of(pause, ref.turn, None, open_calls)
                async with self.log.on_branch_of(ref, ref.turn.tip_seq):
                    await self.log.write(ref, Append(messages), change)

        if ref.newest and ref.turn.guarded:
            await self.write_locks.repeat(ref.id, attempt)

    async def _calls_to_guard(self, ref: ContextRef) -> list[ToolCall]:
        """Return the turn's open calls if it has guarded tools. Other turns need no such read."""
        return await self._open_calls(ref) if ref.turn.guarded else []

    async def _open_calls(self, ref: ContextRef) -> list[ToolCall]:
        if not ref.turn.calls:
            return []
        with ref.unchanged():
            return await StoredAnswers(self.histories, ref).calls(ref.turn)

    async def _stop_in_order(
        self, context_id: str, name: MessageName | None, user: str | None
    ) -> int:
        async with self.write_locks.borrow(context_id):
            stopped = await self._stop(context_id, name, user)
            if stopped or context_id not in self._begins:
                return stopped
        # It may have overtaken the question that it means, while the lock was lent.
        async with self.write_locks.hold(context_id):
            return await self._stop(context_id, name, user)

    async def _stop(self, context_id: str, name: MessageName | None, user: str | None) -> int:
        replica, context = await find_context(self.shards, context_id)
        check_active(context)
        if (turn := context.meta.turn) is None:
            return 0
        ref = ContextRef(replica, context_id)
        names_newest, waiting = await meant_by_stop(StoredAnswers(self.histories, ref), name, user)
        could_go_on = turn.state == "abandoned" and (turn.token or turn.caller)
        if could_go_on and (names_newest or turn.dropped):
            await self.write_locks.repeat(ref.id, partial(self.log.forget_writer, ref))
        stops_running = names_newest and turn.state in ("running", "paused")
        await self.end(ref, "stopped", running=stops_running, waiting=waiting)
        return stops_running + len(waiting)

    async def _write(
        self, ref: ContextRef, request: Write, read: ReadWindow | None, timeout_s: float
    ) -> TurnStep:
        """Carry out a write. Its `append` has its key and its settings."""
        token, append, writing = request.token, request.append, read_write(request)
        output = writing.output
        if not ref.is_run_by(token):
            await find_context(self.shards, ref.id)
        appended = self.appends.repeated(ref.replica, ref.context, append.key, token)
        if appended and ref.newest is not None:  # Otherwise the key is that of a plain append.
            if output.started:  # The turn may have been lost together with the first response.
                await self.resume_abandoned(ref, token)
                if ref.turn.state_for(token) in ("abandoned", "stopped"):
                    raise turn_ended(ref.turn.state_for(token))
            return await self._after_write(ref, request, writing, appended, append, read, timeout_s)
        if _goes_on(writing) or read is not None:
            await self.resume_abandoned(ref, token)
        if not ref.is_run_by(token):
            return TurnStep(await self._write_late(ref, token, writing))

        live = self.answers.of(ref.replica, ref.id)
        live.note_writer()
        if live.asked_at_s is not None and any(has_content(at.parts) for at in output.messages):
            self.answers.note_output(live, token)
        if isinstance(writing, HandOver):
            return TurnStep(await self._hand_over(ref))
        append = await self.appends.with_settings(ref.replica, ref.id, append, read)
        if not ref.is_run_by(token):
            raise Stale("The turn has ended while its window was refilled.")
        if not isinstance(writing, End):
            await self._follow_needs(ref, output)
        await self.log.forget_closed_draft(ref)
        # A draft can be saved on any branch.
        may_hide = ref.turn.trial is not None and bool(ref.turn.trial.hides)
        is_save = read is None and _only_saves(ref, output.messages) and not may_hide
        async with self.log.on_branch_of(ref, 0 if is_save else ref.turn.tip_seq):
            news = await self._note_outcome(ref, writing)
            appended = await self._store(ref, writing, append, read is not None, request.steers)
            step = await self._after_write(ref, request, writing, appended, append, read, timeout_s)
        if news is not None:
            told = {"token_budget": news.token_budget, "hidden": news.hidden}
            step = replace(step, turn=replace(step.turn, asks_again=news.asks_again, **told))
        if step.turn.state in ("stopped", "failed", "abandoned"):
            await self.log.show_previous_answer(ref)
        return step

    async def _write_late(self, ref: ContextRef, token: str, writing: Writing) -> TurnResult:
        """Serve a writer whose turn has ended. A stop does not undo that its model has spoken."""
        hidden, turn = tuple[int, ...](), ref.newest
        is_stopped = turn is not None and (turn.token, turn.state) == (token, "stopped")
        if is_stopped and ref.turn.draft_seq in ref.meta.branch and self._has_helped(ref, writing):
            hidden = await self.refusals.confirm_trial(ref)
        return replace(await self.ended.write(ref, token, writing), hidden=hidden)

    async def _note_outcome(self, ref: ContextRef, writing: Writing) -> TurnResult | None:
        """Act on what a write shows of the provider's response. Returns the writer's news."""
        if isinstance(writing, End | Refused) and (refusal := remedies.refusal_in(writing)):
            if isinstance(writing, Refused):
                return await self.refusals.remedy(ref, refusal)
            if refusal.reason is not None:  # For the next question.
                budget = await self.refusals.lower_budget(ref, refusal)
                return TurnResult("failed", token_budget=budget)
        if self._has_helped(ref, writing):
            return TurnResult("running", hidden=await self.refusals.confirm_trial(ref))
        return None

    def _has_helped(self, ref: ContextRef, writing: Writing) -> bool:
        """Whether the turn has a trial, and its model has said something that was not refused."""
        if ref.turn.trial is None or ((refusal := remedies.refusal_in(writing)) and refusal.reason):
            return False
        said = [*writing.output.messages, *filter(None, [self.log.draft_so_far(ref)])]
        return any(has_content(each.parts) for each in said)

    async def _after_write(
        self,
        ref: ContextRef,
        request: Write,
        writing: Writing,
        appended: Appended | None,
        append: Append,
        read: ReadWindow | None,
        timeout_s: float,
    ) -> TurnStep:
        token = request.token
        has_more = isinstance(writing, Store) and writing.has_more
        if not has_more:  # Otherwise the response may have more calls.
            await self._pause_if_due(ref, token)
        result = await self._written(ref, token, appended, has_more)
        if isinstance(writing, Store) and writing.starts_next and result.is_own:
            result = replace(result, started=ref.turn.started or ())
        if isinstance(writing, GivePassages) and result.is_own:
            result = replace(result, passages=passages.in_window(ref))
        # A framework that does not ask has all its calls already.
        withholds = not (has_more and ref.turn.started is None)
        return await self._step(ref, result, append, read, timeout_s, withholds, request.steers)

    async def _hand_over(self, ref: ContextRef) -> TurnResult:
        """Take the turn from its writer. It stays `running` if another worker may take it over."""
        turn = ref.turn
        if turn.caller and await StoredAnswers(self.histories, ref).is_safe_for(turn.caller):
            await self.log.change(ref, turn.with_writer(""))
        else:  # The writer keeps its token, with which a running tool can still store its result.
            await self.log.interrupt(ref, "abandoned")
        return TurnResult("abandoned")

    async def _store(
        self,
        ref: ContextRef,
        writing: Store | Start | Pause | End | GivePassages | Refused,
        append: Append,
        reads_window: bool,
        steers: bool,
    ) -> Appended | None:
        """Carry out a write of the running turn. Returns None if it had nothing to store."""
        if isinstance(writing, GivePassages):
            await self.log.add_passages(ref, append, writing.passages)
        if isinstance(writing, GivePassages | Refused):
            return None
        output = writing.output
        needs_calls = output.start or isinstance(writing, Pause)
        open_calls = await self._calls_to_guard(ref) if needs_calls else []
        read_only: Collection[str] = ()
        if isinstance(writing, Store) and writing.starts_next:
            open_calls, read_only = await self._open_calls(ref), ref.tool_rules().read_only
        takes_questions = reads_window and steers and passages.own_block(ref) is None
        with ref.unchanged():
            joining = await StoredAnswers(self.histories, ref).joining() if takes_questions else 0
        if isinstance(writing, Start):
            if output.started:
                saved = ref.open_message(ref.turn.draft_seq)
                parts = () if saved is None else saved.parts
                undecided = handouts.undecided_ids(open_calls, parts, ref.turn)
                handouts.check_may_start(output.start, undecided)
                await self.log.start_calls(ref, append, output.started)
            elif joining:
                await self.log.join_waiting(ref, joining)
            await ref.replica.read_barrier()
            return None
        if (save := self._save_of_results(ref, output.messages)) is not None:
            writing = replace(writing, output=replace(output, messages=[save]))
        draft = None if output.messages else self.log.draft_so_far(ref)
        messages, change = meaning_of(writing, ref.turn, draft, open_calls, joining, read_only)
        if isinstance(writing, Pause) and writing.judged_tools:
            ref.approvals = ref.tool_rules().adding((), writing.judged_tools).approvals
        if change.ending == "failed" and (refusal := remedies.refusal_in(writing)):
            error = change.error or remedies.sentence_for_user(refusal)
            refused = await self.refusals.mark(ref, refusal)
            change = dataclasses.replace(change, error=error, refused=refused)
        change = dataclasses.replace(change, steers=steers)
        return await self.log.write(ref, replace(append, messages=messages), change)

    def _save_of_results(
        self, ref: ContextRef, messages: Sequence[NewMessage]
    ) -> NewMessage | None:
        """If these are results for the tool parts of a UI message, return a save of that message.
        As messages of their own, they would replace it with all its steps."""
        parts = [part for message in messages for part in message.parts]
        draft = self.log.draft_so_far(ref) if calls.result_ids(parts) else None
        if draft is None or not tool_parts.are_results_for(draft, parts):
            return None
        return replace(with_files_from(tool_parts.with_results(draft, parts), messages), open=True)

    async def _written(
        self, ref: ContextRef, token: str, appended: Appended | None, has_more: bool
    ) -> TurnResult:
        """Describe a turn after one of its writes, which may be a repeat of an old one."""
        history, steps = StoredAnswers(self.histories, ref), list[Stored]()
        if appended is not None and appended.first_seq:
            steps = await history.steps(appended.first_seq, appended.last_seq)
        ending = steps[-1].marks.ending if steps else None
        state = ending or ref.turn.state_for(token)
        has_ended, is_own = state not in ("running", "paused"), ref.is_run_by(token)
        said: Sequence[Stored] = steps
        if has_ended and steps and steps[0].seq > ref.turn.last.seq + 1:  # It has earlier steps.
            seq = steps[-1].seq
            said = (await history.answer(await history.question(seq), seq)).messages
        return TurnResult(
            state,
            is_own=is_own,
            draft_seq=ref.turn.draft_seq if is_own else 0,
            messages=[each.body for each in steps],
            answer=answer_text(said) if has_ended else None,
            token_estimate=appended.token_estimate if appended else 0,
            draft=_draft_with_content(ref) if is_own and has_more else None,
        )

    async def _step(
        self,
        ref: ContextRef,
        result: TurnResult,
        append: Append,
        read: ReadWindow | None,
        timeout_s: float,
        withholds: bool = True,
        steers: bool = True,
    ) -> TurnStep:
        """Add what the writer needs next to a result: the calls to run, and the window."""
        is_paused = result.state == ref.state == "paused"
        if (result.is_own or is_paused) and (turn := ref.turn).calls:
            calls = await StoredAnswers(self.histories, ref).calls(turn)
            if is_paused:
                undecided = [call for call in calls if call.id in turn.awaited_calls]
                result = replace(result, undecided=undecided)
            elif withholds:
                undecided = [call for call in calls if handouts.lacks_approval(call, turn)]
                ready = handouts.ready(calls, turn, ref.tool_rules().read_only)
                result = replace(result, calls=ready, undecided=undecided)
            else:
                result = replace(result, calls=calls)
        if result.question_seq and result.is_own:
            result = replace(result, draft=_draft_with_content(ref))
        view = None if ref.newest is None else ref.turn.view
        if read is None or not result.is_own:
            return TurnStep(result, view)
        incarnation = ref.meta.incarnation
        attempt = partial(self._window, ref, result.draft_seq, append, read, timeout_s, steers)
        window = await self.write_locks.repeat(ref.id, attempt)
        if not ref.exists or ref.meta.incarnation != incarnation:  # It was purged during the read.
            raise not_found(ref.id)
        return TurnStep(result, view, window)

    async def _window(
        self,
        ref: ContextRef,
        draft_seq: int,
        append: Append,
        read: ReadWindow,
        timeout_s: float,
        steers: bool,
    ) -> Stepped:
        """Read the window of the newest turn. Raises `Stale` if another write has got into it, as a
        switch to another branch can."""
        with ref.unchanged():
            unread = await StoredAnswers(self.histories, ref).unread_questions(steers)
        trial = ref.turn.trial or Trial((), "")
        if unread or trial.seqs:
            read = replace(read, without=(*trial.seqs, *unread), note=trial.note, base=None)
        stepped = await self._read_window(ref, draft_seq, append, read, timeout_s)
        if stepped.window is not None and ref.newest is not None:
            handed = requests.handed(ref, read, stepped.window.version)
            self.answers.of(ref.replica, ref.id).handed = replace(handed, payer=append.payer)
        return stepped

    async def _read_window(
        self, ref: ContextRef, draft_seq: int, append: Append, read: ReadWindow, timeout_s: float
    ) -> Stepped:
        meta, seq, draft = ref.meta, ref.turn.draft_seq, ref.open_message(draft_seq)
        read_window = partial(self.appends.read_window, ref.replica, ref.id, append)
        is_followed = meta.last_seq > seq and seq in meta.branch
        if is_followed and draft is not None and not draft.has_content:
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


def _goes_on(writing: Writing) -> bool:
    """Whether a write does more than give its turn up, so that a lost turn is worth resuming."""
    names_calls = isinstance(writing, Pause) and bool(writing.undecided)
    return bool(writing.output.messages or writing.output.started) or names_calls


def _draft_with_content(ref: ContextRef) -> bytes | None:
    draft = ref.open_message(ref.turn.draft_seq)
    return draft.body if draft is not None and draft.has_content else None


def _only_saves(ref: ContextRef, messages: Sequence[NewMessage]) -> bool:
    """Whether these messages only replace the turn's draft."""
    return bool(ref.turn.draft_seq) and len(messages) == 1 and stays_open(messages[0])
