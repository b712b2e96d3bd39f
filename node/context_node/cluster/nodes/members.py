"""What this node knows about the members of its cluster.

A dedicated Raft group, the *system group*, stores the member list. Nodes outside that group get the
list from their peers, so their copy may be stale.

This module also builds the *shard map*, which tells clients which node leads each shard. The map is
only a hint, because any node can handle any request. See `docs/api/index.md`.
"""

import logging
from functools import lru_cache
from hashlib import blake2b

import msgspec

from context_node.cluster.replication.replica_store import ReplicaStore
from context_node.cluster.replication.shards import SYSTEM_SHARD
from context_node.cluster.transport.handshake import PeerIdentity
from context_node.state.api.errors import Unavailable
from context_node.state.shard.cluster_state import ClusterState, NodeRecord
from context_node.storage.migrations import PREVIOUS_RELEASE, unfinalized_cluster
from context_windows.compaction.revisions import OLDEST_REVISION, PREVIOUS_REVISION

logger = logging.getLogger("contextstore.cluster")
_node_lists = msgspec.msgpack.Decoder(tuple[NodeRecord, ...])
_encode = msgspec.msgpack.Encoder().encode

_SKIPPING = (
    f"Go through release {PREVIOUS_RELEASE}: run it on all nodes, and run `contextstore cluster"
    " finalize`. Or stop all nodes, and start them with the newer release"
)


def address(text: str) -> tuple[str, int]:
    """Split `host:port` or `[IPv6 address]:port` into host and port. Raises ValueError if the text
    has neither form."""
    host, colon, port = text.rpartition(":")
    if not colon or not host or not port.isdigit():
        raise ValueError(f"{text!r} is not HOST:PORT")
    return host.strip("[]"), int(port)


def recorded_nodes(nodes: bytes) -> tuple[NodeRecord, ...]:
    """Decode the list of cluster members that the node has saved on its disk; empty if it has saved
    none."""
    return _node_lists.decode(nodes) if nodes else ()


class Members:
    """This node's view of the cluster's members, and of the protocol version that they have agreed
    on.

    Before using it, call `begin` to load what the node saved in its last run.
    """

    def __init__(self, store: ReplicaStore, name: str, revision: int) -> None:
        """Start with an empty list of cluster members. `name` is this node's name, and `revision`
        is the newest version of the Raft command format that the node understands."""
        self.name = name
        self.revision = revision
        self.number = 0
        """This node's number; 0 while it belongs to no cluster."""
        self.cluster_id = ""
        """The id of this node's cluster; empty while it belongs to none."""
        self.unknown = 0
        """The id of an unknown node that has contacted this one, or 0. Such a contact suggests that
        our member list is outdated, so a background task fetches a newer one."""
        self._store = store
        self._reported: tuple[NodeRecord, ...] = ()
        """The cluster's member list as last received from another node."""
        self._level = 1
        """The highest feature level that the cluster is known to have reached."""
        self._is_level_confirmed = False
        """Whether `_level` was confirmed by the system group's leader since this node started."""
        self._moved: dict[int, tuple[str, str]] = {}
        """Address changes that other nodes have announced but that the replicated member list does
        not show yet. Maps a node's number to (new address, old address in the member list)."""

    def begin(self, number: int, cluster_id: str, nodes: bytes, level: int) -> None:
        """Initialize this node's number, cluster id, encoded member list (`nodes`) and feature
        level from what it saved on disk in its last run."""
        self.become(number, cluster_id)
        self._reported = recorded_nodes(nodes)
        self._level, self._is_level_confirmed = level, False

    def become(self, number: int, cluster_id: str) -> None:
        """Set this node's number and the id of the cluster that it belongs to. The number 0 means
        that it belongs to no cluster."""
        self.number = number
        self.cluster_id = cluster_id if number else ""

    # --- what other nodes report --------------------------------------------------------------

    def hear_members(self, nodes: tuple[NodeRecord, ...]) -> None:
        """Record the member list that another node reported."""
        self._reported = nodes

    def hear_level(self, level: int, *, is_current: bool = False) -> None:
        """Record a feature level that the cluster has reached. The level never goes down, so a
        lower one is ignored. `is_current` means that the system group's leader vouches for it."""
        self._level = max(self._level, level)
        self._is_level_confirmed |= is_current

    def hear_address(self, store: str, peer: str) -> bool:
        """Record that another node now listens at the address `peer`, and return whether that is a
        change. `store` identifies the node by the UUID of its data directory."""
        known = next((node for node in self.all() if node.store == store), None)
        if known is None or (before := self.peer_address(known)) == peer:
            return False
        # Use the new address before the log has it. If a majority of the nodes restarted at other
        # addresses, the log cannot change until they reach each other there.
        self._moved[known.number] = (peer, known.peer)
        # A node that announces no address is still reached at its registered one.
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
        """Return whether `peer` may have just joined: it claims to belong to this cluster, but is
        not in this node's member list. If so, also schedule a refresh of the list."""
        if not self._is_from_here(peer) or self._record(peer.node) is not None:
            return False
        self.unknown = peer.node
        return True

    # --- the members --------------------------------------------------------------------------

    def system_state(self) -> ClusterState | None:
        """Return this node's copy of the cluster-wide state, such as the member list. Returns None
        if the node has no replica of that state, for example because it has only just joined."""
        system = self._store.shards.held(SYSTEM_SHARD)
        return None if system is None else system.machine.cluster

    def holds_system(self) -> bool:
        """Whether this node has its own replica of the cluster's member list, and so need not ask
        other nodes for it."""
        system = self.system_state()
        return system is not None and bool(system.members)

    def all(self) -> list[NodeRecord]:
        """Return the current members of the cluster, as far as this node knows, in order of node
        number."""
        system = self.system_state()
        if system is None or not system.members:
            return [node for node in self._reported if not node.removed]
        # A number that the replica does not know is newer than everything it has applied.
        newer = (node for node in self._reported if node.number not in system.nodes)
        return [*system.members, *(node for node in newer if not node.removed)]

    def others(self) -> list[NodeRecord]:
        """Return all members of the cluster except this node."""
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
        """Return the id by which clients know this node, or an empty string if it has not joined a
        cluster."""
        own = self._record(self.number)
        return "" if own is None else public_id(own.store)

    def node_name(self, number: int) -> str:
        """A node's name; `node NUMBER` if the name is not known."""
        if number == self.number:
            return self.name
        known = self._record(number)
        return known.name if known is not None else f"node {number}"

    def has(self, peer: PeerIdentity) -> bool:
        """Return whether `peer` is a current member of this cluster."""
        known = self._record(peer.node)
        # Check the UUID of the data directory too. A removed node may still have the cluster's
        # secret, and could claim another node's number.
        return (
            known is not None
            and self._is_from_here(peer)
            and known.store == peer.store
            and not known.removed
        )

    def knows(self, number: int) -> bool:
        """Return whether this node knows of a current or former cluster member with this number."""
        return self._record(number) is not None

    def _is_from_here(self, peer: PeerIdentity) -> bool:
        return peer.node != 0 and peer.cluster_id == self.cluster_id

    def _record(self, number: int) -> NodeRecord | None:
        """Look up a node by its number, even if it has been removed from the cluster. Returns None
        for an unknown number."""
        system = self.system_state()
        if system is not None and number in system.nodes:
            return system.nodes[number]
        return next((node for node in self._reported if node.number == number), None)

    # --- feature level, and a copy on disk ----------------------------------------------------

    def level(self) -> int:
        """Return a feature level that the cluster has certainly reached. It never goes down.

        After a start, the true level may be higher; see `known_level`. After a finalization, it is
        higher until the leader's next report arrives.
        """
        system = self._store.shards.held(SYSTEM_SHARD)
        if system is not None and (state := system.machine.cluster).nodes:
            # After a restart, a replica's state lacks committed entries until a leader is elected.
            is_current = system.leads and system.applied_term == system.group.term
            self.hear_level(state.level, is_current=is_current)
        return self._level

    def known_level(self) -> int:
        """As `level`, but raises `Unavailable` if the cluster may have been finalized before this
        node started, without its knowledge, or if the node is about to refuse the level."""
        level = self.level()
        if level < (OLDEST_REVISION if self._is_level_confirmed else self.revision):
            raise Unavailable(
                "This node has not learned the cluster's feature level yet; try again shortly.",
                retry_after_s=1,
            )
        return level

    def check_level(self) -> None:
        """Raise RuntimeError if this node's release is too old or too new for the cluster's feature
        level."""
        if (level := self.level()) > self.revision:
            raise RuntimeError(
                f"The cluster is at feature level {level}, but this node supports only"
                f" {self.revision}; start a newer version."
            )
        if level < OLDEST_REVISION and self._is_level_confirmed:
            raise RuntimeError(f"This node {unfinalized_cluster(level)}.")

    def release_error(self, peer: PeerIdentity) -> str:
        """Return why this node must not run with `peer`, or an empty string. Both nodes log the
        text, and the handshake carries at most 255 characters."""
        if peer.revision >= self.revision:  # A newer node decides for itself.
            return ""
        if peer.revision < PREVIOUS_REVISION:
            return f"these nodes' releases cannot share a cluster. {_SKIPPING}"
        level = self.level()
        if peer.revision > PREVIOUS_REVISION or level >= PREVIOUS_REVISION:
            return ""
        # Until its own upgrade is finalized, the previous release runs with the one before it, and
        # would pass this node's entries on to nodes that misread them.
        if level < OLDEST_REVISION:
            return "the newer of these nodes has not learned the cluster's feature level yet"
        return f"these nodes' releases cannot share a cluster at feature level {level}. {_SKIPPING}"

    def isolation(self) -> str:
        """Return why this node is not ready, if it may be the only one that has skipped a release.
        Otherwise return an empty string."""
        level = self.level()
        if self._is_level_confirmed or not OLDEST_REVISION <= level < PREVIOUS_REVISION:
            return ""
        return (
            f"The cluster is at feature level {level}, and this node has found no leader of its own"
            f" release. {_SKIPPING}."
        )

    def keep(self) -> bool:
        """Save the cluster's member list and protocol version to disk, so that they are known right
        after a restart. Returns whether the member list has changed."""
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
        # A level below the oldest may be an outdated report, and would bar the next start.
        if log.notes.level < (level := self.level()) and level >= OLDEST_REVISION:
            engine.with_log(lambda log: log.notes.note_level(level))
        return has_changed


class MappedNode(msgspec.Struct, frozen=True):
    """One node in the routing table that clients use to send each request straight to the right
    node."""

    name: str
    id: str
    """A globally unique id of the node. The node also sends it in its `X-Context-Node-Id` response
    header."""
    url: str
    """The URL of the node's HTTP API, from its setting `client_url`."""
    shards: tuple[int, ...]
    """The shards that the node leads."""


class ShardMap(msgspec.Struct, frozen=True):
    """Tells clients which node leads each shard, so that they can send requests straight to that
    node. It reflects what one node knows, and may be out of date."""

    shards: int
    """Number of shards."""
    nodes: tuple[MappedNode, ...]
    """The node that produced this map, and every node that it is connected to. Empty if it does not
    run in a cluster."""


@lru_cache(maxsize=1024)
def public_id(store: str) -> str:
    """Return the node id that clients see: a hash of `store`, the UUID of the node's data
    directory. The UUID itself is not revealed, because nodes use it to identify themselves to each
    other."""
    return blake2b(store.encode(), digest_size=8).hexdigest()
