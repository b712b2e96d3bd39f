"""Gives a question what it is due: a new turn, a place behind the running one, or its answer."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from msgspec.structs import replace

from context_node.cluster.replication.command_needs import id_rows
from context_node.service.answers import browser, calls, marks, orphans
from context_node.service.answers.context_ref import ContextRef
from context_node.service.answers.decisions import Standing, decide
from context_node.service.answers.live_answers import LiveAnswers
from context_node.service.answers.page_requests import PageRequests
from context_node.service.answers.steps import Change
from context_node.service.answers.stored_answers import Answer, Stored, StoredAnswers
from context_node.service.answers.turn_log import NO_MESSAGES, TurnLog, paused_answer
from context_node.service.appends.appends import Appends
from context_node.service.history import HistoryReader
from context_node.service.lookups import find_copies, find_seq, next_copy_id
from context_node.state.api.answers import ENDING, JOINED, REGENERATE, TURN
from context_node.state.api.errors import Stale
from context_node.state.api.requests import Append, MessageName
from context_node.state.api.turns import Begin, Decision, TurnResult
from context_node.state.api.views import TurnState
from context_node.state.apply.checks import check_active, conflict
from context_node.state.shard.turns import Caller, Question, Turn
from context_windows.messages.parts import encode_json
from context_windows.preparation.new_messages import NewMessage


@dataclass(eq=False)
class Questions:
    """Begins turns. Hold the context's lock, and decide again after `Stale`."""

    log: TurnLog
    appends: Appends
    histories: HistoryReader
    answers: LiveAnswers
    now_ms: Callable[[], int]

    async def begin(self, ref: ContextRef, request: Begin) -> TurnResult:
        """See `Turns.begin_turn`."""
        history = StoredAnswers(self.histories, ref)
        await self.log.close_withdrawn_draft(ref)
        if request.page is not None:
            request = await PageRequests(self.log, history, request, request.page).resolve()
        if request.is_takeover:
            return await self._take_over(history, request)
        if request.decisions:
            return await self._apply_decisions(history, request)
        if request.question is not None:
            return await self._ask_again(history, request, await history.question(request.question))

        (sent,) = request.append.messages
        assert sent.id is not None
        if not (name := _stored_name(ref, sent.id)):
            return await self._ask(ref, request, sent.id)
        await ref.replica.read_barrier()
        seq = find_seq(ref.replica, ref.context, name)
        if ref.meta.open_message(seq) is not None:  # A voice note is stored before its transcript.
            transcript = Append([sent], if_version=ref.if_version, payer=request.append.payer)
            with ref.next_write():
                await self.appends.append(ref.id, transcript)
        await history.check_repeat(seq, sent)
        return await self._ask_again(history, request, await history.question(seq))

    async def _ask(self, ref: ContextRef, request: Begin, id: str) -> TurnResult:
        """Store a new question. It starts a turn, or waits for the running one."""
        waiting, append = list[Question](), request.append
        if (turn := ref.newest) is not None:
            check_active(ref.context)
            branch = ref.meta.tree.branch(_parent(ref, request))
            # An edit, or a question on another branch, leaves the running turn behind.
            is_left = request.stops_running or turn.last_seq not in branch
            if turn.state == "paused" or (turn.state == "running" and is_left):
                await self.log.interrupt(ref, "stopped")
                return await self._ask(ref, request, id)
            waiting = [each for each in turn.waiting if each.seq in branch]
            append = await self._with_late_results(ref, append)

        question = Question(ref.meta.last_seq + 1 if ref.exists else 1, id)
        waiting.append(question)
        if ref.state == "running":
            await self.log.add_waiting(ref, waiting, request.append, self._caller(ref, request))
            return TurnResult("waiting", question.seq)
        await self.log.start(
            ref, self._new_turn(ref, waiting[0], question, request), append, request.answer
        )
        return _started(ref, question.seq)

    async def _with_late_results(self, ref: ContextRef, append: Append) -> Append:
        """Add to an edit the results that came after the question which it replaces. Without its
        result, the model would take a call before the edit for undone."""
        if append.replaces is None:
            return append
        version = ref.meta.version
        edited = find_seq(ref.replica, ref.context, append.replaces)
        results = await StoredAnswers(self.histories, ref).results_after(edited)
        _check_unchanged(ref, version)
        return replace(append, messages=[*append.messages, *results])

    async def _ask_again(
        self, history: StoredAnswers, request: Begin, question: Stored
    ) -> TurnResult:
        """Handle a question that is stored already: a poll, a repeat, a retry or a regeneration."""
        ref, seq = history.ref, question["seq"]
        if ref.newest and any(seq == each.seq for each in ref.turn.waiting):
            return await self._end_wait(ref, request, seq)
        answer = await history.answer(question, _named_seq(ref, request, seq))
        if answer.first.seq > seq and ref.is_hidden(seq):  # The later turn has not read it.
            return TurnResult("stopped", seq, answer="")
        variant_seq = None
        if request.regenerate is not None and answer.messages:
            variant_seq = await history.regenerated(answer, request.regenerate)
        if variant_seq:
            answer = await history.answer(question, variant_seq)

        standing = self._standing(ref, request, seq, answer, lacks_variant=variant_seq == 0)
        match decide(standing, request.retry is False):
            case "report":
                return _result(answer, seq, standing.reported_state)
            case "repeat":
                return _result(answer, seq, ref.turn.state, is_own=ref.state == "running")
            case "regenerate":
                return await self._regenerate(history, request, question, answer)
            case "reopen":
                assert request.answer is not None
                await self._reopen(ref, request, answer, _open_seq(ref, answer), request.answer)
                return _started(ref, seq)
            case "wait":
                return await self._wait(ref, request, question)
            case "begin":
                return await self._go_on(history, request, question, answer, cut_seq=0)
            case "retry":
                return await self._go_on(history, request, question, answer, answer.retry_seq)

    async def _reopen(
        self, ref: ContextRef, request: Begin, answer: Answer, seq: int, form: NewMessage
    ) -> None:
        """Store the next form of an open UI message, and hand the turn over unless one of its named
        calls is still undecided."""
        named = ref.turn.undecided if ref.state == "paused" else ()
        asking = filter(calls.awaits_approval, form.parts)
        undecided = [calls.call_id(part) for part in asking if calls.approval_id(part) in named]
        if undecided:
            paused = _with_page_runs(ref.turn, form, request)
            await self._resume(ref, request, paused, [replace(form, open=True)], undecided)
            return
        await self.log.reopen(ref, self._next_turn(ref, answer, request), seq, form)

    def _standing(
        self, ref: ContextRef, request: Begin, seq: int, answer: Answer, lacks_variant: bool
    ) -> Standing:
        state, form = self._state(ref, answer), request.answer
        return Standing(
            state,
            has_steps=bool(answer.messages),
            is_on_page=seq in ref.meta.branch and not answer.is_superseded,
            ends_chat=bool(answer.messages) and _ends_chat(ref, answer, request),
            is_busy=ref.state == "running",
            lacks_variant=lacks_variant,
            is_own=_is_newest(ref, answer) and ref.turn.token == request.token,
            has_next_form=form is not None and _continues(ref, answer, form),
            has_old_form=form is not None and answer.has_id(form.id),
        )

    def _state(self, ref: ContextRef, answer: Answer) -> TurnState | None:
        """Return the state of the turn that wrote `answer`. None if it has not begun, or if it has
        only steps that were appended without a turn."""
        if answer.ending is not None:
            return answer.ending
        if _is_newest(ref, answer):
            return ref.turn.state
        if not answer.is_unfinished:
            return None
        # It was copied from another context. Once this leader tracks it, it gets an ending.
        seq = answer.newest["seq"]
        self.answers.discover(ref.replica, ref.context, [(seq, answer.messages[-1][0])])
        return "running" if seq in self.answers.of(ref.replica, ref.id).drafts else "stopped"

    async def _wait(self, ref: ContextRef, request: Begin, question: Stored) -> TurnResult:
        seq = question["seq"]
        # A turn answers only its own branch, and has read the questions before its own.
        if ref.turn.tip_seq in ref.meta.branch and seq > ref.turn.last.seq:
            waiting = [*ref.turn.waiting, Question(seq, marks.id_of(question))]
            waiting.sort(key=lambda each: each.seq)
            is_last = waiting[-1].seq == seq
            caller = self._caller(ref, request) if is_last else ref.turn.next_caller
            await self.log.add_waiting(ref, waiting, caller=caller)
        return TurnResult("waiting", seq)

    async def _end_wait(self, ref: ContextRef, request: Begin, seq: int) -> TurnResult:
        """Start one turn for all waiting questions, unless another is still running."""
        if ref.state == "running":
            return TurnResult("waiting", seq)
        async with self.log.on_branch_of(ref, ref.turn.waiting[-1].seq):
            waiting = ref.turn.waiting
            turn = self._new_turn(ref, waiting[0], waiting[-1], request)
            await self.log.start(ref, turn, answer=request.answer)
        return _started(ref, seq)

    async def _go_on(
        self,
        history: StoredAnswers,
        request: Begin,
        question: Stored,
        answer: Answer,
        cut_seq: int,
        takeovers: int = 0,
    ) -> TurnResult:
        """Start a turn that goes on from `answer`. Its messages from `cut_seq` on are left on a
        branch; with 0, all stay."""
        ref = history.ref
        _check_answerable(ref, question)
        if ref.state == "paused":  # It belongs to another question.
            await self.log.interrupt(ref, "stopped")
            raise Stale("The stop has changed the chat.")
        kept = answer.before(cut_seq)
        # Only the node's own word proves that a call never started. A fork, an import and release
        # 0.4 leave calls without one. After the newest turn, the word is out of date: a later turn
        # may have run the call on another branch.
        unstarted = answer.calls_from(cut_seq, "cancelled") if _is_newest(ref, answer) else set()
        runnable = tuple(id for id in kept.calls if id in unstarted)
        unknown = [id for id in kept.calls if id not in unstarted]
        results = [replace(calls.result_for(id, "unknown"), open=False) for id in unknown]
        approved = ref.turn.approved if runnable else ()
        turn = replace(
            self._next_turn(ref, kept, request),
            calls=runnable,
            takeovers=takeovers,
            approved=tuple(id for id in approved if id in runnable),
        )
        form = _with_finished_parts(request, answer) if cut_seq else request.answer
        await self.log.restart(ref, turn, cut_seq, results, form)
        return _started(ref, question["seq"], kept.steps)

    async def _regenerate(
        self, history: StoredAnswers, request: Begin, question: Stored, answer: Answer
    ) -> TurnResult:
        """Start another answer on a new branch. What was added behind the newest answer, such as a
        question that waits, is copied there, so that it stays on the page."""
        ref = history.ref
        _check_answerable(ref, question)
        if await history.is_inside_earlier_answer(answer):
            raise conflict(
                ref.context,
                "An earlier answer has gone on behind this question, and would leave the page. Ask"
                " the question again, with a new id.",
            )
        if ref.state in ("running", "paused"):
            await self.log.interrupt(ref, "stopped")
            raise Stale("The stop may have brought an earlier answer back.")
        version = ref.meta.version
        added = await history.added_behind(answer)
        asides, added = await history.in_window_order(added, answer.last.seq)
        _check_unchanged(ref, version)
        waiting_seqs = {each.seq for each in ref.turn.waiting} if ref.newest else set()
        next_caller = ref.turn.next_caller if ref.newest else None
        if waiting_seqs - {each["seq"] for each in added}:
            await self.log.drop_waiting(ref, "stopped")
            waiting_seqs = set()

        kept = answer.before(answer.start_seq)
        turn = self._new_turn(ref, answer.first, answer.last, request)
        await self.log.restart(ref, turn, answer.start_seq, answer=request.answer)
        if asides:
            await self.log.add_asides(ref, Append(_copies(ref, asides)))
        if added:
            copies = _copies(ref, added)
            seqs = range(ref.meta.last_seq + 1, ref.meta.last_seq + 1 + len(added))
            waiting = [
                Question(seq, str(copy.id))
                for seq, copy, original in zip(seqs, copies, added, strict=True)
                if original["seq"] in waiting_seqs
            ]
            await self.log.add_waiting(
                ref, waiting, Append(copies), next_caller if waiting else None
            )
        return _started(ref, question["seq"], kept.steps)

    async def _apply_decisions(self, history: StoredAnswers, request: Begin) -> TurnResult:
        """Record a person's decisions. The turn goes on once all its named calls have one."""
        ref = history.ref
        await ref.replica.read_barrier()
        check_active(ref.context)
        if (turn := ref.newest) is None:
            raise conflict(ref.context, "No call waits for a decision. Load the messages again.")
        question = await history.question(turn.last.seq)
        answer = await history.answer(question, turn.last_seq)
        awaited = turn.awaited_calls
        new = [each for each in request.decisions if each.call_id in awaited]
        for decision in request.decisions:
            if decision not in new and not answer.agrees_with(decision, turn):
                raise conflict(
                    ref.context,
                    f"The call {decision.call_id!r} does not wait for a decision: it was decided"
                    " otherwise, or the chat has gone on. Load the messages again.",
                )
        if not new:  # A second click, or a repeat of the request.
            repeat = replace(request, decisions=(), retry=False, question=turn.last_seq)
            return await self._ask_again(history, repeat, question)

        if (stored := paused_answer(ref)) is not None:
            await self._reopen(ref, request, answer, stored["seq"], _with_decisions(stored, new))
            return _started(ref, question["seq"])

        decided = {each.call_id for each in new}
        approved = [each.call_id for each in new if each.approved]
        turn = replace(
            turn,
            approved=(*turn.approved, *approved),
            asked=(*turn.asked, *awaited),  # The pause may have named no call.
        )
        denials = [_denial(each) for each in new if not each.approved]
        undecided = [id for id in awaited if id not in decided]
        await self._resume(ref, request, turn, denials, undecided)
        return _started(ref, question["seq"], answer.steps)

    async def _resume(
        self,
        ref: ContextRef,
        request: Begin,
        paused: Turn,
        results: Sequence[NewMessage] = (),
        undecided: Sequence[str] = (),
    ) -> None:
        """Store results for a paused turn, and hand it over unless it has `undecided` calls."""
        turn = replace(
            paused.after("resume"),
            token=request.token,
            # While the pause lasts, a page may still be running its own tools.
            started=paused.started if undecided else _none_started(request),
            caller=self._caller(ref, request),
        )
        change = Change(pause=undecided or None)
        async with self.log.on_branch_of(ref, turn.tip_seq):
            await self.log.write(ref, replace(NO_MESSAGES, messages=results), change, turn)

    async def _take_over(self, history: StoredAnswers, request: Begin) -> TurnResult:
        """Give an offered turn to a worker of its app. If the offer has gone, report the answer."""
        ref = history.ref
        assert request.question is not None and request.recovery is not None
        await ref.replica.read_barrier()
        question = await history.question(request.question)
        seq, live = question["seq"], self.answers.contexts.get(ref.id)
        orphan = live.offer.orphan if live is not None and live.offer is not None else None
        is_offered = orphan is not None and orphan == self.answers.orphan(ref)
        is_own = orphan and (orphan.question_seq, orphan.caller.app) == (seq, request.recovery.app)
        answer = await history.answer(question, _named_seq(ref, request, seq))
        if not (orphan and is_offered and is_own):
            is_repeat = _is_newest(ref, answer) and ref.is_run_by(request.token)
            return _result(answer, seq, self._state(ref, answer) or "waiting", is_repeat)

        old = ref.turn
        has_crashed = orphan.is_waiting or orphans.has_crashed(old)
        takeovers = old.takeovers + 1 if has_crashed else old.takeovers
        if orphan.is_waiting:
            result = await self._end_wait(ref, request, seq)
        elif old.state == "running":
            turn = old.with_writer(request.token)
            caller, started = self._caller(ref, request), _none_started(request)
            await self.log.take_over(
                ref, replace(turn, caller=caller, started=started, takeovers=takeovers)
            )
            result = _started(ref, seq, answer.steps)
        else:
            result = await self._go_on(
                history, request, question, answer, answer.retry_seq, takeovers
            )
        self.answers.takeovers["after_crash" if has_crashed else "after_handover"] += 1
        return result

    def _new_turn(self, ref: ContextRef, first: Question, last: Question, request: Begin) -> Turn:
        return Turn(
            first,
            last,
            token=request.token,
            regenerate=request.regenerate or "",
            started=_none_started(request),
            caller=self._caller(ref, request),
        )

    def _next_turn(self, ref: ContextRef, answer: Answer, request: Begin) -> Turn:
        """Return a turn that goes on from `answer`. Its messages get the same marks as the earlier
        ones, so that a page shows them as one."""
        turn = self._new_turn(ref, answer.first, answer.last, request)
        name = answer.newest["metadata"].get(REGENERATE) if answer.messages else None
        return replace(turn, regenerate=name) if isinstance(name, str) else turn

    def _caller(self, ref: ContextRef, request: Begin) -> Caller | None:
        """Return what a takeover needs of a request, whose settings are in force."""
        if (recovery := request.recovery) is None:
            return None
        given = {"user": recovery.user, "data": recovery.data, "settings": recovery.settings}
        return Caller(
            recovery.app,
            encode_json(given),
            tuple(recovery.safe_tools),
            self.now_ms(),
            digest=ref.meta.window.preamble.digest if ref.exists else b"",
        )


def _stored_name(ref: ContextRef, id: str) -> MessageName | None:
    """Return the name under which a question is stored, if it is. A fork may have only a copy."""
    if not ref.exists:
        return None
    if id_rows(ref.context, [id], ref.replica.store):
        return id
    is_fork = bool(ref.meta.history.copied_seq)
    return next(iter(find_copies(ref.replica, ref.context, id)), None) if is_fork else None


def _none_started(request: Begin) -> tuple[()] | None:
    """Return `Turn.started` for a writer that has just got the turn."""
    return () if request.holds_calls else None


def _with_page_runs(paused: Turn, form: NewMessage, request: Begin) -> Turn:
    """Count a page's own tools as started once they are approved, because it runs them unasked."""
    if request.page is None or paused.started is None:
        return paused
    approved = filter(calls.is_approved, form.parts)
    in_page = [calls.call_id(part) for part in approved if browser.runs_in_page(part, request.page)]
    return replace(paused, started=(*paused.started, *in_page))


def _denial(decision: Decision) -> NewMessage:
    text = calls.TEXTS["denied"]
    if decision.reason:
        text += f" Their reason: {decision.reason}"
    return calls.result_for(decision.call_id, "denied", text)


def _with_decisions(stored: Stored, decisions: Sequence[Decision]) -> NewMessage:
    by_id = {each.call_id: each for each in decisions}
    parts = []
    for part in stored["parts"]:
        decision = by_id.get(calls.approval_id(part)) if calls.awaits_approval(part) else None
        parts.append(part if decision is None else calls.with_decision(part, decision))
    return replace(marks.as_new(stored), parts=parts)


def _copies(ref: ContextRef, originals: Sequence[Stored]) -> list[NewMessage]:
    """Return copies of messages. The ending of a question among them names that question's copy."""
    ids = {id: next_copy_id(ref.replica, ref.context, id) for id in map(marks.id_of, originals)}
    copies = []
    for stored in originals:
        copy = marks.as_new(stored)
        named = {field: copy.metadata.get(field) for field in (TURN, JOINED)}
        if own := {field: ids[id] for field, id in named.items() if type(id) is str and id in ids}:
            copy = marks.with_marks(copy, own | {ENDING: "stopped"})
        id, is_hidden = ids[marks.id_of(stored)], ref.is_hidden(stored["seq"])
        copies.append(replace(copy, id=id, pinned=bool(stored.get("pinned")), hidden=is_hidden))
    return copies


def _with_finished_parts(request: Begin, broken: Answer) -> NewMessage | None:
    """Return the first form of a retry's draft. A UI message has all its steps in one, so the steps
    that have finished are copied."""
    stored = broken.newest
    parts = calls.finished_parts(stored["parts"], stored["metadata"])
    if not parts:
        return request.answer
    form = request.answer or marks.BLANK
    return replace(form, parts=parts, source=None, file_key=stored.get("file_key", ""))


def _check_answerable(ref: ContextRef, question: Stored) -> None:
    check_active(ref.context)
    if question.get("erased"):
        raise conflict(ref.context, "This question was erased. Send another one, with a new id.")
    if ref.is_hidden(question["seq"]):
        raise conflict(
            ref.context,
            "This question is hidden from the model, or cleared. Call unhide or unclear first,"
            " or send it with a new id.",
        )


def _check_unchanged(ref: ContextRef, version: int) -> None:
    if ref.meta.version != version:
        raise Stale("Another write came during the read.")


def _named_seq(ref: ContextRef, request: Begin, question_seq: int) -> int:
    """Return the message whose branch a request means: the answer that it names, or else its
    question, which may be a copy of the one that it names."""
    return max(question_seq, find_seq(ref.replica, ref.context, request.question or question_seq))


def _is_newest(ref: ContextRef, answer: Answer) -> bool:
    """Whether `answer` is that of the context's newest turn."""
    turn = ref.newest
    return turn is not None and bool(answer.messages) and answer.newest["seq"] == turn.last_seq


def _parent(ref: ContextRef, request: Begin) -> int:
    """Return the message that a new question will follow."""
    append, context = request.append, ref.context
    if append.replaces is not None:
        return context.meta.tree.parent(find_seq(ref.replica, context, append.replaces))
    if append.parent is not None:
        return find_seq(ref.replica, context, append.parent, lowest=0)
    return context.meta.head_seq


def _ends_chat(ref: ContextRef, answer: Answer, request: Begin) -> bool:
    """Whether an answer can be replaced without taking another message off the page."""
    meta, seq = ref.meta, answer.newest["seq"]
    if ref.state == "running" or (ref.newest and ref.turn.waiting):
        return False
    # A regeneration that broke before its first word has left the earlier answer on display.
    return seq == meta.head_seq or (request.regenerate is not None and seq == meta.last_seq)


def _open_seq(ref: ContextRef, answer: Answer) -> int:
    """Return the only message in which `answer` may go on: the one in which its turn has paused,
    whatever was appended since, or else the last of the context."""
    is_paused = ref.state == "paused" and _is_newest(ref, answer)
    is_shown = is_paused and ref.turn.last_seq in ref.meta.branch
    return ref.turn.last_seq if is_shown else ref.meta.head_seq


def _continues(ref: ContextRef, answer: Answer, form: NewMessage) -> bool:
    """Whether `form` is the next form of an open answer."""
    opened = ref.meta.open_message(_open_seq(ref, answer))
    if opened is None or opened.id != (form.id or "") or ref.state == "running":
        return False
    return bool(answer.messages) and answer.ending != "stopped" and not answer.is_unfinished


def _started(ref: ContextRef, question_seq: int, steps: list[bytes] | None = None) -> TurnResult:
    turn = ref.turn  # A clear may have stopped it already.
    return TurnResult(
        turn.state, question_seq, turn.state == "running", turn.draft_seq, steps or []
    )


def _result(
    answer: Answer, question_seq: int, state: TurnState, is_own: bool = False
) -> TurnResult:
    draft_seq = answer.newest["seq"] if answer.is_unfinished else 0
    has_ended = state not in ("running", "paused")
    text = marks.answer_text(each for _, each in answer.messages) if has_ended else None
    return TurnResult(state, question_seq, is_own, draft_seq, answer.steps, text)
