"""The two periodic loops of a node in a cluster: ticks for its Raft groups, and reports to the
other nodes."""

import asyncio
import logging
from collections.abc import Callable, Iterable
from contextlib import suppress

from context_node.cluster.connections import MemberConnections
from context_node.cluster.members import Members
from context_node.cluster.membership import Membership
from context_node.cluster.raft_messages import RaftMessages
from context_node.cluster.reports import Reports
from context_node.cluster.rpc import BEAT, ReportedShard
from context_node.cluster.status.members_watch import MembersWatch
from context_node.replication.quiescence import watchers
from context_node.replication.replica_store import ReplicaStore
from context_node.replication.stalls import Pauses

logger = logging.getLogger("contextstore.cluster")

REPEAT_ROUNDS = 4
"""Rounds after which an unchanged report is sent again."""


class Heartbeat:
    """Both loops. The node runs each as a task."""

    def __init__(
        self,
        store: ReplicaStore,
        members: Members,
        connections: MemberConnections,
        reports: Reports,
        raft_messages: RaftMessages,
        membership: Membership,
        watch: MembersWatch,
        conditions: Callable[[], tuple[str, ...]],
    ) -> None:
        """`conditions` returns those of this node."""
        options = connections.options
        self.pauses = Pauses(options.raft_tick_s * options.election_ticks)
        self._options = options
        self._store = store
        self._members = members
        self._connections = connections
        self._reports = reports
        self._raft_messages = raft_messages
        self._membership = membership
        self._watch = watch
        self._conditions = conditions

    async def run_ticks(self) -> None:
        """Tick every group each `ClusterOptions.tick_s`. Missed ticks are skipped: after a pause
        they would start elections."""
        loop = asyncio.get_running_loop()
        options = self._options
        due, ticks = loop.time(), 0
        while True:
            due = max(due + options.raft_tick_s, loop.time())
            await asyncio.sleep(due - loop.time())
            self.pauses.note(loop.time() - due)
            ticks += 1
            engine = self._store.engine
            if engine is None or engine.is_failed:
                continue
            for node, notices in engine.tick(options.idle_ticks).items():
                self._raft_messages.send_quiesce_notices(node, notices)
            # Three beats in the time after which a node counts as silent.
            if ticks % max(1, options.election_ticks // 3) == 0:
                for node in watchers(engine.replicas.values()):
                    if node != self._members.number:
                        self._connections.send(node, BEAT)
            if engine.has_new_leader:
                engine.has_new_leader = False
                self._reports.report_due.set()
                self._reports.changed.set()
            engine.leaderships.tell(logger)
            self._raft_messages.tick()

    async def run_reports(self) -> None:
        """Report the shards that this node leads, and keep its connections and member list up to
        date."""
        rounds = 0
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(self._options.report_s):
                    await self._reports.report_due.wait()
            self._reports.report_due.clear()
            rounds += 1
            is_due = rounds % REPEAT_ROUNDS == 0
            self._connections.connect_all()
            if self._members.keep():
                self._reports.changed.set()
            self._members.check_level()
            self._watch.note_links()
            self._reports.send(self._led(), self._conditions(), is_due=is_due)
            asks = is_due and not self._members.holds_system()
            if asks or self._members.unknown:
                await self._membership.ask_nodes()
            if asks and self._options.renew_removed and rounds % 16 == 0:
                await self._membership.check_membership()

    def _led(self) -> Iterable[ReportedShard]:
        for replica in self._store.shards.all():
            # A new leader may have an old configuration until it has applied an entry of its own
            # term.
            if replica.leads and replica.applied_term == replica.group.term:
                yield ReportedShard(
                    replica.shard,
                    replica.group.term,
                    replica.applied_index,
                    tuple(sorted(replica.members.members)),
                    self._watch.count_reachable(replica),
                )
