"""Ends turns without their writers: for a user, for a deletion, or when a worker has gone."""

from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

from context_node.cluster.replication.shard_directory import ShardDirectory
from context_node.service.answers.content import senders
from context_node.service.answers.entries.turn_log import TurnLog
from context_node.service.answers.shared.context_ref import ContextRef
from context_node.service.answers.shared.stored_answers import StoredAnswers
from context_node.service.lookups import find_context, find_copies, find_seq
from context_node.state.api.answers import Interruption
from context_node.state.api.errors import ApiError, MessageNotFound
from context_node.state.api.requests import MessageName
from context_node.state.apply.checks import check_active


@dataclass(frozen=True, slots=True)
class Stops:
    """Hold the context's lock."""

    log: TurnLog
    shards: ShardDirectory

    async def stop(self, context_id: str, name: MessageName | None, user: str | None) -> int:
        """See `Turns.stop_turns` and `Turns.stop_own_turns`."""
        replica, context = await find_context(self.shards, context_id)
        check_active(context)
        if (turn := context.meta.turn) is None:
            return 0
        ref = ContextRef(replica, context_id)
        history = StoredAnswers(self.log.histories, ref)
        names_newest, waiting = await meant_by_stop(history, name, user)
        could_go_on = turn.state == "abandoned" and (turn.token or turn.caller)
        if could_go_on and (names_newest or turn.dropped):
            await self.log.write_locks.repeat(ref.id, partial(self.log.forget_writer, ref))
        stops_running = names_newest and turn.state in ("running", "paused")
        await self.end(ref, "stopped", running=stops_running, waiting=waiting)
        return stops_running + len(waiting)

    async def stop_before_deletion(self, context_id: str) -> None:
        """End a turn that is in an open message. The deletion seals that message, so it could get
        no ending if the context is brought back."""
        ref = ContextRef(self.shards.replica_for(context_id), context_id)
        if ref.state not in ("running", "paused") or ref.turn.calls:
            return
        with suppress(ApiError):  # A full quota must not prevent a deletion.
            await self.end(ref, "stopped", running=True, waiting=())
            await self.log.write_locks.repeat(context_id, partial(self.log.close_draft, ref))

    async def end(
        self, ref: ContextRef, ending: Interruption, running: bool, waiting: Collection[int]
    ) -> None:
        """End the running turn, those of the questions `waiting`, or both."""

        async def attempt() -> None:
            if running and ref.newest and ref.turn.state in ("running", "paused"):
                await self.log.interrupt(ref, ending)
            if waiting and ref.newest and ref.turn.waiting:
                await self.log.drop_waiting(ref, ending, waiting)

        await self.log.write_locks.repeat(ref.id, attempt)


async def meant_by_stop(
    history: StoredAnswers, name: MessageName | None, user: str | None
) -> tuple[bool, list[int]]:
    """Return whether a stop means the newest turn, and one question of each waiting turn that it
    means. Without a `name` it means all, as far as its `user` may stop them."""
    turn = history.ref.turn
    waiting = [await history.message(batch[0].seq) for batch in turn.batches]
    is_newest = True
    if name is not None:
        is_newest, seqs = _named(history, name)
        named = [await history.message(each.seq) for each in turn.waiting if each.seq in seqs][:1]
        waiting = [at for at in waiting if named and not senders.is_foreign(at, named[0])]
        if named and turn.state == "running" and not 0 < turn.draft_seq < named[0].seq:
            # The model reads a question that came during a tool at its next step.
            is_newest |= not senders.is_foreign(named[0], await history.message(turn.last.seq))
    if user is not None:
        waiting = [each for each in waiting if senders.is_sender(user, each)]
        is_own = senders.is_sender(user, await history.message(turn.last.seq))
        is_newest &= is_own or not (user or waiting)
    return is_newest, [each.seq for each in waiting]


def _named(history: StoredAnswers, name: MessageName) -> tuple[bool, list[int]]:
    """Return whether a message belongs to the newest turn, and its seq with those of its copies."""
    ref, turn = history.ref, history.ref.turn
    try:
        seq = find_seq(ref.replica, ref.context, name)
    except MessageNotFound:
        return False, []
    seqs = find_copies(ref.replica, ref.context, name) if isinstance(name, str) else [seq]
    branch = ref.meta.tree.branch(turn.last_seq)
    # The questions of later turns may stand before this turn's messages.
    later = {each.seq for each in turn.waiting}
    return any(turn.first.seq <= at and at in branch and at not in later for at in seqs), seqs
