"""The operations on turns: begin one, write to it, and stop it.

They run on the shard's leader, one at a time for each context. An operation that writes relies on
the state machine to refuse an outdated decision. One that only reports or refuses reads first with
a barrier, so that it is linearizable too (H5).
"""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import TypeVar

import msgspec
from msgspec.structs import replace

from context_node.service.answers import marks
from context_node.service.answers.live_answers import LiveAnswers
from context_node.service.answers.questions import Questions
from context_node.service.answers.stored_answers import StoredAnswers
from context_node.service.answers.turn_log import Target, TurnLog
from context_node.service.appends.appends import Appends, Stepped
from context_node.service.contexts.settings import ContextSettings
from context_node.service.history import HistoryReader
from context_node.service.lookups import find_context, find_seq
from context_node.service.routing import On, Operations, read, write
from context_node.state.api.answers import ENDING, LEASE, UNFINISHED, Interruption
from context_node.state.api.errors import (
    ContextNotFound,
    ContextTombstoned,
    MessageNotFound,
    TurnOutdated,
    Unavailable,
)
from context_node.state.api.requests import Append, MessageName, ReadWindow
from context_node.state.api.results import Appended
from context_node.state.api.turns import Begin, TurnResult, Write
from context_node.state.api.views import TurnView
from context_node.state.apply.checks import check_active, check_version
from context_node.state.shard.context import ACTIVE
from context_node.state.shard.turns import turn_ended

ATTEMPTS_MAX = 10
"""How often an operation decides again because the context has changed under it."""

Result = TypeVar("Result")


class TurnStep(msgspec.Struct, frozen=True):
    """The outcome of a begin or a write."""

    turn: TurnResult
    view: TurnView | None = None
    """The context's newest turn, which a caller who has to wait passes to `wait_for_turn`."""
    window: Stepped | None = None


@dataclass(kw_only=True, eq=False)
class Turns(Operations):
    """Carries out the requests about a context's turn."""

    log: TurnLog
    questions: Questions
    appends: Appends
    settings: ContextSettings
    histories: HistoryReader
    answers: LiveAnswers

    @write(On.SHARD_LEADER)
    async def begin_turn(
        self, context_id: str, request: Begin, read: ReadWindow | None, timeout_s: float
    ) -> TurnStep:
        """Store a question unless it is stored, and start its turn unless one is running or the
        question has its answer. The window is read only for a caller who is to write.

        Raises:
            IdempotencyConflict: The question's id belongs to other content.
            MessageNotFound: The named question does not exist.
            VersionConflict: The question is hidden or erased, or `if_version` does not match.
        """
        target = Target(self.shards.replica_for(context_id), context_id)
        async with self.settings.lock(context_id):
            if request.question is not None:  # A purged context's successor must keep its settings.
                find_seq(*await find_context(self.shards, context_id), request.question)
            append = await self.appends.with_settings(
                target.replica, context_id, request.append, read
            )
            if append.if_version is not None and not _holds(target, request.token):
                check_version((await find_context(self.shards, context_id))[1], append.if_version)
            request = replace(request, append=replace(append, if_version=None))
            result = await _decided(partial(self.questions.begin, target, request))
            return await self._step(target, result, request.append, read, timeout_s)

    @write(On.SHARD_LEADER)
    async def write_turn(
        self, context_id: str, request: Write, read: ReadWindow | None, timeout_s: float
    ) -> TurnStep:
        """Store a writer's messages after the turn's own, and end the turn if they finish it.
        Raises `TurnEnded` if the turn takes no more."""
        target = Target(self.shards.replica_for(context_id), context_id)
        try:
            async with self.settings.lock(context_id):
                return await _decided(partial(self._write, target, request, read, timeout_s))
        except (ContextNotFound, ContextTombstoned):
            raise turn_ended("stopped") from None

    @write(On.SHARD_LEADER)
    async def stop_turns(self, context_id: str, name: MessageName | None) -> int:
        """Stop the running turn and the waiting one, or only the one that has the message `name`.
        Returns how many were stopped."""
        async with self.settings.lock(context_id):
            replica, context = await find_context(self.shards, context_id)
            check_active(context)
            if (turn := context.meta.turn) is None:
                return 0
            is_meant, has_waiting = True, bool(turn.waiting)
            if name is not None:
                try:
                    seq = find_seq(replica, context, name)
                except MessageNotFound:
                    return 0
                has_waiting = any(seq == each.seq for each in turn.waiting)
                is_meant = turn.first.seq <= seq and seq in context.meta.tree.branch(turn.last_seq)
                # The model reads a question that came during a tool at its next step.
                is_meant |= has_waiting and turn.state == "running" and not turn.draft_seq
            target = Target(replica, context_id)
            is_running = is_meant and turn.state in ("running", "paused")
            if is_meant and turn.state == "abandoned" and turn.token:
                await _decided(partial(self.log.forget_writer, target))
            await self.end(target, "stopped", running=is_running, waiting=has_waiting)
            return is_running + has_waiting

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

    async def end(self, target: Target, ending: Interruption, running: bool, waiting: bool) -> None:
        """End the running turn, the waiting one, or both. Hold the context's lock."""

        async def attempt() -> None:
            if running and target.newest and target.turn.state in ("running", "paused"):
                await self.log.interrupt(target, ending)
            if waiting and target.newest and target.turn.waiting:
                await self.log.drop_waiting(target, ending)

        await _decided(attempt)

    async def revive(self, target: Target, token: str) -> None:
        """Give an abandoned turn back to its writer, who was alive after all, unless the chat has
        gone on. What the node has kept of the draft stays on a branch. Hold the context's lock."""

        async def attempt() -> None:
            turn = target.newest
            if turn is None or (turn.token, turn.state, turn.waiting) != (token, "abandoned", ()):
                return
            given_up = await StoredAnswers(self.histories, target).message(turn.last_seq)
            meta = target.meta
            is_withdrawn = given_up.get("erased") or not meta.is_visible(turn.last.seq)
            if meta.status != ACTIVE or turn.last_seq != meta.last_seq or is_withdrawn:
                return
            parent = meta.tree.parent(turn.last_seq)
            elsewhere = 0 if parent in meta.branch else meta.head_seq
            await self.log.switch(target, parent)
            # An id names one message, and the writer goes on sending the old one.
            answer = replace(marks.BLANK, id=given_up.get("id") and f"{given_up['id']}~late")
            await self.log.start(target, replace(turn, last_seq=parent), answer=answer)
            if elsewhere:  # The user is reading another branch.
                await self.log.switch(target, elsewhere)

        await _decided(attempt)

    async def _write(
        self, target: Target, request: Write, read: ReadWindow | None, timeout_s: float
    ) -> TurnStep:
        append, token = request.append, request.token
        if not _holds(target, token):
            await find_context(self.shards, target.id)
        if appended := self.appends.repeated(target.replica, target.context, append.key, token):
            result = await self._written(target, token, appended)
            return await self._step(target, result, append, read, timeout_s)
        if append.messages or read is not None:
            await self.revive(target, token)
        if not _holds(target, token):
            return TurnStep(await self._write_late(target, request))
        self.answers.of(target.replica, target.id).idle_ticks = 0
        append = await self.appends.with_settings(target.replica, target.id, append, read)
        await self.log.forget_closed_draft(target)
        # A draft can be saved on any branch.
        is_save = len(append.messages) == 1 and marks.stays_open(append.messages[0])
        is_save = is_save and read is None and bool(target.turn.draft_seq)
        async with self.log.visiting(target, 0 if is_save else target.turn.tip_seq):
            appended = await self._store(target, replace(request, append=append), read is not None)
            result = await self._written(target, token, appended)
            step = await self._step(target, result, append, read, timeout_s)
        if result.state in ("stopped", "failed", "abandoned"):
            await self.log.show_previous_answer(target)
        return step

    async def _store(self, target: Target, request: Write, reads_window: bool) -> Appended | None:
        append, ending = request.append, request.ending
        parts = [part for message in append.messages for part in message.parts]
        # Earlier calls do not count: after a retry, the model may answer without their results.
        if ending is None and append.messages and not marks.open_calls((), parts):
            ending = marks.ending_of(append.messages[-1], request.finish_reason)
        if not (append.messages or ending or request.pause):
            if reads_window:
                await self.log.join_waiting(target)
            await target.replica.read_barrier()
            return None
        if not append.messages and (draft := self.log.draft_so_far(target)):
            # Only a step can wait for a person. To pause in mid-answer gives the answer up.
            append, ending = replace(append, messages=[draft]), ending or "abandoned"
        if request.pause and target.turn.waiting:  # The question that stops it has come already.
            ending = ending or "stopped"
        return await self.log.write(
            target, append, ending, pauses=request.pause, reads_window=reads_window
        )

    async def _write_late(self, target: Target, request: Write) -> TurnResult:
        """Take from a stopped turn only what has a place waiting for it: the text that the user
        has seen, and the results of tools that were running. Raises `TurnEnded` for all else."""
        token, messages = request.token, request.append.messages
        state = "stopped" if target.newest is None else target.turn.state_for(token)
        opened = filter(None, [target.open_message(each.seq) for each in target.meta.opened])
        places = [each for each in opened if each["metadata"].get(LEASE) == token]
        places = [each for each in places if UNFINISHED not in each["metadata"]]
        history = StoredAnswers(self.histories, target)
        if messages and places and await history.is_withdrawn(places[-1]["seq"]):
            raise turn_ended(state)
        calls = {id: each["seq"] for each in places for id in marks.result_ids(each["parts"])}
        answered = [marks.result_ids(each.parts) for each in messages]
        roles = [each.role for each in messages]
        if messages and all(ids and calls.keys() >= {*ids} for ids in answered):
            for message, (first, *others) in zip(messages, answered, strict=True):
                for call in others:
                    await self.log.hand_in(target, calls[call], marks.BLANK)
                await self.log.hand_in(target, calls[first], message)
        elif request.ending == "stopped" and roles == [at["role"] for at in places] == [
            "assistant"
        ]:
            await self.log.hand_in(target, places[0]["seq"], messages[0])
        elif not messages and (request.ending or request.pause):  # The writer has nothing to add.
            for place in places:
                await self.log.hand_in(target, place["seq"], marks.as_new(place))
        else:
            raise turn_ended(state)
        return TurnResult(state)

    async def _written(self, target: Target, token: str, appended: Appended | None) -> TurnResult:
        """Describe a turn after one of its writes, which may be a repeat of an old one."""
        steps = []
        if appended is not None and appended.first_seq:
            history = StoredAnswers(self.histories, target)
            steps = await history.steps(appended.first_seq, appended.last_seq)
        ending = steps[-1][1]["metadata"].get(ENDING) if steps else None
        state = ending or target.turn.state_for(token)
        has_ended, is_own = state not in ("running", "paused"), _holds(target, token)
        return TurnResult(
            state,
            is_own=is_own,
            draft_seq=target.turn.draft_seq if is_own else 0,
            messages=[body for body, _ in steps],
            answer=marks.answer_text([each for _, each in steps]) if has_ended else None,
            token_estimate=appended.token_estimate if appended else 0,
        )

    async def _step(
        self,
        target: Target,
        result: TurnResult,
        append: Append,
        read: ReadWindow | None,
        timeout_s: float,
    ) -> TurnStep:
        """Add what the writer needs next to a result: the calls to run, and the window."""
        if result.is_own and target.turn.calls:
            calls = await StoredAnswers(self.histories, target).calls(target.turn)
            result = replace(result, calls=calls)
        if read is None or not result.is_own:
            return TurnStep(result, None if target.newest is None else target.turn.view)
        meta, seq, view = target.meta, target.turn.draft_seq, target.turn.view
        read_window = partial(self.appends.read_window, target.replica, target.id, append)
        draft = target.open_message(seq) if meta.last_seq > seq and seq in meta.branch else None
        if draft is not None and not marks.has_content(draft["parts"]):
            # The model sees exactly what precedes its draft, unless some of that has changed since.
            past = replace(read, at_version=(reserved := target.reserved_version(seq)), base=None)
            is_current = target.context.window.rewritten_version <= reserved
            if is_current and (window := await read_window(past, timeout_s)).error is None:
                return TurnStep(result, view, window)
        async with self.log.visiting(target, target.turn.tip_seq):
            return TurnStep(result, view, await read_window(read, timeout_s))


async def _decided(attempt: Callable[[], Awaitable[Result]]) -> Result:
    """Run an attempt until no other write has come between its decision and its entry."""
    for _ in range(ATTEMPTS_MAX):
        with suppress(TurnOutdated):
            return await attempt()
    raise Unavailable("Other writes keep changing the context; retry.", retry_after_s=1)


def _holds(target: Target, token: str) -> bool:
    turn = target.newest
    return turn is not None and (turn.token, turn.state) == (token, "running")
