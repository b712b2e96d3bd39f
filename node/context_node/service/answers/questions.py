"""Decides what a question gets: a new turn, a place behind the running one, or a stored answer."""

from dataclasses import dataclass

from msgspec.structs import replace

from context_node.cluster.replication.command_needs import id_rows
from context_node.service.answers import marks
from context_node.service.answers.live_answers import LiveAnswers
from context_node.service.answers.stored_answers import Answer, Stored, StoredAnswers
from context_node.service.answers.turn_log import NO_MESSAGES, Target, TurnLog
from context_node.service.history import HistoryReader
from context_node.service.lookups import find_seq
from context_node.state.api.errors import TurnOutdated
from context_node.state.api.requests import Append
from context_node.state.api.turns import Begin, TurnResult
from context_node.state.api.views import TurnState
from context_node.state.apply.checks import check_active, conflict
from context_node.state.shard.turns import Question, Turn
from context_windows.preparation.new_messages import NewMessage


@dataclass(eq=False)
class Questions:
    """Begins turns. Hold the context's lock, and decide again after `TurnOutdated`."""

    log: TurnLog
    histories: HistoryReader
    answers: LiveAnswers

    async def begin(self, target: Target, request: Begin) -> TurnResult:
        """See `Turns.begin_turn`."""
        replica, history = target.replica, StoredAnswers(self.histories, target)
        await self.log.close_withdrawn_draft(target)
        if request.question is None:
            (sent,) = request.append.messages
            assert sent.id is not None
            if not (target.exists and id_rows(target.context, [sent.id], replica.store)):
                return await self._ask(target, request, sent.id)
            await replica.read_barrier()
            question = await history.check_repeat(find_seq(replica, target.context, sent.id), sent)
        else:
            question = await history.question(request.question)
        return await self._ask_again(history, request, question)

    async def _ask(self, target: Target, request: Begin, id: str) -> TurnResult:
        """Store a new question. It starts a turn, or waits for the running one."""
        waiting, append = list[Question](), request.append
        if (turn := target.newest) is not None:
            check_active(target.context)
            branch = target.meta.tree.branch(_parent(target, request))
            # An edit, or a question on another branch, leaves the running turn behind.
            is_left = request.stops_running or turn.last_seq not in branch
            if turn.state == "paused" or (turn.state == "running" and is_left):
                await self.log.interrupt(target, "stopped")
                return await self._ask(target, request, id)
            waiting = [each for each in turn.waiting if each.seq in branch]
            if append.replaces is not None:
                # Without its result, the model would take a call before the edit for undone.
                edited, version = (
                    find_seq(target.replica, target.context, append.replaces),
                    target.meta.version,
                )
                results = await StoredAnswers(self.histories, target).results_after(edited)
                if target.meta.version != version:
                    raise TurnOutdated("Another write came during the read.")
                append = replace(append, messages=[*append.messages, *results])
        waiting.append(question := Question(target.meta.last_seq + 1 if target.exists else 1, id))
        if _is_running(target):
            await self.log.add_waiting(target, waiting, request.append)
            return TurnResult("waiting", question.seq)
        turn = Turn(waiting[0], question, token=request.token, regenerate=request.regenerate or "")
        await self.log.start(target, turn, append, request.answer)
        return _started(target, question.seq)

    async def _ask_again(
        self, history: StoredAnswers, request: Begin, question: Stored
    ) -> TurnResult:
        """Handle a question that is stored already: a repeat, a retry, or a regeneration."""
        target, seq = history.target, question["seq"]
        if target.newest and any(seq == each.seq for each in target.turn.waiting):
            return await self._end_wait(target, request, seq)
        named = find_seq(target.replica, target.context, request.question or seq)
        answer = await history.answer(question, named)
        if answer.first.seq > seq and _is_hidden(target, seq):  # The later turn has not read it.
            return TurnResult("stopped", seq, answer="")
        if request.regenerate is not None and answer.messages:
            if not (variant := await history.regenerated(answer.start_seq, request.regenerate)):
                return await self._answer(history, request, question, answer, answer.start_seq)
            answer = await history.answer(question, variant)
        if request.answer is not None and _continues(target, answer, request.answer):
            turn = Turn(answer.first, answer.last, token=request.token)
            await self.log.reopen(target, turn, request.answer)
            return _started(target, seq)

        state = self._state(target, answer)
        if _is_newest(target, answer) and target.turn.token == request.token:  # The same request.
            return _result(answer, seq, target.turn.state, is_own=target.turn.state == "running")
        if request.answer is not None and _is_kept(target, answer, state, request.answer):
            return _result(answer, seq, state or "paused")
        if state in ("failed", "abandoned") and _may_retry(target, answer, request):
            return await self._answer(history, request, question, answer, answer.newest["seq"])
        if state not in (None, "paused") or answer.is_superseded or seq not in target.meta.branch:
            return _result(answer, seq, state or "stopped")
        if not _is_running(target):
            return await self._answer(history, request, question, answer, 0)
        if target.turn.tip_seq in target.meta.branch:  # A turn answers only its own branch.
            waiting = [*target.turn.waiting, Question(seq, marks.id_of(question))]
            await self.log.add_waiting(target, sorted(waiting, key=lambda each: each.seq))
        return TurnResult("waiting", seq)

    async def _end_wait(self, target: Target, request: Begin, seq: int) -> TurnResult:
        """Start one turn for all waiting questions, unless another is still running."""
        if _is_running(target):
            return TurnResult("waiting", seq)
        async with self.log.visiting(target, target.turn.waiting[-1].seq):
            waiting = target.turn.waiting
            turn = Turn(waiting[0], waiting[-1], token=request.token)
            turn = replace(turn, regenerate=request.regenerate or "")
            await self.log.start(target, turn, answer=request.answer)
        return _started(target, seq)

    async def _answer(
        self, history: StoredAnswers, request: Begin, question: Stored, answer: Answer, cut: int
    ) -> TurnResult:
        """Start a turn for a stored question. It goes on from `answer`, whose messages from the seq
        `cut` on are first left on a branch. With 0, all stay."""
        target, seq = history.target, question["seq"]
        check_active(target.context)
        if question.get("erased"):
            advice = "This question was erased. Send another one, with a new id."
            raise conflict(target.context, advice)
        if _is_hidden(target, seq):
            raise conflict(
                target.context,
                "This question is hidden from the model, or cleared. Call unhide or unclear first,"
                " or send it with a new id.",
            )
        kept = answer
        if cut:
            if target.newest and target.turn.state in ("running", "paused"):
                await self.log.interrupt(target, "stopped")
            if target.newest and target.turn.waiting:
                await self.log.drop_waiting(target, "stopped")
            await self.log.switch(target, target.meta.tree.parent(cut))
            kept = await history.answer(question, seq)
        last_seq = kept.newest["seq"] if kept.messages else 0
        turn = Turn(answer.first, answer.last, token=request.token, last_seq=last_seq)
        turn = replace(turn, calls=kept.calls, regenerate=request.regenerate or "")
        append = NO_MESSAGES
        if kept.calls and (cut or not _is_newest(target, answer)):
            # Without a message on a branch of its own, the turn could follow its earlier ending.
            # It is open, so that the first result takes its place.
            placeholder = replace(marks.BLANK, open=True)
            append = Append([marks.with_marks(placeholder, marks.marks_of(turn))])
            turn = replace(turn, last_seq=target.meta.last_seq + 1)
        await self.log.start(target, turn, append, request.answer)
        return _started(target, seq, kept.steps)

    def _state(self, target: Target, answer: Answer) -> TurnState | None:
        """Return the state of the turn that wrote `answer`. None if it has not begun, or if
        it has only steps that were appended without a turn."""
        if answer.ending is not None:
            return answer.ending
        if _is_newest(target, answer):
            return target.turn.state
        if not answer.is_unfinished:
            return None
        # It was copied from another context, and gets its ending soon.
        seq = answer.newest["seq"]
        self.answers.discover(target.replica, target.context, [(seq, answer.messages[-1][0])])
        return "running" if seq in self.answers.of(target.replica, target.id).drafts else "stopped"


def _is_running(target: Target) -> bool:
    return target.newest is not None and target.turn.state == "running"


def _is_hidden(target: Target, seq: int) -> bool:
    return any(each.first <= seq <= each.last for each in target.meta.hidden())


def _is_newest(target: Target, answer: Answer) -> bool:
    """Whether `answer` is that of the context's newest turn."""
    turn = target.newest
    return turn is not None and bool(answer.messages) and answer.newest["seq"] == turn.last_seq


def _parent(target: Target, request: Begin) -> int:
    """Return the message that a new question will follow."""
    append, context = request.append, target.context
    if append.replaces is not None:
        return context.meta.tree.parent(find_seq(target.replica, context, append.replaces))
    if append.parent is not None:
        return find_seq(target.replica, context, append.parent, lowest=0)
    return context.meta.head_seq


def _may_retry(target: Target, answer: Answer, request: Begin) -> bool:
    """Whether a broken answer can be replaced without taking another message off the page."""
    meta, seq = target.meta, answer.newest["seq"]
    if _is_running(target) or (target.newest and target.turn.waiting):
        return False
    # A regeneration that broke before its first word has left the earlier answer on display.
    return seq == meta.head_seq or (request.regenerate is not None and seq == meta.last_seq)


def _continues(target: Target, answer: Answer, form: NewMessage) -> bool:
    """Whether `form` is the next form of an open answer that ends the context."""
    opened = target.meta.open_message(target.meta.head_seq)
    if opened is None or opened.id != form.id or _is_running(target):
        return False
    return bool(answer.messages) and answer.ending != "stopped" and not answer.is_unfinished


def _is_kept(target: Target, answer: Answer, state: TurnState | None, form: NewMessage) -> bool:
    """Whether an answer that `form` does not continue must stay as it is: it has the id of `form`,
    or it is an open message that waits for a person's decision."""
    if not answer.messages:
        return False
    is_open = target.meta.open_message(answer.newest["seq"]) is not None
    return answer.newest.get("id") == form.id or (is_open and state in (None, "paused"))


def _started(target: Target, question_seq: int, steps: list[bytes] | None = None) -> TurnResult:
    turn = target.turn  # A clear may have stopped it already.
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
