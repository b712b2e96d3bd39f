"""Serves the leases of 0.3's clients, and ends the drafts that belong to no turn.

Such a client renews a *lease* while it streams an answer, to show that it is alive. If the lease
expires, the answer is marked as `abandoned`. A lease can also lock a question for one worker.

The next release drops the leases. Their expiry must stay, because it also ends the copy of a draft
in a fork.
"""

import asyncio
import logging
from contextlib import suppress
from dataclasses import dataclass, field

from context_node.base.timers import coalesced
from context_node.cluster.replication.replica import Replica
from context_node.service.answers.endings import Endings
from context_node.service.contexts.writes import Writes
from context_node.service.feature_level import FeatureLevel
from context_node.service.live_answers import Lease, LiveAnswers, LiveContext, Spawn
from context_node.service.lookups import find_context, require_context
from context_node.service.routing import On, Operations, read, write
from context_node.state.api.answers import LEASE_LEVEL, LEASE_S, Interruption, LeaseView, Renewal
from context_node.state.api.errors import (
    ApiError,
    IdempotencyConflict,
    OutcomeUnknown,
    Overloaded,
    RateLimited,
    Unavailable,
    VersionConflict,
)
from context_node.state.api.requests import PatchMetadata
from context_node.state.apply.checks import check_active

logger = logging.getLogger("contextstore.service")

TICK_S = 1.0

STOP_WAIT_S = 1.0
"""How long the node waits for the app to save an answer that the user has stopped. After that, the
node ends the answer itself, possibly without the last words that the user saw."""

LEASES_MAX = 256
"""The maximum number of answers that may be streaming into one context at the same time."""

ATTEMPTS_MAX = 8
"""Maximum number of attempts to mark a streaming answer as interrupted. An attempt can fail if
another write changes the chat at the same time."""


@dataclass(kw_only=True, eq=False)
class Leases(Operations):
    """Manages leases, the locks that apps hold while they stream an answer. An app must keep
    renewing its lease, so the node notices if the app dies.

    First call `check_level`, which verifies that all nodes are new enough to support leases. Each
    operation raises `ContextNotFound` for an unknown context, and `ContextTombstoned` for a deleted
    one.
    """

    answers: LiveAnswers
    endings: Endings
    writes: Writes
    feature_level: FeatureLevel
    _tenures: dict[int, tuple[int, int]] = field(default_factory=dict)
    """How long this node has led each shard, as `{shard: (Raft term, seconds)}`.

    A new leader uses this to give apps time to reconnect before it marks their streaming answers as
    abandoned.
    """

    async def check_level(self) -> None:
        """Raise `Unprocessable` if the cluster has not finished upgrading to a release that
        supports leases.

        A lease is the lock that an app holds while it generates an answer.
        """
        await self.feature_level.require(LEASE_LEVEL, "Leases, live text and stops")

    @write(On.SHARD_LEADER)
    async def acquire_lease(self, context_id: str, lease_id: str, seq: int) -> LeaseView:
        """Grant one of an app's workers a lease: the temporary right to answer message `seq`. The
        result has the status `lost` if another worker is already answering that message.

        Raises `RateLimited` if the context already has `LEASES_MAX` answers in progress.
        """
        live = await self._find(context_id, lease_id)
        if (lease := live.leases.get(lease_id)) is not None and lease.status != "lost":
            lease.idle_ticks, lease.seq = 0, seq
            return live.view(lease_id)
        turn = _turn_of(lease_id)
        earlier = [each for name, each in live.leases.items() if turn and _turn_of(name) == turn]
        for holder in earlier:
            if holder.status != "lost" and not holder.is_revoked:
                if len(holder.waiting) < LEASES_MAX:
                    holder.waiting.add(lease_id)
                return LeaseView("lost")
        lease = _add(live, lease_id)  # It keeps other workers out during the wait below.
        lease.seq = seq
        # A worker that was waiting when the user pressed stop must not restart the answer.
        if any(lease_id in each.stopped_waiting for each in earlier):
            lease.stop()
        is_granted = False
        try:
            is_granted = not turn or bool(earlier) or await self._is_free(live, lease_id)
        finally:
            if not is_granted:
                live.leases.pop(lease_id, None)
        return live.view(lease_id) if is_granted else LeaseView("lost")

    @read(On.SHARD_LEADER)
    async def renew_lease(self, context_id: str, lease_id: str, known: Renewal) -> LeaseView:
        """Handle the heartbeat of an app that is streaming an answer, and tell the app of any news,
        for example that the user has pressed stop.

        This is a long poll. `known` is the state that the app last saw. The call returns when that
        state changes, or after `known.wait_s` seconds.
        """
        live = await self._find(context_id, lease_id)
        # An unknown lease is accepted, because an earlier leader may have granted it.
        lease = live.leases.get(lease_id) or _add(live, lease_id)
        if lease.status != "lost":
            lease.idle_ticks, lease.seq = 0, max(lease.seq, known.seq)
        expected = LeaseView("held", known.followed, known.draft_seq)
        wait_s = known.wait_s if self.router is None else min(known.wait_s, self.router.wait_s_max)
        await live.wait_until(
            lambda: lease_id not in live.leases or live.view(lease_id) != expected, wait_s
        )
        return live.view(lease_id)

    @write(On.SHARD_LEADER)
    async def release_lease(
        self, context_id: str, lease_id: str, seq: int, ending: Interruption | None
    ) -> None:
        """Release an app's exclusive right to answer a user's message, so that another process can
        take over at once.

        Args:
            seq: The last message that the app worked on.
            ending: Why the answer was interrupted, if it was. This is recorded in the chat.
        """
        live = await self._find(context_id, lease_id)
        lease = live.leases.get(lease_id) or _add(live, lease_id)
        if lease.status != "lost":  # Otherwise another worker may be at the same message.
            lease.seq = max(lease.seq, seq)
            await self._end(live, lease_id, ending)

    @write(On.SHARD_LEADER)
    async def stop_answers(self, context_id: str, seq: int | None) -> int:
        """Stop the streaming answer `seq`, or all of the context's answers if `seq` is None. Waits
        until they are saved as finished, and returns how many were stopped."""
        live = await self._find(context_id, None)
        seqs = [each for each in live.leased_drafts if seq in (None, each)]
        writers = {live.drafts[each].lease_id for each in seqs}
        stopped = [
            lease
            for name, lease in live.leases.items()
            if lease.status != "lost" and (seq is None or name in writers)
        ]
        for lease in stopped:
            lease.stop()
        live.notify()
        await live.wait_until(lambda: live.drafts.keys().isdisjoint(seqs), STOP_WAIT_S)
        for lease_id in sorted(writers):
            if live.seqs_of(lease_id):
                await self._end(live, lease_id, "stopped")
        return len(stopped)

    async def keep_expiring(self, spawn: Spawn) -> None:
        """Check every second for apps that have stopped sending heartbeats while streaming an
        answer, and end those answers. Runs until cancelled."""
        while True:
            await asyncio.sleep(coalesced(TICK_S))
            for live, lease_id in self._tick():
                live.leases[lease_id].idle_ticks = 0  # The next tick must not end it again.
                spawn(self._expire(live, lease_id), "expired lease")

    def _tick(self) -> list[tuple[LiveContext, str]]:
        has_leases = self.feature_level.reached() >= LEASE_LEVEL
        led = [each for each in self.shards.all() if each.leads and has_leases]
        self._tenures = {each.shard: (each.group.term, self._tenure(each) + 1) for each in led}
        expired = []
        for live in list(self.answers.contexts.values()):
            if self.shards.held(live.replica.shard) is not live.replica:
                live.drafts.clear()  # The replica has moved, or a snapshot has replaced it.
                live.note_turn(None)
            # Writers need time to find a new leader, or to learn that leases have begun.
            is_settled = self._tenure(live.replica) > LEASE_S
            expired += [(live, lease_id) for lease_id in live.tick(has_leases=is_settled)]
            if live.is_idle:
                del self.answers.contexts[live.id]
        return expired

    def _tenure(self, replica: Replica) -> int:
        """Return for how many seconds this node has led the replica's shard in the current Raft
        term, or 0 if it is not the leader."""
        term, ticks = self._tenures.get(replica.shard, (0, 0))
        return ticks if replica.leads and term == replica.group.term else 0

    async def _find(self, context_id: str, lease_id: str | None) -> LiveContext:
        """Return the object that tracks a context's streaming answers in memory, creating it if
        necessary."""
        live = self.answers.contexts.get(context_id)
        # Renewals are frequent, so a known lease is served without a linearizable read.
        if live and lease_id in live.leases and live.replica is self.shards.replica_for(context_id):
            return live
        replica, context = await find_context(self.shards, context_id)
        check_active(context)
        self.answers.discover(replica, context)
        live = self.answers.of(replica, context_id)
        live.lease_drafts()
        return live

    async def _is_free(self, live: LiveContext, lease_id: str) -> bool:
        """Try to claim a user's question, so that only one app process answers it. Return whether
        the process may go ahead.

        The first claim succeeds at once. Later claims fail for `LEASE_S` seconds after a leader
        change, because a lease (a temporary lock) from the old leader may still be valid. The
        caller must check for leases from the current leader.
        """
        # Leases exist only in memory, so the first worker for each question leaves an idempotency
        # key as a durable trace. The patch itself changes nothing: it removes a field that never
        # existed. Clients make the same request while the cluster has no leases.
        claim = PatchMetadata({f"lease {lease_id}": None}, key=f"lease-{_turn_of(lease_id)}")
        try:
            await self.writes.patch_metadata(live.id, claim)
        except IdempotencyConflict:
            # Another worker came first. Wait until any lease from an earlier leader has expired.
            return self._tenure(live.replica) > LEASE_S
        _revoke_replaced(live, lease_id)
        return True

    async def _expire(self, live: LiveContext, lease_id: str) -> None:
        if (lease := live.leases.get(lease_id)) is None:
            return
        try:
            await live.replica.read_barrier()  # A deposed leader gets no renewals.
            if live.replica.leads:
                is_stopped = lease.status == "stopped"
                await self._end(live, lease_id, "stopped" if is_stopped else "abandoned")
        except (Unavailable, Overloaded, OutcomeUnknown):
            lease.idle_ticks = LEASE_S  # The next tick tries again.
        except Exception as error:  # One answer must not end the node.
            logger.warning(
                "the ending of an abandoned answer was not stored",
                exc_info=not isinstance(error, ApiError),
                extra={"event": "ending_failed", "context_id": live.id, "reason": str(error)},
            )
            lease.status = "lost"
            for seq in live.seqs_of(lease_id):
                del live.drafts[seq]

    async def _end(self, live: LiveContext, lease_id: str, ending: Interruption | None) -> None:
        """Release the lock that an app holds while it generates an answer.

        An answer that is still streaming is closed first. `ending` is recorded as the reason why it
        was cut short, and defaults to "abandoned".
        """
        lease = live.leases.setdefault(lease_id, Lease())
        for _ in range(ATTEMPTS_MAX):
            with suppress(VersionConflict):
                for seq in (drafts := live.seqs_of(lease_id)):
                    await self.endings.seal(live, seq, ending or "abandoned")
                if ending is not None and _turn_of(lease_id) and not (drafts or lease.is_revoked):
                    lease.seq = await self.endings.mark(live, lease.seq, ending)
                if not lease.is_revoked:
                    await self.endings.restore_previous_answer(live, lease.seq)
                # Release the lease last, so that a worker that takes over can see how this answer
                # ended.
                lease.status, lease.idle_ticks = "lost", 0
                return live.notify()
        raise Unavailable("Other writes keep changing the context; retry.", retry_after_s=1)


def _revoke_replaced(live: LiveContext, new_id: str) -> None:
    """Stop streaming the answers that became obsolete when a user regenerated an answer or edited a
    question. `new_id` identifies the lease (lock) of the replacement answer, which is not
    stopped."""
    branch, new = require_context(live.replica, live.id).meta.branch, live.leases.get(new_id)
    for lease_id, lease in live.leases.items():
        is_other_turn = lease.seq and _turn_of(lease_id) and lease is not new
        # An answer is obsolete if it is for the same message, or for one that has left the active
        # branch.
        if new and is_other_turn and (lease.seq == new.seq or lease.seq not in branch):
            lease.revoke()
    live.notify()


def _turn_of(lease_id: str) -> str:
    """Return the part of a lease id that identifies the user's question, or "" if it has none.

    A lease is a lock that an app's worker holds while it answers a question. For the id
    `turn-7:worker-a`, this returns `turn-7`.
    """
    return lease_id.rpartition(":")[0]


def _add(live: LiveContext, lease_id: str) -> Lease:
    if sum([each.status != "lost" for each in live.leases.values()]) >= LEASES_MAX:
        raise RateLimited(
            f"A context may have {LEASES_MAX} answers in progress; finish some first.",
            retry_after_s=1,
        )
    lease = live.leases[lease_id] = Lease()
    return lease
