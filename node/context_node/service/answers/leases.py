"""Grants, renews and expires leases, and stops answers at the user's request.

While an app streams an answer, it keeps renewing a lease to show that it is alive. If the lease
expires, the shard's leader ends the answer as `abandoned`. A lease whose id has the form
`TURN:WORKER` is also a lock: only one of the app's workers gets to answer each question.

The lock only avoids duplicate model calls. Idempotency keys keep an answer from being stored twice,
so a lease that is granted twice around an election does no harm to the history.
"""

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field

from context_node.cluster.replication.replica import Replica
from context_node.service.answers.endings import Endings
from context_node.service.contexts.writes import Writes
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
    Unprocessable,
    VersionConflict,
)
from context_node.state.api.requests import PatchMetadata
from context_node.state.apply.checks import check_active

logger = logging.getLogger("contextstore.service")

TICK_S = 1.0

STOP_WAIT_S = 1.0
"""When a user stops an answer, the node waits this long for the app's final save before it ends the
answer itself. The app's save is better, because it has all the text that the user has seen."""

LEASES_MAX = 256
"""The most answers that may be in progress in one context. Each holds one lease."""

ATTEMPTS_MAX = 8
"""How often to try ending an answer when concurrent writes keep causing version conflicts."""


@dataclass(kw_only=True, eq=False)
class Leases(Operations):
    """The operations on leases, by which an app shows that it is still writing an answer.

    Call `check_level` first, to make sure that all nodes support leases. Each operation raises
    `ContextNotFound` for an unknown context, and `ContextTombstoned` for a deleted one.
    """

    answers: LiveAnswers
    endings: Endings
    writes: Writes
    level: Callable[[], int]
    _tenures: dict[int, tuple[int, int]] = field(default_factory=dict)
    """For each shard that this node leads: the Raft term, and for how many seconds the node has led
    the shard in that term."""

    def check_level(self) -> None:
        """Raise `Unprocessable` while the cluster may still have older nodes without support for
        leases."""
        if self.level() < LEASE_LEVEL:
            raise Unprocessable(
                "Leases, live text and stops begin when the cluster's upgrade is finalized. Run"
                " `contextstore cluster finalize` once all nodes have the new version."
            )

    @write(On.SHARD_LEADER)
    async def acquire_lease(self, context_id: str, lease_id: str, seq: int) -> LeaseView:
        """Give an app's worker the right to answer message `seq`, for as long as it renews the
        lease. The returned status is `lost` if another worker is already answering.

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
        """Record that an app is still writing its answer, and return the state of its lease.

        This is a long poll. It waits up to `known.wait_s` for news that the app does not have in
        `known`, for example that the user has stopped the answer, or that a second tab is watching.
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
        """Record that a worker has stopped writing an answer, so that another can take over at
        once.

        `seq` is the newest message of the exchange that the worker was handling. If the answer was
        interrupted, `ending` is the reason to store in the history.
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
        seqs = [each for each in live.drafts if seq in (None, each)]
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
        """Check every second for apps that have stopped renewing their leases, and end their
        unfinished answers. Runs until cancelled."""
        while True:
            await asyncio.sleep(TICK_S)
            for live, lease_id in self._tick():
                live.leases[lease_id].idle_ticks = 0  # The next tick must not end it again.
                spawn(self._expire(live, lease_id), "expired lease")

    def _tick(self) -> list[tuple[LiveContext, str]]:
        has_leases = self.level() >= LEASE_LEVEL
        led = [each for each in self.shards.all() if each.leads and has_leases]
        self._tenures = {each.shard: (each.group.term, self._tenure(each) + 1) for each in led}
        expired = []
        for live in list(self.answers.contexts.values()):
            if self.shards.held(live.replica.shard) is not live.replica:
                live.drafts.clear()  # The replica has moved, or a snapshot has replaced it.
            # Writers need time to find a new leader, or to learn that leases have begun.
            is_settled = self._tenure(live.replica) > LEASE_S
            expired += [(live, lease_id) for lease_id in live.tick(has_leases=is_settled)]
            if not (live.drafts or live.leases):
                del self.answers.contexts[live.id]
        return expired

    def _tenure(self, replica: Replica) -> int:
        """Return for how many seconds this node has managed a shard's leases as its leader in the
        current Raft term, or 0 if it is not the leader."""
        term, ticks = self._tenures.get(replica.shard, (0, 0))
        return ticks if replica.leads and term == replica.group.term else 0

    async def _find(self, context_id: str, lease_id: str | None) -> LiveContext:
        """Return the in-memory state of a context's unfinished answers and their leases."""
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
        """Return whether a worker may start answering a question for which this leader knows no
        lease.

        Leases exist only in memory, so an earlier leader may have granted one. The first worker for
        each question therefore stores an idempotency key, and may start at once. Any other worker
        must wait until the earlier leader's leases have expired.
        """
        # The patch changes nothing: it removes a field that never existed. Clients make the same
        # request while the cluster has no leases.
        claim = PatchMetadata({f"lease {lease_id}": None}, key=f"lease-{_turn_of(lease_id)}")
        try:
            await self.writes.patch_metadata(live.id, claim)
        except IdempotencyConflict:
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
        """Save the answer written under a lease as ended, and then release the lease. In this
        order, a worker that takes over the question can see how the previous answer ended."""
        lease = live.leases.setdefault(lease_id, Lease())
        for _ in range(ATTEMPTS_MAX):
            with suppress(VersionConflict):
                for seq in (drafts := live.seqs_of(lease_id)):
                    await self.endings.seal(live, seq, ending or "abandoned")
                if ending is not None and _turn_of(lease_id) and not (drafts or lease.is_revoked):
                    lease.seq = await self.endings.mark(live, lease.seq, ending)
                if not lease.is_revoked:
                    await self.endings.restore_previous_answer(live, lease.seq)
                lease.status, lease.idle_ticks = "lost", 0
                return live.notify()
        raise Unavailable("Other writes keep changing the context; retry.", retry_after_s=1)


def _revoke_replaced(live: LiveContext, new_id: str) -> None:
    """Stop the answers in progress that the new lease `new_id` makes obsolete, as when a user
    regenerates an answer or edits a question. These are the answers to the same message, or to a
    message that has left the active branch."""
    branch, new = require_context(live.replica, live.id).meta.branch, live.leases.get(new_id)
    for lease_id, lease in live.leases.items():
        is_other_turn = lease.seq and _turn_of(lease_id) and lease is not new
        if new and is_other_turn and (lease.seq == new.seq or lease.seq not in branch):
            lease.revoke()
    live.notify()


def _turn_of(lease_id: str) -> str:
    """Return the `TURN` of a lease id of the form `TURN:WORKER`, or "" for any other id."""
    return lease_id.rpartition(":")[0]


def _add(live: LiveContext, lease_id: str) -> Lease:
    if sum([each.status != "lost" for each in live.leases.values()]) >= LEASES_MAX:
        raise RateLimited(
            f"A context may have {LEASES_MAX} answers in progress; finish some first.",
            retry_after_s=1,
        )
    lease = live.leases[lease_id] = Lease()
    return lease
