"""The members of the cluster, as this node knows them, and the feature level they agreed on.

A node with a replica of the system group reads both there. Other nodes keep the newest list that a
member reported, which may be out of date. Only a peer address can be newer than the log: each
member announces its own.

Clients get the members as the shard map, and send each request straight to the leader of its shard.
The map is a hint: any node handles any request. Docs: `docs/api/node.md`.
"""

import logging
from functools import lru_cache
from hashlib import blake2b

import msgspec

from context_node.cluster.replication.replica_store import ReplicaStore
from context_node.cluster.replication.shards import SYSTEM_SHARD
from context_node.cluster.transport.handshake import PeerIdentity
from context_node.state.shard.cluster_state import ClusterState, NodeRecord

logger = logging.getLogger("contextstore.cluster")
_node_lists = msgspec.msgpack.Decoder(tuple[NodeRecord, ...])
_encode = msgspec.msgpack.Encoder().encode


def address(text: str) -> tuple[str, int]:
    """Split `host:port` into host and port. An IPv6 host is in brackets. Raises ValueError."""
    host, colon, port = text.rpartition(":")
    if not colon or not host or not port.isdigit():
        raise ValueError(f"{text!r} is not HOST:PORT")
    return host.strip("[]"), int(port)


def recorded_nodes(nodes: bytes) -> tuple[NodeRecord, ...]:
    """The member list that `Members.keep` wrote to the log; empty if there is none."""
    return _node_lists.decode(nodes) if nodes else ()


class Members:
    """This node's view of the cluster's members and feature level. Call `begin` first."""

    def __init__(self, store: ReplicaStore, name: str, revision: int) -> None:
        """`name` is this node's name, `revision` the newest revision of commands that it
        understands."""
        self.name = name
        self.revision = revision
        self.number = 0
        """This node's number; 0 while it belongs to no cluster."""
        self.cluster_id = ""
        """Empty while this node belongs to no cluster."""
        self.unknown = 0
        """The number of the last peer that was missing from this node's member list, or 0. It makes
        this node fetch a newer list."""
        self._store = store
        self._reported: tuple[NodeRecord, ...] = ()
        """The members as another node reported them."""
        self._reported_level = 1
        """The highest feature level that another node reported."""
        self._moved: dict[int, tuple[str, str]] = {}
        """For each member that announced a new address: that address, and the one that was
        registered at the time."""

    def begin(self, number: int, cluster_id: str, nodes: bytes) -> None:
        """Start from the data on disk. `nodes` is the member list that `keep` wrote."""
        self.become(number, cluster_id)
        self._reported = recorded_nodes(nodes)

    def become(self, number: int, cluster_id: str) -> None:
        """Record this node's number and cluster."""
        self.number = number
        self.cluster_id = cluster_id if number else ""

    # --- what other nodes report --------------------------------------------------------------

    def hear_members(self, nodes: tuple[NodeRecord, ...]) -> None:
        """Record the member list that another node reported."""
        self._reported = nodes

    def hear_level(self, level: int) -> None:
        """Record the feature level that another node reported."""
        self._reported_level = max(self._reported_level, level)

    def hear_address(self, store: str, peer: str) -> bool:
        """Take the peer address that a member announced. Returns whether this changes the address
        at which it is dialed. `peer` is empty if the member's version announces none; then the
        address in the log counts.

        The new address is used before the log has it: if a majority of the nodes restarted at other
        addresses, the log cannot change until they reach each other there.
        """
        known = next((node for node in self.all() if node.store == store), None)
        if known is None or (before := self.peer_address(known)) == peer:
            return False
        self._moved[known.number] = (peer, known.peer)
        if (now := self.peer_address(known)) == before:
            return False
        logger.info(
            "peer address of %s changed from %s to %s",
            known.name,
            before,
            now,
            extra={"event": "peer_address_changed"},
        )
        return True

    def may_be_new(self, peer: PeerIdentity) -> bool:
        """Whether a peer claims a number in this cluster that this node does not know yet. The peer
        may just have joined, so `unknown` is set to its number."""
        if not self._is_from_here(peer) or self._record(peer.node) is not None:
            return False
        self.unknown = peer.node
        return True

    # --- the members --------------------------------------------------------------------------

    def system_state(self) -> ClusterState | None:
        """The state of the system group; None if this node holds no replica of it."""
        system = self._store.shards.held(SYSTEM_SHARD)
        return None if system is None else system.machine.cluster

    def holds_system(self) -> bool:
        """Whether this node reads the members from its own replica of the system group."""
        system = self.system_state()
        return system is not None and bool(system.members)

    def all(self) -> list[NodeRecord]:
        """The members that this node knows, by number."""
        system = self.system_state()
        if system is None or not system.members:
            return [node for node in self._reported if not node.removed]
        # A number that the replica does not know is newer than everything it has applied.
        newer = (node for node in self._reported if node.number not in system.nodes)
        return [*system.members, *(node for node in newer if not node.removed)]

    def others(self) -> list[NodeRecord]:
        """The members without this node."""
        return [node for node in self.all() if node.number != self.number]

    def peer_address(self, node: NodeRecord) -> str:
        """The address at which a member is dialed (`host:port`)."""
        said, recorded = self._moved.get(node.number, ("", ""))
        if said and recorded != node.peer:
            # The log has changed since the announcement: to this address or a newer one.
            del self._moved[node.number]
            said = ""
        return said or node.peer

    def public_id(self) -> str:
        """This node's id for clients; empty while it belongs to no cluster."""
        own = self._record(self.number)
        return "" if own is None else public_id(own.store)

    def node_name(self, number: int) -> str:
        """A node's name; `node NUMBER` if the name is not known."""
        if number == self.number:
            return self.name
        known = self._record(number)
        return known.name if known is not None else f"node {number}"

    def has(self, peer: PeerIdentity) -> bool:
        """Whether a peer is a current member. Its data directory's UUID must match too, because a
        removed node may still have the secret and could claim another node's number."""
        known = self._record(peer.node)
        return (
            known is not None
            and self._is_from_here(peer)
            and known.store == peer.store
            and not known.removed
        )

    def knows(self, number: int) -> bool:
        """Whether this number belongs to a known member, current or removed."""
        return self._record(number) is not None

    def _is_from_here(self, peer: PeerIdentity) -> bool:
        return peer.node != 0 and peer.cluster_id == self.cluster_id

    def _record(self, number: int) -> NodeRecord | None:
        """Return the current or removed member with this number; None if it is unknown."""
        system = self.system_state()
        if system is not None and number in system.nodes:
            return system.nodes[number]
        return next((node for node in self._reported if node.number == number), None)

    # --- feature level, and a copy on disk ----------------------------------------------------

    def level(self) -> int:
        """Return the cluster's feature level as this node knows it. It may lag, which is safe."""
        system = self.system_state()
        return max(self._reported_level, system.level if system is not None else 1)

    def check_level(self) -> None:
        """Raise RuntimeError if this node does not understand the cluster's feature level."""
        if (level := self.level()) > self.revision:
            raise RuntimeError(
                f"The cluster is at feature level {level}, but this node supports only"
                f" {self.revision}; start a newer version."
            )

    def keep(self) -> bool:
        """Save the member list and the feature level in the log database, so that the node knows
        them after a restart even without a replica of the system group. Returns whether the members
        have changed."""
        if (system := self.system_state()) is not None and system.members:
            newer = (node for node in self._reported if node.number not in system.nodes)
            self._reported = (*system.nodes.values(), *newer)
        engine, log = self._store.engine, self._store.log
        members = self.all()
        nodes = _encode(tuple(members))
        if engine is None or engine.is_failed or log is None:
            return False
        has_changed = bool(members) and log.notes.nodes != nodes
        if has_changed:
            engine.with_log(lambda log: log.notes.note_nodes(nodes))
        if log.notes.level != (level := self.level()):
            engine.with_log(lambda log: log.notes.note_level(level))
        return has_changed


class MappedNode(msgspec.Struct, frozen=True):
    """A node that clients may call."""

    name: str
    id: str
    """The value of the node's `X-Context-Node-Id` response header, which is unique across
    clusters."""
    url: str
    """The URL of the node's HTTP API, from its setting `client_url`."""
    shards: tuple[int, ...]
    """The shards that the node leads."""


class ShardMap(msgspec.Struct, frozen=True):
    """The leaders of all shards, as far as one node knows."""

    shards: int
    """Number of shards."""
    nodes: tuple[MappedNode, ...]
    """This node and those to which it is connected. Empty on a node without a cluster."""


@lru_cache(maxsize=1024)
def public_id(store: str) -> str:
    """Derive the node id that clients see from a data directory's UUID. It is a hash, because nodes
    identify themselves to each other by the UUID."""
    return blake2b(store.encode(), digest_size=8).hexdigest()
