"""The status reports that nodes send each other periodically: which shards the sender leads, what
problems it has, and what its clock says. They let a node find the leader of a shard of which it has
no replica.

Separate reports say how much of their rate limits API keys have used (`admission/rates.py`). A lost
usage report is not sent again, so its requests count only on the node that served them.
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
from context_node.cluster.replication.shards import host_node
from context_node.cluster.transport.handshake import PeerIdentity
from context_node.control.health.conditions import NodeCondition

_reports = msgspec.msgpack.Decoder(Report)
_encode = msgspec.msgpack.Encoder().encode

ROOM_BYTES_MAX = 1 << 30
ROOM_UNIT_BYTES = 1 << 20
"""A node rounds its free disk space down to this unit when it reports it to other nodes, so that
not every write triggers a new report. Space above `ROOM_BYTES_MAX` is not reported."""

KEY_REPORT_DELAY_S = 0.02
"""How long the usage of API keys is collected before it is reported to the other nodes."""

_key_reports = msgspec.msgpack.Decoder(dict[str, KeyReport])


@dataclass(frozen=True, slots=True)
class ReceivedReport:
    """The newest report of another node."""

    report: Report
    at_s: float
    """When the status report arrived, in seconds of the event loop's clock."""
    reason: str = ""
    """The sender's explanation of why it is not serving requests; empty in a regular status
    report."""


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
        """Set when replicas or leaders may need to move. The waiter clears it."""
        self.report_due = asyncio.Event()
        """Set when the other nodes need a report at once. The waiter clears it."""
        self.received: dict[int, ReceivedReport] = {}
        """The latest status report from each other node."""
        self._store = store
        self._members = members
        self._connections = connections
        self._clock = clock
        self._led_listeners: list[Callable[[int, ReportedShard], None]] = []
        self._sent_report = b""
        self._reported: dict[int, tuple[int, int]] = {}
        """By shard: the newest term that a leader reported, and that leader's node."""
        connections.on_message(REPORT, self._receive)
        connections.on_change(self._on_connection)

    def send(
        self, led: Iterable[ReportedShard], conditions: tuple[str, ...], *, is_due: bool
    ) -> None:
        """Tell all other nodes which shards this node leads (`led`) and what problems it has
        (`conditions`). A report that equals the previous one is sent only if `is_due`."""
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
        """Call `listener` with the node and the shard each time a node reports that it leads
        one."""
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
        """The shards that this node and each connected one lead, as far as this node knows."""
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
        """Return the bytes available for new data on each other node that is short of disk
        space."""
        return {
            node: room
            for node, received in self.received.items()
            if (room := received.report.disk_room_bytes) is not None
        }

    def slow_nodes(self) -> list[int]:
        """The numbers of the other nodes that reported a slow disk."""
        return [node for node, received in self.received.items() if received.report.has_slow_disk]

    def relays_to(self, number: int) -> list[int]:
        """The connected nodes that reported a connection to node `number`."""
        return [
            node
            for node, received in self.received.items()
            if received.report.unreached is not None
            and number not in (node, *received.report.unreached)
            and self._connections.is_connected(node)
        ]

    def _receive(self, peer: PeerIdentity, body: bytes) -> None:
        report = _reports.decode(body)
        self._members.hear_level(report.level)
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
        """Record which shards a node says that it leads. Idle local replicas that wrongly take it
        for their leader are woken, so that they can elect a new one."""
        for led in report.led:
            known_term, _ = self._reported.get(led.shard, (0, 0))
            if led.term > known_term:
                self.changed.set()
            if led.term >= known_term:
                self._reported[led.shard] = (led.term, node)
                for listener in self._led_listeners:
                    listener(node, led)
        if (engine := self._store.engine) is not None:
            # A group may quiesce while its leader stops because of a defect. Nothing else wakes it.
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
    """Start exchanging the usage of API keys with the other nodes, so that rate limits hold across
    the cluster. `clock` must be the clock that `rates` is used with."""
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
