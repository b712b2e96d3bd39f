"""Keeps a node's Raft groups running: advances their timers, carries their messages between nodes,
and sends the node's periodic status reports.

To save traffic, an idle Raft group stops sending heartbeats (it is *quiesced*). Instead, each node
sends a single "I am alive" message that covers all of its idle groups. If those messages stop, the
followers resume their election timers and elect a new leader.
"""

import asyncio
import logging
import math
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

import msgspec

from context_node.base.timers import coalesced
from context_node.cluster.nodes.connections import MemberConnections
from context_node.cluster.nodes.members import Members
from context_node.cluster.nodes.membership import Membership
from context_node.cluster.nodes.reports import Reports
from context_node.cluster.nodes.rpc import AWAKE, BEAT, QUIESCE, RAFT, ReportedShard
from context_node.cluster.nodes.status.members_watch import MembersWatch
from context_node.cluster.replication.engine import ShardMessage
from context_node.cluster.replication.quiescence import QuiesceNotice, Watch, watchers
from context_node.cluster.replication.replica_store import ReplicaStore
from context_node.cluster.transport.handshake import PeerIdentity
from context_node.raft import MessageKind, peek_message

logger = logging.getLogger("contextstore.cluster")

REPEAT_ROUNDS = 4
"""How often a node resends an unchanged status report to the other nodes, counted in reporting
intervals."""

ROOMY_HEARTBEATS = 5
"""An election timeout of this many heartbeats tolerates one that comes a tick late."""

BULK_BYTES = 16 * 1024
"""A Raft append message of at least this many bytes is sent with low priority, so that it does not
delay heartbeats."""

_raft_messages = msgspec.msgpack.Decoder(list[ShardMessage])
_quiesced = msgspec.msgpack.Decoder(tuple[QuiesceNotice, ...])
_shards = msgspec.msgpack.Decoder(tuple[int, ...])
_encode = msgspec.msgpack.Encoder().encode


class RaftMessages:
    """Sends the messages of this node's Raft groups to other nodes, and delivers the messages that
    arrive."""

    def __init__(self, store: ReplicaStore, connections: MemberConnections) -> None:
        self._store = store
        self._connections = connections
        self._watch = Watch(connections.options.election_ticks)
        self._sent_at: dict[int, float] = {}
        """When each node was last sent a sign of life other than a beat, on the loop's clock."""
        # Reports are no sign of life: a node whose disk is full still sends them, but the groups
        # that it led need a new leader.
        for kind in (RAFT, QUIESCE, AWAKE, BEAT):
            connections.on_message(kind, partial(self._receive, kind))
        connections.on_change(self._on_connection)

    def send(self, node: int, messages: list[ShardMessage]) -> None:
        """Send Raft messages to a node. Large append messages get low priority, so that they do not
        delay heartbeats."""
        small: list[ShardMessage] = []
        large: list[ShardMessage] = []
        for each in messages:
            is_large = len(each[1]) >= BULK_BYTES and peek_message(each[1])[0] == MessageKind.APPEND
            (large if is_large else small).append(each)
        is_sent = not small or self._connections.send(node, RAFT, _encode(small))
        if small:
            self._sent_at[node] = asyncio.get_running_loop().time()
        for each in large:
            is_sent &= self._connections.send(node, RAFT, _encode([each]), bulk=True)
        if not is_sent:
            self._lost(node)

    def send_notices(self, node: int, notices: list[QuiesceNotice]) -> None:
        """Tell a node of the shards that have just been quiesced."""
        self._connections.send(node, QUIESCE, _encode(notices))
        self._sent_at[node] = asyncio.get_running_loop().time()

    def send_beat(self, node: int, recent_s: float) -> None:
        """Tell a node that this one is alive, unless a message has done so in the last `recent_s`
        seconds."""
        if asyncio.get_running_loop().time() - self._sent_at.get(node, -math.inf) >= recent_s:
            self._connections.send(node, BEAT)

    def tick(self) -> None:
        """Detect nodes that have stopped sending messages, so that the shards they led can elect
        new leaders. Idle shards depend on this, because their own election timers are paused. Call
        it once per Raft tick."""
        for node in self._watch.tick():
            self._wake_led_by(node)

    def _receive(self, kind: bytes, peer: PeerIdentity, body: bytes) -> None:
        self._watch.heard(peer.node)
        if (engine := self._store.engine) is None:
            return
        if kind == RAFT:
            engine.receive(peer.node, _raft_messages.decode(body))
        elif kind == QUIESCE:
            if awake := engine.quiesce(peer.node, _quiesced.decode(body)):
                self._connections.send(peer.node, AWAKE, _encode(tuple(awake)))
        elif kind == AWAKE:
            engine.wake(_shards.decode(body))

    def _on_connection(self, node: int, is_connected: bool) -> None:
        if not is_connected:
            self._lost(node)

    def _lost(self, node: int) -> None:
        if self._store.engine is not None:
            self._store.engine.lost(node)
        self._wake_led_by(node)

    def _wake_led_by(self, node: int) -> None:
        silent_ticks = self._watch.forget(node)
        if self._store.engine is not None:
            self._store.engine.wake_led_by(node, silent_ticks)


@dataclass(eq=False)
class Heartbeat:
    """Runs two background loops: one advances Raft's timers, and the other sends this node's status
    to the other nodes. The `conditions` callback returns the health problems to include in that
    status."""

    store: ReplicaStore
    members: Members
    connections: MemberConnections
    reports: Reports
    raft_messages: RaftMessages
    membership: Membership
    watch: MembersWatch
    conditions: Callable[[], tuple[str, ...]]

    def __post_init__(self) -> None:
        self._options = options = self.connections.options
        self.pauses = Pauses(options.raft_tick_s * options.election_ticks)

    async def run_ticks(self) -> None:
        """Advance the timers of all Raft groups by one tick for every `raft_tick_s` seconds. Ticks
        that were missed while the process was stalled are skipped, because a burst of ticks would
        start needless elections."""
        loop = asyncio.get_running_loop()
        options = self._options
        # Waking costs more than ticking, so the ticks of one heartbeat run together. Timeouts keep
        # their mean, but vary by one more tick. A short election timeout has no room for that.
        has_room = options.election_ticks >= ROOMY_HEARTBEATS * options.heartbeat_ticks
        ticks_at_once = options.heartbeat_ticks if has_room else 1
        recent_s = options.raft_tick_s if has_room else 0.0
        due, ticks = loop.time(), 0
        while True:
            due = max(due + ticks_at_once * options.raft_tick_s, loop.time())
            await asyncio.sleep(due - loop.time())
            self.pauses.note(loop.time() - due)
            ticks += ticks_at_once
            engine = self.store.engine
            if engine is None or engine.is_failed:
                continue
            for _ in range(ticks_at_once):
                for node, notices in engine.tick().items():
                    self.raft_messages.send_notices(node, notices)
                self.raft_messages.tick()
            if ticks % options.heartbeat_ticks == 0:
                for node in watchers(engine.replicas.values()):
                    if node != self.members.number:
                        self.raft_messages.send_beat(node, recent_s)
            if engine.has_new_leader:
                engine.has_new_leader = False
                self.reports.report_due.set()
                self.reports.changed.set()
            engine.leaderships.log_losses(logger)

    async def run_reports(self) -> None:
        """Periodically tell the other nodes which shards this node leads, and refresh this node's
        connections and member list. Runs until it is cancelled."""
        rounds = 0
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(coalesced(self._options.report_s)):
                    await self.reports.report_due.wait()
            self.reports.report_due.clear()
            rounds += 1
            is_due = rounds % REPEAT_ROUNDS == 0
            self.connections.connect_all()
            if self.members.keep():
                self.reports.changed.set()
            self.members.check_level()
            self.watch.note_links()
            self.reports.send(self._led(), self.conditions(), is_due=is_due)
            # Without a replica of the system group, this node learns of changed members only by
            # asking.
            asks = is_due and not self.members.holds_system()
            if asks or self.members.unknown:
                await self.membership.ask_nodes()
            if asks and self._options.renew_removed and rounds % 16 == 0:
                await self.membership.check_membership()

    def _led(self) -> Iterable[ReportedShard]:
        for replica in self.store.shards.all():
            # A new leader may have an old configuration until it has applied an entry of its own
            # term.
            if replica.leads and replica.applied_term == replica.group.term:
                yield ReportedShard(
                    replica.shard,
                    replica.group.term,
                    replica.applied_index,
                    tuple(sorted(replica.members.members)),
                    self.watch.count_reachable(replica),
                )


class Pauses:
    """Counts how often this process has stalled, for example from lack of CPU or from swapping.

    A stall is counted when Raft's timer fires late by more than half the election timeout. Stalls
    matter because, after a whole election timeout, other nodes take over the shards that this node
    leads.
    """

    def __init__(self, election_s: float) -> None:
        self._election_s = election_s
        self.count = 0

    def note(self, late_s: float) -> None:
        """Record that the Raft timer fired `late_s` seconds late. A delay of more than half the
        election timeout is counted and logged as a stall."""
        if 2 * late_s <= self._election_s:
            return
        self.count += 1
        logger.warning(
            "this node stood still for %.1f s; other nodes elect new leaders after %.1f s. Give it"
            " more CPU or raise election_ticks",
            late_s,
            self._election_s,
            extra={"event": "node_paused"},
        )
