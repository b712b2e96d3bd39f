"""Gives a question what it is due: a new turn, a place behind the running one, or its answer."""

import dataclasses
from collections.abc import Sequence
from dataclasses import dataclass

from msgspec.structs import replace

from context_node.service.answers.beginning import cues, other_people, payers, regenerations
from context_node.service.answers.beginning.added import Added
from context_node.service.answers.beginning.approvals import Approvals
from context_node.service.answers.beginning.decisions import Standing, decide
from context_node.service.answers.beginning.new_turns import (
    begun,
    caller_of,
    new_turn,
    next_turn,
    none_started,
    waiting_callers,
)
from context_node.service.answers.beginning.page_regenerations import PostedRegeneration
from context_node.service.answers.beginning.page_requests import PostedAnswer, PostedQuestion
from context_node.service.answers.beginning.regenerations import make_room, regenerate
from context_node.service.answers.content import calls, marks, senders, tool_parts
from context_node.service.answers.content.answer_search import Answer
from context_node.service.answers.content.messages import Stored, answer_text
from context_node.service.answers.entries.turn_log import TurnLog
from context_node.service.answers.shared import orphans
from context_node.service.answers.shared.context_ref import ContextRef
from context_node.service.answers.shared.copies import Copier
from context_node.service.answers.shared.intents import (
    Ask,
    AskAgain,
    Continue,
    Decide,
    Intent,
    Post,
    PostAnswer,
    PostQuestion,
    PostRegeneration,
    Speak,
    TakeOver,
    Writer,
)
from context_node.service.answers.shared.live_answers import LiveAnswers
from context_node.service.answers.shared.stored_answers import StoredAnswers
from context_node.service.appends.appends import Appends
from context_node.service.history import HistoryReader
from context_node.service.lookups import find_seq
from context_node.state.api.errors import Stale
from context_node.state.api.requests import Append, MessageName
from context_node.state.api.turns import TurnResult
from context_node.state.api.views import TurnState
from context_node.state.apply.checks import check_active, conflict
from context_node.state.shard.turns import Question
from context_windows.formats.senders import Sender
from context_windows.messages.audience import is_for_page
from context_windows.preparation.new_messages import NewMessage


@dataclass(eq=False)
class Questions:
    """Begins turns. Hold the context's lock, and decide again after `Stale`."""

    log: TurnLog
    approvals: Approvals
    appends: Appends
    histories: HistoryReader
    answers: LiveAnswers

    async def begin(self, ref: ContextRef, intent: Intent | Post) -> TurnResult:
        """See `Turns.begin_turn`."""
        await self.log.close_interrupted(ref)
        return await self._begin(StoredAnswers(self.histories, ref), intent)

    async def admit_new(self, ref: ContextRef, append: Append, sender: Sender) -> None:
        """Ask the limits of a question that is not stored yet. Call this before the request's
        settings create the context, so that a refusal leaves nothing behind."""
        if ref.billing is None or not ref.billing.terms.limits:
            return
        history, id = StoredAnswers(self.histories, ref), str(append.messages[0].id)
        await ref.replica.read_barrier()  # A new leader may not have applied the question yet.
        if not await history.stored_name(id):
            await ref.billing.admit_answer(payers.payer_of(ref, sender, append))

    async def _begin(self, history: StoredAnswers, intent: Intent | Post) -> TurnResult:
        match intent:
            case PostQuestion():
                meant = await PostedQuestion(self.log, history, intent).intent()
                return await self._begin(history, meant)
            case PostAnswer():
                return await self._begin(history, await PostedAnswer(history, intent).intent())
            case PostRegeneration():
                return await self._begin(
                    history, await PostedRegeneration(history, intent).intent()
                )
            case Speak():
                cued = await cues.meaning(history, intent)
                return cued if isinstance(cued, TurnResult) else await self._begin(history, cued)
            case Ask():
                return await self._ask(history, intent)
            case AskAgain():
                result = await self._ask_again(history, intent)
                if intent.awaits_pause and result.state == "running":
                    return TurnResult("waiting", result.question_seq)
                return result
            case Decide():
                outcome = await self.approvals.apply(history, intent)
                if isinstance(outcome, AskAgain):
                    return await self._ask_again(history, outcome)
                return outcome
            case Continue(writer, seq, form, started_in_page):
                again = AskAgain(replace(writer, first_form=form), seq, only_waits=True)
                return await self._ask_again(history, again, started_in_page)
            case TakeOver():
                return await self._take_over(history, intent)

    async def _ask(self, history: StoredAnswers, ask: Ask) -> TurnResult:
        ref, sent = history.ref, ask.message
        if not (name := await history.stored_name(str(sent.id))):
            return await self._add_question(history, ask)
        await ref.replica.read_barrier()
        seq = find_seq(ref.replica, ref.context, name)
        if ask.writer.user is not None:
            senders.require_sender(ask.writer.user, await history.message(seq))
        if ref.meta.open_message(seq) is not None:  # A voice note is stored before its transcript.
            payer, checks = ask.append.payer, ask.append.checks
            transcript = Append([sent], if_version=ref.if_version, payer=payer, checks=checks)
            with ref.next_write():
                await self.appends.append(ref.id, transcript)
        await history.check_repeat(seq, sent)
        return await self._ask_again(history, ask.again(seq))

    async def _add_question(self, history: StoredAnswers, ask: Ask) -> TurnResult:
        """Store a new question. It starts a turn, or waits for the running one."""
        ref, waiting, append, writer = history.ref, list[Question](), ask.append, ask.writer
        if append.replaces is not None and writer.user is not None:
            senders.require_author(writer.user, await history.question(append.replaces))
        if ref.exists and (append.replaces is not None or append.parent is not None):
            shared_seq = ref.meta.tree.branch(_parent(ref, append)).shared_seq(ref.meta.branch)
            sender, is_checked = senders.sender_of_new(ask.message), writer.user is not None
            await other_people.require_none_after(history, shared_seq, sender, is_checked)
        await payers.admit_answer(ref, senders.sender_of_new(ask.message))
        if (turn := ref.newest) is not None:
            check_active(ref.context)
            branch = ref.meta.tree.branch(parent_seq := _parent(ref, append))
            # An edit, or a question on another branch, leaves the running turn behind.
            is_left = turn.last_seq not in branch
            if ask.stops_running and turn.state == "running":
                with ref.unchanged():
                    is_left |= senders.is_sender(writer.user, await history.message(turn.last.seq))
            if turn.state == "paused" or (turn.state == "running" and is_left):
                await self.log.interrupt(ref, "stopped")
                return await self._add_question(history, ask)
            waiting = await self._still_waiting(ref, parent_seq)
            append = await self._with_late_results(ref, append)

        question = Question(ref.meta.last_seq + 1 if ref.exists else 1, str(ask.message.id))
        if waiting or ref.state == "running":
            key = self._key(ref, writer, question.seq, senders.sender_of_new(ask.message))
            question = replace(question, key=key, bill=ref.bill)
        if ref.state == "running" or senders.joining(waiting, question.key) < len(waiting):
            callers = waiting_callers(ref, writer, question.seq)
            with payers.counting(ref):
                await self.log.add_waiting(ref, [*waiting, question], append, callers)
            return TurnResult("waiting", question.seq)
        after_seq = _parent(ref, append) if ref.exists and not waiting else None
        turn = new_turn(ref, waiting[0] if waiting else question, question, writer, after_seq)
        with payers.counting(ref):
            await self.log.start(ref, turn, append, writer.first_form)
        return begun(ref, question.seq)

    def _key(self, ref: ContextRef, writer: Writer, seq: int, sender: Sender) -> bytes:
        if writer.has_passages:  # Only its own request can search for it, and check it.
            return senders.own_key(seq)
        if "guard" not in writer.checks:
            return senders.batch_key(ref.context, sender, bill=ref.bill)
        # It joins the turn of an earlier question only once it has passed, so that the rejection of
        # either leaves the other to its own worker.
        return senders.apart(
            senders.batch_key(ref.context, sender, has_guard=True, bill=ref.bill), seq
        )

    async def _still_waiting(self, ref: ContextRef, parent_seq: int) -> list[Question]:
        """Return the waiting questions that have no answer on the branch up to `parent_seq`."""
        tree, turn = ref.meta.tree, ref.turn
        branch = tree.branch(parent_seq)
        waiting = [each for each in turn.waiting if each.seq in branch]
        if turn.tip_seq in branch or parent_seq in tree.branch(turn.tip_seq):
            return waiting
        # They wait on another branch, and this one may have answered them long ago.
        history, unanswered = StoredAnswers(self.histories, ref), []
        with ref.unchanged():
            for question in waiting:
                answer = await history.answer(await history.message(question.seq), parent_seq)
                if not answer.messages:
                    unanswered.append(question)
        return unanswered

    async def _with_late_results(self, ref: ContextRef, append: Append) -> Append:
        """Add to an edit the results that came after the question which it replaces. Without its
        result, the model would take a call before the edit for undone."""
        if append.replaces is None:
            return append
        with ref.unchanged():
            edited = find_seq(ref.replica, ref.context, append.replaces)
            results = await StoredAnswers(self.histories, ref).results_after(edited)
        return replace(append, messages=[*append.messages, *results])

    async def _ask_again(
        self, history: StoredAnswers, intent: AskAgain, started_in_page: Sequence[str] = ()
    ) -> TurnResult:
        """Handle a question that is stored already: a poll, a repeat, a retry or a regeneration."""
        ref, writer = history.ref, intent.writer
        question = await history.question(intent.question)
        seq = question.seq
        senders.require_sender(writer.user, question)
        if writer.first_form is not None and ref.newest and ref.turn.last.seq == seq:
            await self.approvals.end_restored(ref)  # The form may have a decision.
        if ref.newest and any(seq == each.seq for each in ref.turn.waiting):
            return await self._end_wait(ref, writer, seq)
        named_seq = _named_seq(ref, intent.question, seq)
        if writer.regenerate is not None and named_seq != seq:
            await regenerations.require_part_of(history, named_seq, question)
        answer = await history.answer(question, named_seq)
        if not answer.messages:
            answer = await _answer_elsewhere(history, question, intent) or answer
        if answer.first.seq > seq and ref.is_hidden(seq):  # The later turn has not read it.
            return TurnResult("stopped", seq, answer="", withdrawal=question.withdrawal)
        variant_seq = None
        if writer.regenerate is not None and answer.messages:
            variant_seq = await history.regenerated(answer, writer.regenerate)
        if writer.regenerate is not None and not variant_seq:
            found_seq = await history.regenerated_elsewhere(question, writer.regenerate)
            variant_seq = found_seq or variant_seq
        if variant_seq:
            answer = await history.answer(question, variant_seq)

        standing = self._standing(ref, writer, seq, answer, lacks_variant=variant_seq == 0)
        added = await _notes_behind(history, answer) if not standing.ends_chat else None
        standing = dataclasses.replace(
            standing, ends_chat=standing.ends_chat or bool(added), may_branch=intent.may_branch
        )
        is_running = standing.state == "running" and _is_newest(ref, answer)
        live = self.answers.contexts.get(ref.id)
        has_retried = live is not None and writer.token in live.retriers
        only_waits = intent.only_waits and not (has_retried and standing.state == "abandoned")
        match decide(standing, only_waits):
            case "report" if is_running and (has_retried or not only_waits):
                self.answers.discover(ref.replica, ref.context)
                self.answers.of(ref.replica, ref.id).note_retry(writer.token)
                return replace(_result(answer, seq, "running"), is_silent=True)
            case "report" if intent.is_click:
                text = "The chat has gone on since this answer. Load the messages again."
                raise conflict(ref.context, text)
            case "report":
                result = _result(answer, seq, standing.reported_state)
                return replace(result, withdrawal=result.withdrawal or question.withdrawal)
            case "repeat":
                return _result(answer, seq, ref.turn.state, is_own=ref.state == "running")
            case "regenerate":
                return await regenerate(self.log, history, writer, question, answer)
            case "reopen":
                assert writer.first_form is not None
                open_seq, form = _open_seq(ref, answer), writer.first_form
                await payers.admit_next_form(ref, question.sender, open_seq)
                await self.approvals.reopen(ref, writer, answer, open_seq, form, started_in_page)
                return begun(ref, seq)
            case "wait" if question.is_erased or ref.is_hidden(seq):
                # It gets no place in the queue, so each poll would count another answer.
                return TurnResult("waiting", seq)
            case "wait":
                await payers.admit_answer(ref, question.sender)
                return await self._wait(history, writer, question)
            case "begin":
                is_new = not await _has_waiting_copy(history, seq)
                await (payers.admit_answer if is_new else payers.admit_call)(ref, question.sender)
                return await self._go_on(ref, writer, question, answer, cut_seq=0, is_new=is_new)
            case "retry" if answer.is_withdrawn:  # Nothing may go on from its words.
                writer = replace(writer, regenerate=f"retry-{answer.newest.seq}")
                is_retry = not _is_inherited(ref, answer)
                return await regenerate(self.log, history, writer, question, answer, is_retry)
            case "retry":
                is_new, cut_seq = _is_inherited(ref, answer), answer.retry_seq
                if standing.ends_chat:
                    admit = payers.admit_answer if is_new else payers.admit_call
                    await admit(ref, question.sender)
                else:
                    added = await make_room(
                        self.log, history, writer, question, answer, cut_seq, not is_new
                    )
                result = await self._go_on(ref, writer, question, answer, cut_seq, is_new=is_new)
                if added is not None:
                    await added.copy(self.log, ref)
                return result

    def _standing(
        self, ref: ContextRef, writer: Writer, seq: int, answer: Answer, lacks_variant: bool
    ) -> Standing:
        form = writer.first_form
        return Standing(
            self._state(ref, answer),
            has_steps=bool(answer.messages),
            is_on_page=seq in ref.meta.branch and not answer.is_superseded,
            ends_chat=bool(answer.messages) and _ends_chat(ref, answer, writer),
            is_busy=ref.state == "running",
            lacks_variant=lacks_variant,
            is_own=_is_newest(ref, answer) and ref.turn.token == writer.token,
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
        draft = answer.newest
        self.answers.discover(ref.replica, ref.context, [(draft.seq, draft.body)])
        return "running" if draft.seq in self.answers.of(ref.replica, ref.id).drafts else "stopped"

    async def _wait(self, history: StoredAnswers, writer: Writer, question: Stored) -> TurnResult:
        ref, seq = history.ref, question.seq
        if await _may_queue(history, seq):
            key = self._key(ref, writer, seq, question.sender)
            own = Question(seq, question.name, key, ref.bill)
            waiting = sorted([*ref.turn.waiting, own], key=lambda each: each.seq)
            with payers.counting(ref):
                await self.log.add_waiting(ref, waiting, callers=waiting_callers(ref, writer, seq))
        return TurnResult("waiting", seq)

    async def _end_wait(self, ref: ContextRef, writer: Writer, seq: int) -> TurnResult:
        """Start one turn for the questions that wait with this one, once they are next."""
        old, batch = ref.turn, ref.turn.batches[0]
        if ref.state == "running" or seq > batch[-1].seq:
            return TurnResult("waiting", seq)
        async with self.log.on_branch_of(ref, old.waiting[-1].seq):
            if ref.turn.waiting != old.waiting:
                raise Stale("A question that waited is gone.")
            turn = new_turn(ref, batch[0], batch[-1], writer)
            turn = turn.followed_by(old.waiting[len(batch) :], old)
            if "guard" in writer.checks and not writer.has_passages:
                turn = replace(turn, joins_seq=old.waiting[-1].seq)
            await self.log.start(ref, turn, answer=writer.first_form)
        return begun(ref, seq)

    async def _go_on(
        self,
        ref: ContextRef,
        writer: Writer,
        question: Stored,
        answer: Answer,
        cut_seq: int,
        takeovers: int = 0,
        is_new: bool = False,
    ) -> TurnResult:
        """Start a turn that goes on from `answer`. Its messages from `cut_seq` on are left on a
        branch; with 0, all stay. It `is_new` if no turn of this chat has begun the answer."""
        ref.check_answerable(question)
        if ref.state == "paused":  # It belongs to another question.
            await self.log.interrupt(ref, "stopped")
            raise Stale("The stop has changed the chat.")
        kept = answer.before(cut_seq)
        # Only the node's own word proves that a call never started. A fork, an import and release
        # 0.4 leave calls without one. After the newest turn, the word is out of date: a later turn
        # may have run the call on another branch. So may the original of a restored turn.
        is_current = _is_newest(ref, answer) and not ref.turn.is_copy
        unstarted = answer.calls_from(cut_seq, "cancelled") if is_current else set()
        runnable = tuple(id for id in kept.calls if id in unstarted)
        unknown = [id for id in kept.calls if id not in unstarted]
        results = [replace(calls.result_for(id, "unknown"), open=False) for id in unknown]
        approved = ref.turn.approved if runnable else ()
        turn = replace(
            next_turn(ref, kept, writer),
            calls=runnable,
            takeovers=takeovers,
            approved=tuple(id for id in approved if id in runnable),
        )
        form = writer.first_form
        if cut_seq:
            form = _with_finished_parts(ref, form, answer.newest)
        with payers.counting(ref, is_new):
            await self.log.restart(ref, turn, cut_seq, results, form)
        return begun(ref, question.seq, kept.steps)

    async def _take_over(self, history: StoredAnswers, intent: TakeOver) -> TurnResult:
        """Give an offered turn to a worker of its app. If the offer has gone, report the answer."""
        ref, writer = history.ref, intent.writer
        await ref.replica.read_barrier()
        question = await history.question(intent.question)
        seq, live = question.seq, self.answers.contexts.get(ref.id)
        orphan = live.offer.orphan if live is not None and live.offer is not None else None
        is_offered = orphan is not None and orphan == self.answers.orphan(ref)
        is_own = orphan and (orphan.question_seq, orphan.caller.app) == (seq, intent.app)
        if not (orphan and is_offered and is_own):
            is_repeat = ref.is_run_by(writer.token) and ref.turn.last.seq == seq
            through = ref.turn.last_seq if is_repeat else _named_seq(ref, intent.question, seq)
            answer = await history.answer(question, through)
            return _result(answer, seq, self._state(ref, answer) or "waiting", is_repeat)

        old = ref.turn
        with ref.unchanged():
            answer = await history.answer(question, seq if orphan.is_waiting else old.last_seq)
        has_crashed = orphan.is_waiting or orphans.has_crashed(old)
        takeovers = old.takeovers + 1 if has_crashed else old.takeovers
        if orphan.is_waiting:
            result = await self._end_wait(ref, writer, seq)
        elif old.state == "running":
            guarded, judged = writer.guard
            turn = replace(old.with_writer(writer.token), guarded=guarded, judged=judged)
            caller, started = caller_of(ref, writer), none_started(writer)
            await self.log.take_over(
                ref, replace(turn, caller=caller, started=started, takeovers=takeovers)
            )
            result = begun(ref, seq, answer.steps)
        else:
            added = await Added.behind(history, answer, answer.retry_seq)
            writer = replace(writer, regenerate=old.regenerate)
            result = await self._go_on(ref, writer, question, answer, answer.retry_seq, takeovers)
            await added.copy(self.log, ref)
        self.answers.takeovers["after_crash" if has_crashed else "after_handover"] += 1
        return result


async def _answer_elsewhere(
    history: StoredAnswers, question: Stored, intent: AskAgain
) -> Answer | None:
    """Return the answer on another branch that counts for a question which has none on its own.
    A poll begins no second attempt, and only a regeneration undoes a stop."""
    is_head = question.seq == history.ref.meta.head_seq  # The app has gone back to ask it again.
    if intent.writer.regenerate is not None or is_head:
        return None
    answer = await history.answer_left_behind(question)
    return answer if answer and (intent.only_waits or answer.newest.is_bare_stop) else None


async def _has_waiting_copy(history: StoredAnswers, seq: int) -> bool:
    """Whether a question waits as a copy on another branch, so that its answer is counted."""
    turn = history.ref.newest
    waiting = {each.seq for each in turn.waiting} if turn is not None else set()
    return bool(waiting) and not waiting.isdisjoint(await history.copies(seq))


async def _may_queue(history: StoredAnswers, seq: int) -> bool:
    """Whether a stored question may get a place behind the running turn. That turn's steps would
    then stand before it, which is wrong if its model has read it already."""
    ref = history.ref
    # A turn answers only its own branch, and has read the questions before its own.
    if ref.turn.tip_seq not in ref.meta.branch or seq <= ref.turn.last.seq:
        return False
    with ref.unchanged():
        return seq > ref.turn.draft_seq or seq in await history.unread_questions(steers=True)


def _with_finished_parts(
    ref: ContextRef, form: NewMessage | None, broken: Stored
) -> NewMessage | None:
    """Return the first form of a retry's draft. A UI message has all its steps in one, so the steps
    that have finished are copied."""
    if not (parts := tool_parts.finished_parts(broken.parts, broken.marks)):
        return form
    form, copy = form or marks.BLANK, Copier(ref).copy(broken)
    return replace(copy, id=form.id, metadata=form.metadata, parts=parts, source=None, hidden=False)


def _named_seq(ref: ContextRef, name: MessageName, question_seq: int) -> int:
    """Return the message whose branch a request means: the answer that it names, or else its
    question, which may be a copy of the one that it names."""
    return max(question_seq, find_seq(ref.replica, ref.context, name))


def _is_newest(ref: ContextRef, answer: Answer) -> bool:
    """Whether `answer` is that of the context's newest turn."""
    turn = ref.newest
    return turn is not None and bool(answer.messages) and answer.newest.seq == turn.last_seq


def _is_inherited(ref: ContextRef, answer: Answer) -> bool:
    """Whether a fork has only copied `answer`. Each fork could make another whole answer of it.
    After a retry that has failed without a word, the copy is back, but has been counted."""
    has_tried = ref.newest is not None and ref.turn.last.seq == answer.last.seq
    return answer.newest.seq <= ref.meta.history.copied_seq and not has_tried


def _parent(ref: ContextRef, append: Append) -> int:
    """Return the message that a new question will follow."""
    context = ref.context
    if append.replaces is not None:
        return context.meta.tree.parent(find_seq(ref.replica, context, append.replaces))
    if append.parent is not None:
        return find_seq(ref.replica, context, append.parent, lowest=0)
    return context.meta.head_seq


def _ends_chat(ref: ContextRef, answer: Answer, writer: Writer) -> bool:
    """Whether an answer can be replaced without taking another message off the page."""
    meta, seq = ref.meta, answer.newest.seq
    if ref.state == "running" or (ref.newest and ref.turn.waiting):
        return False
    # A regeneration that broke before its first word has left the earlier answer on display.
    return seq == meta.head_seq or (writer.regenerate is not None and seq == meta.last_seq)


async def _notes_behind(history: StoredAnswers, answer: Answer) -> Added | None:
    """Return what the app has added behind a broken answer, unless a person has said something
    there. Only that leaves the answer behind, so that no retry replaces it."""
    ref, is_broken = history.ref, bool(answer.messages) and answer.newest.marks.is_broken
    if not (is_broken and _is_newest(ref, answer)) or ref.turn.waiting:
        return None
    added = await Added.behind(history, answer, answer.retry_seq)
    messages = [*added.asides, *added.others]
    questions = [message for message in messages if message.is_question and not message.is_hidden]
    has_gone_on = any(is_for_page(question.fields) for question in questions)
    return added if messages and not has_gone_on else None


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
    if not answer.messages or answer.ending == "stopped" or answer.is_unfinished:
        return False
    # The original of a restored or imported answer may have gone on since.
    if _is_newest(ref, answer):
        return not ref.turn.is_copy
    if answer.ending in ("failed", "abandoned"):  # It is open only for a late result.
        return False
    return answer.ending is not None or answer.newest.marks.turn is None


def _result(
    answer: Answer, question_seq: int, state: TurnState, is_own: bool = False
) -> TurnResult:
    draft_seq = answer.newest.seq if answer.is_unfinished else 0
    has_ended = state not in ("running", "paused")
    text = answer_text(answer.messages) if has_ended else None
    result = TurnResult(state, question_seq, is_own, draft_seq, answer.steps, text)
    reason = next(filter(None, (message.withdrawal for message in answer.messages)), None)
    if reason is None or not has_ended:
        return result
    return replace(result, state="stopped" if state == "stopped" else "failed", withdrawal=reason)
