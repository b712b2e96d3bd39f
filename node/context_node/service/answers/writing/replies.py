"""Tells a writer what has become of its turn, and what it needs next: its calls and its window."""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial

import msgspec
from msgspec.structs import replace

from context_node.service.answers.content.messages import Stored, answer_text
from context_node.service.answers.entries import passages, requests, screening
from context_node.service.answers.entries.turn_log import TurnLog
from context_node.service.answers.shared.context_ref import ContextRef
from context_node.service.answers.shared.intents import Envelope, Reply
from context_node.service.answers.shared.stored_answers import StoredAnswers
from context_node.service.answers.writing import handouts
from context_node.service.appends.appends import Stepped
from context_node.state.api.errors import Stale
from context_node.state.api.requests import ReadWindow
from context_node.state.api.results import Appended
from context_node.state.api.turns import TurnResult, Unchecked
from context_node.state.api.views import TurnView
from context_node.state.shard.shard_state import not_found
from context_node.state.shard.turns import Trial


class TurnStep(msgspec.Struct, frozen=True):
    """The outcome of a begin or a write."""

    turn: TurnResult
    view: TurnView | None = None
    """The context's newest turn, which a caller who has to wait passes to `wait_for_turn`."""
    window: Stepped | None = None
    incarnation: int | None = None
    """After a begin: that of the context."""


@dataclass(frozen=True, slots=True)
class Replies:
    """Hold the context's lock."""

    log: TurnLog

    async def after_write(
        self, ref: ContextRef, envelope: Envelope, reply: Reply, appended: Appended | None
    ) -> TurnStep:
        """Reply to a write, which may be a repeat of an old one."""
        result = await self._written(ref, envelope.token, appended, reply.has_more)
        if reply.lists_started and result.is_own:
            result = replace(result, started=ref.turn.started or ())
        if reply.lists_passages and result.is_own:
            async with self.log.on_branch_of(ref, ref.turn.tip_seq):
                await self.log.restore_passages(ref)
                result = replace(result, passages=passages.in_window(ref))
        # A framework that does not ask has all its calls already.
        withholds = not (reply.has_more and ref.turn.started is None)
        return await self.with_next(ref, envelope, result, withholds)

    async def with_next(
        self, ref: ContextRef, envelope: Envelope, result: TurnResult, withholds: bool = True
    ) -> TurnStep:
        """Add what the writer needs next to a result: the calls to run, and the window."""
        is_paused = result.state == ref.state == "paused"
        if (result.is_own or is_paused) and (turn := ref.turn).calls:
            calls = await StoredAnswers(self.log.histories, ref).calls(turn)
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
            result = replace(result, draft=ref.draft_with_content())
        view = None if ref.newest is None else ref.turn.view
        if envelope.read is None or not result.is_own:
            return TurnStep(result, view)
        key = ref.context.key
        attempt = partial(self._window, ref, envelope, envelope.read, result.draft_seq)
        window = await self.log.write_locks.repeat(ref.id, attempt)
        if ref.replica.find(key) is None:  # It was purged during the read.
            raise not_found(ref.id)
        if isinstance(window, list):
            return TurnStep(replace(result, unchecked=window), view)
        if "guard" in ref.turn.checks:
            result = replace(result, unchecked=[])
        return TurnStep(result, view, window)

    async def joining(self, ref: ContextRef, envelope: Envelope) -> list[int]:
        """Return the waiting questions that the writer's next window is to have."""
        if envelope.read is None or ref.turn.passages_version or passages.own_block(ref):
            return []
        with ref.unchanged():
            questions = await StoredAnswers(self.log.histories, ref).joining(envelope.steers)
        return [question.seq for question in questions]

    async def _written(
        self, ref: ContextRef, token: str, appended: Appended | None, has_more: bool
    ) -> TurnResult:
        history, steps = StoredAnswers(self.log.histories, ref), list[Stored]()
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
            draft=ref.draft_with_content() if is_own and has_more else None,
        )

    async def _window(
        self, ref: ContextRef, envelope: Envelope, read: ReadWindow, draft_seq: int
    ) -> Stepped | list[Unchecked]:
        """Read the window of the newest turn, or else list what its writer has to check first.
        Raises `Stale` if another write has got into it, as a switch to another branch can."""
        history = StoredAnswers(self.log.histories, ref)
        if ref.is_run_by(envelope.token):
            await self.log.restore_passages(ref)
        with ref.unchanged():
            unread = await history.unread_questions(envelope.steers)
            joining = await self.joining(ref, envelope) if "guard" in ref.turn.checks else []
            left_out = {*unread} - {seq for seq in joining if seq < draft_seq}
            due = screening.due(ref, left_out)
            unchecked = await screening.listed(history, due)
        if unchecked:
            return unchecked
        trial = ref.trial or Trial((), "")
        if unread or trial.seqs:
            read = replace(read, without=(*trial.seqs, *unread), note=trial.note, base=None)
        stepped = await self._read_window(ref, envelope, read, draft_seq)
        if ref.newest is not None and screening.due(ref, left_out) != due:
            raise Stale("An unchecked message has come while the turn's window was read.")
        if stepped.window is not None and ref.newest is not None:
            handed = requests.handed(ref, read, stepped.window.version)
            live = self.log.answers.of(ref.replica, ref.id)
            earlier = requests.earlier_calls(ref)
            live.handed = replace(handed, payer=envelope.append.payer, earlier=earlier)
            live.rejecting_token = None
        return stepped

    async def _read_window(
        self, ref: ContextRef, envelope: Envelope, read: ReadWindow, draft_seq: int
    ) -> Stepped:
        meta, seq, draft = ref.meta, ref.turn.draft_seq, ref.open_message(draft_seq)
        read_window = partial(self.log.appends.read_window, ref.replica, ref.id, envelope.append)
        timeout_s = envelope.timeout_s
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
