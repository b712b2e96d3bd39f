"""The status reports that nodes send each other periodically.

A report says which shards the sender leads, what problems it has, and what time its clock shows.
From these reports, any node can find the leader of any shard.

Nodes also tell each other how much each API key has been used, so that rate limits apply across the
cluster (see `admission/rates.py`). If such a message is lost, that usage counts only on the node
that served the requests.
"""

import asyncio
from collections import defaultdict
from collections.abc import Callable, Iterable
from contextvars import Context
from dataclasses import dataclass

import msgspec

from context_node.admission.rates import KeyRates, KeyReport
from context_node.cluster.nodes.clock import ClusterClock
from context_node.cluster.nodes.connections import MemberConnections
from context_node.cluster.nodes.members import MappedNode, Members, ShardMap, public_id
from context_node.cluster.nodes.rpc import KEYS, REPORT, Report, ReportedShard
from context_node.cluster.replication.quiescence import led_by
from context_node.cluster.replication.replica_store import ReplicaStore
from context_node.cluster.replication.shards import SYSTEM_SHARD, host_node
from context_node.cluster.transport.handshake import PeerIdentity
from context_node.control.health.conditions import NodeCondition

_reports = msgspec.msgpack.Decoder(Report)
_encode = msgspec.msgpack.Encoder().encode

# A node with at least this much disk space for new data does not report the amount.
ROOM_BYTES_MAX = 1 << 30
ROOM_UNIT_BYTES = 1 << 20
"""A node that is short of disk space (below `ROOM_BYTES_MAX`) reports its free space to the other
nodes whenever the amount changes. It rounds the amount down to a multiple of this size, so that not
every write triggers a report."""

KEY_REPORT_DELAY_S = 0.02
"""Nodes share the usage of API keys in order to enforce rate limits across the cluster. A node
batches its usage for this many seconds before sending it."""

_key_reports = msgspec.msgpack.Decoder(dict[str, KeyReport])


@dataclass(frozen=True, slots=True)
class ReceivedReport:
    """A status report that this node has received from another node, with the time at which it
    arrived."""

    report: Report
    at_s: float
    """When the status report arrived, in seconds of the event loop's clock."""
    reason: str = ""
    """The sending node's explanation of why it cannot serve requests. Empty unless it has announced
    such a failure."""


class Reports:
    """Sends this node's status reports to the other nodes, and keeps the newest report from each of
    them."""

    def __init__(
        self,
        store: ReplicaStore,
        members: Members,
        connections: MemberConnections,
        clock: ClusterClock,
    ) -> None:
        self.changed = asyncio.Event()
        """An event that wakes the task that rebalances the cluster, for example when a node
        connects or a shard gets a new leader. That task clears the event."""
        self.report_due = asyncio.Event()
        """Set this event to make the node send its status to the other nodes now, without waiting
        for the next interval. The sending task clears it."""
        self.received: dict[int, ReceivedReport] = {}
        """The latest status report from each other node."""
        self._store = store
        self._members = members
        self._connections = connections
        self._clock = clock
        self._led_listeners: list[Callable[[int, ReportedShard], None]] = []
        self._sent_report = b""
        self._reported: dict[int, tuple[int, int]] = {}
        """The last known leader of each shard, as `{shard: (Raft term, node number)}`, taken from
        other nodes' status reports."""
        connections.on_message(REPORT, self._receive)
        connections.on_change(self._on_connection)

    def send(
        self, led: Iterable[ReportedShard], conditions: tuple[str, ...], *, is_due: bool
    ) -> None:
        """Tell all other nodes which shards this node leads (`led`) and what problems it has
        (`conditions`). Nothing is sent if the status is the same as last time, unless `is_due`
        forces it."""
        others, room = self._members.others(), self._store.space.room_bytes
        report = Report(
            tuple(led),
            self._members.level(),
            self._store.has_slow_disk,
            self._connections.advertised,
            conditions,
            tuple(
                member.number
                for member in others
                if not self._connections.is_connected(member.number)
            ),
            disk_room_bytes=int(room - room % ROOM_UNIT_BYTES) if room < ROOM_BYTES_MAX else None,
        )
        if NodeCondition.DATA_CORRUPT in conditions:
            self.changed.set()
        # Every write changes an applied index, and the time always differs. Neither is compared.
        shards = tuple(msgspec.structs.replace(each, applied=0) for each in report.led)
        content = _encode(msgspec.structs.replace(report, led=shards))
        if content != self._sent_report or is_due:
            self._sent_report = content
            body = _encode(msgspec.structs.replace(report, clock_ms=self._clock.own_ms()))
            for member in others:
                self._connections.send(member.number, REPORT, body)

    def on_led(self, listener: Callable[[int, ReportedShard], None]) -> None:
        """Register a callback for other nodes' status reports. It is called once for each shard
        that the sender leads, with the sender's node number and that shard's status."""
        self._led_listeners.append(listener)

    def find_leader(self, shard: int) -> int:
        """The node that leads a shard, as far as this node knows; 0 if unknown."""
        replica = self._store.shards.held(shard)
        if (
            replica is not None
            and not replica.is_partitioned
            and (leader := replica.group.leader_id)
        ):
            return host_node(leader)
        return self._reported.get(shard, (0, 0))[1]

    def shard_map(self) -> ShardMap:
        """Build the map that tells clients which node leads each shard. Nodes that this node cannot
        reach are left out."""
        count = self._store.shards.count
        led: defaultdict[int, list[int]] = defaultdict(list)
        for shard in range(count):
            led[self.find_leader(shard)].append(shard)
        nodes = (
            MappedNode(node.name, public_id(node.store), node.client, tuple(led[node.number]))
            for node in self._members.all()
            if node.number == self._members.number or self._connections.is_connected(node.number)
        )
        return ShardMap(count, tuple(nodes))

    def nodes_with(self, condition: NodeCondition) -> list[int]:
        """Return the numbers of the other nodes that have reported this problem, such as a full
        disk."""
        return [node for node, one in self.received.items() if condition in one.report.conditions]

    def disk_rooms(self) -> dict[int, int]:
        """Return how many more bytes each of the other nodes can store, by node number. Nodes with
        plenty of free disk space are left out."""
        return {
            node: room
            for node, received in self.received.items()
            if (room := received.report.disk_room_bytes) is not None
        }

    def slow_nodes(self) -> list[int]:
        """The numbers of the other nodes that reported a slow disk."""
        return [node for node, received in self.received.items() if received.report.has_slow_disk]

    def relays_to(self, number: int) -> list[int]:
        """Return the nodes that could pass a request on to node `number`, because they are
        connected both to it and to this node."""
        return [
            node
            for node, received in self.received.items()
            if received.report.unreached is not None
            and number not in (node, *received.report.unreached)
            and self._connections.is_connected(node)
        ]

    def _receive(self, peer: PeerIdentity, body: bytes) -> None:
        report = _reports.decode(body)
        # A leader lists a shard only after it has applied all entries of earlier terms.
        leads_system = any(each.shard == SYSTEM_SHARD for each in report.led)
        self._members.hear_level(report.level, is_current=leads_system)
        self._connections.hear_address(peer.store, report.peer)
        before = self.received.get(peer.node)
        if (
            before is None
            or before.report.has_slow_disk != report.has_slow_disk
            or before.report.conditions != report.conditions
            or NodeCondition.DATA_CORRUPT in report.conditions
        ):
            self.changed.set()
        if report.clock_ms is not None:
            self._clock.hear(peer.node, report.clock_ms)
        self.received[peer.node] = ReceivedReport(report, asyncio.get_running_loop().time())
        self._update_leaders(peer.node, report)

    def _update_leaders(self, node: int, report: Report) -> None:
        """Update this node's knowledge of who leads each shard from a status report that `node` has
        sent."""
        for led in report.led:
            known_term, _ = self._reported.get(led.shard, (0, 0))
            if led.term > known_term:
                self.changed.set()
            if led.term >= known_term:
                self._reported[led.shard] = (led.term, node)
                for listener in self._led_listeners:
                    listener(node, led)
        if (engine := self._store.engine) is not None:
            # An idle follower has paused its election timer, so it would never notice that its
            # leader's replica has failed on a node that is still alive. Wake it, so that it can
            # start an election.
            still_led = {led.shard for led in report.led}
            following = led_by(engine.replicas.values(), node)
            engine.wake([replica.shard for replica in following if replica.shard not in still_led])

    def _on_connection(self, _node: int, is_connected: bool) -> None:
        self.changed.set()
        if is_connected:
            # The node that has just connected has no report yet, so send even an unchanged one.
            self._sent_report = b""
            self.report_due.set()


def share_rates(
    rates: KeyRates, members: Members, connections: MemberConnections, clock: Callable[[], float]
) -> None:
    """Start exchanging API key usage with the other nodes, so that rate limits hold across the
    cluster.

    `rates` is this node's rate limiter. All times passed to it must come from the same `clock`.
    """
    loop = asyncio.get_running_loop()

    def send() -> None:
        body = msgspec.msgpack.encode(rates.take_reports())
        for member in members.others():
            connections.send(member.number, KEYS, body)

    def send_soon() -> None:
        loop.call_later(
            KEY_REPORT_DELAY_S, send, context=Context()
        )  # It must not keep a request alive.

    def receive(_peer: PeerIdentity, body: bytes) -> None:
        rates.receive(_key_reports.decode(body), clock())

    rates.on_unsent(send_soon)
    connections.on_message(KEYS, receive)
