"""Joins this node to a cluster, or founds a new one. Also handles requests to change the cluster's
members.

A node's identity is tied to its data directory. Once the node has joined, its cluster and its node
number never change.

A node exits instead of joining if its release is too old, if its data belongs to another cluster,
or if the cluster has removed it.
"""

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from msgspec.structs import replace

from context_node.cluster.nodes import rpc
from context_node.cluster.nodes.connections import MemberConnections
from context_node.cluster.nodes.endpoint import Endpoint
from context_node.cluster.nodes.members import Members, address
from context_node.cluster.nodes.reports import Reports
from context_node.cluster.nodes.rpc import Welcome
from context_node.cluster.replication.replica_store import FIRST_NODE, ReplicaStore
from context_node.cluster.replication.shards import SYSTEM_SHARD, NotShardLeader, host_node
from context_node.cluster.transport.frames import PeerLost, PeerRefused, PeerUnavailable
from context_node.state.api.errors import ApiError, Unavailable, Unprocessable, accepted
from context_node.state.api.results import NodeNumber
from context_node.state.shard.cluster_state import (
    AdvanceEpoch,
    NodeRecord,
    RaiseLevel,
    RegisterNode,
)
from context_node.storage.errors import StorageFailed
from context_node.storage.log.log_store import LogStore
from context_node.storage.log.metadata import LogNotes
from context_node.storage.log.records import RecoveredShard
from context_windows.compaction.revisions import OLDEST_REVISION, PREVIOUS_REVISION

logger = logging.getLogger("contextstore.cluster")

LEVEL_POLL_S = 0.5
"""How often a node checks the feature level, while that is below the previous release's."""


class StoreRemoved(RuntimeError):
    """The cluster has removed this node, and its data directory can never rejoin."""


class StoreCopied(StorageFailed):
    """Raised at startup if another running process uses a copy of the same data directory as this
    node."""


@dataclass(eq=False)
class Membership:
    """Joins this node to a cluster, and serves other nodes' requests to join, to list the members
    or to change them."""

    store: ReplicaStore
    members: Members
    connections: MemberConnections
    reports: Reports
    endpoint: Endpoint
    now_ms: Callable[[], int]

    def __post_init__(self) -> None:
        self._joined_asked = 0
        self._client_url = ""
        self.endpoint.serve(rpc.join, self._register)
        self.endpoint.serve(rpc.nodes, self._nodes)
        self.endpoint.serve(rpc.feature_level, self._read_level)
        self.endpoint.serve(rpc.change_cluster, self._change_cluster)

    # --- being a member -----------------------------------------------------------------------

    def advertise(self, client_url: str) -> None:
        """Set the URL of this node's HTTP API. Call it before the node starts."""
        self._client_url = client_url

    async def join(self) -> Welcome:
        """Join a cluster by asking the `--join` addresses and the last known members in turn, until
        one accepts this node. The same data directory always gets the same node number.

        Raises `StoreRemoved` if the cluster has removed this node. Raises RuntimeError if there is
        no node to ask, if this release is too old for the cluster, or if the data belongs to
        another cluster.
        """
        complaint = ""
        if not self._peers_to_ask():
            raise RuntimeError(
                "This node has no replicas and knows no other node of its cluster; start it with"
                " --join HOST:PORT."
            )
        while True:
            # Computed in each round: members may have announced other addresses.
            for peer in self._peers_to_ask():
                try:
                    welcome = await self._ask_to_join(peer)
                except (PeerUnavailable, PeerLost, PeerRefused, ApiError, OSError) as error:
                    _check_error(error)
                    if str(error) != complaint:
                        complaint = str(error)
                        logger.warning(
                            "cannot join through %s yet: %s",
                            peer,
                            complaint,
                            extra={"event": "join_delayed"},
                        )
                    continue
                self.members.hear_members(welcome.nodes)
                return welcome
            await asyncio.sleep(0.5)

    def _peers_to_ask(self) -> list[str]:
        store, advertised = self.connections.transport.identity.store, self.connections.advertised
        known = [
            self.members.peer_address(node) for node in self.members.all() if node.store != store
        ]
        return [
            peer
            for peer in dict.fromkeys((*self.connections.options.join, *known))
            if peer != advertised
        ]

    async def _ask_to_join(self, peer: str) -> Welcome:
        host, port = address(peer)
        return rpc.join.decode_response(
            await self.connections.transport.request_address(
                host, port, rpc.join.encode(*self._me()), 10.0
            )
        )

    async def check_membership(self) -> None:
        """Ask the other nodes whether this node is still a member of the cluster, and raise
        `StoreRemoved` if it is not. A removed node has to ask, because the others silently ignore
        its messages."""
        for peer in self._peers_to_ask():
            if await self._ask_through(peer) is not None:
                return

    async def _ask_through(self, peer: str) -> Welcome | None:
        """Make one attempt to register this node as a cluster member, through the node at the
        address `peer`. Returns the cluster's response, or None if the attempt is worth retrying.
        Permanent failures raise RuntimeError."""
        try:
            return await self._ask_to_join(peer)
        except (PeerUnavailable, PeerLost, PeerRefused, ApiError, OSError) as error:
            _check_error(error)
            return None

    async def run_registration(self) -> None:
        """Store this node's current addresses and version in the cluster's member list, retrying
        until that succeeds."""
        rounds = 0
        while True:
            try:
                welcome = await self.endpoint.call_leader(SYSTEM_SHARD, rpc.join, *self._me())
            except ApiError as error:
                _check_error(error)
                logger.info(
                    "not registered yet: %s",
                    error.message,
                    extra={"event": "registration_delayed"},
                )
                # The leader may have a new address too, which this node does not know. Other nodes
                # forward the call. One address a round: a dead address costs a timeout.
                peers = self._peers_to_ask()
                asked = await self._ask_through(peers[rounds % len(peers)]) if peers else None
                rounds += 1
                if asked is None:
                    await asyncio.sleep(0.5)
                    continue
                welcome = asked
            # This node's replica of the system group may be far behind. It needs the newest members
            # to catch up.
            self.members.hear_members(welcome.nodes)
            if welcome.number != self.members.number:
                raise RuntimeError(
                    f"this node is number {self.members.number}, but the cluster registered its"
                    f" store as number {welcome.number}"
                )
            return

    def _me(self) -> tuple[RegisterNode, str]:
        """Build the two arguments of this node's request to join a cluster. The first describes the
        node: its name, addresses and version. The second is the id of the cluster that its data
        already belongs to, or an empty string."""
        log, options = self.store.log, self.connections.options
        belongs_to = (
            log.notes.identity.cluster_id
            if log is not None and log.notes.shards is not None
            else ""
        )
        me = RegisterNode(
            at_ms=0,  # The leader sets the time.
            store=self.connections.transport.identity.store,
            name=self.members.name,
            peer=self.connections.advertised,
            client=self._client_url,
            zone=options.zone,
            revision=self.members.revision,
            machine=options.machine,
        )
        return me, belongs_to

    async def ask_nodes(self) -> None:
        """Refresh this node's copy of the cluster's member list by asking other nodes for
        theirs."""
        unknown, self.members.unknown = self.members.unknown, 0
        for member in self.members.others():
            if self.connections.transport.is_connected(member.number):
                try:
                    self.members.hear_members(
                        await self.endpoint.call(member.number, rpc.nodes, timeout_s=1.0)
                    )
                except ApiError:
                    continue
                # If an unlisted node has contacted this one, keep asking until a member knows it.
                if not unknown or self.members.knows(unknown):
                    return
        # As a last resort ask a `--join` address, because all known members may have been replaced
        # while this node was down.
        joined = [
            peer for peer in self.connections.options.join if peer != self.connections.advertised
        ]
        if unknown and joined:
            self._joined_asked += 1
            await self._ask_nodes_at(joined[self._joined_asked % len(joined)])

    async def _ask_nodes_at(self, peer: str) -> None:
        """Replace this node's copy of the member list with that of the node at the address `peer`.
        Failures are ignored. The response is trusted, so `peer` must come from this node's own
        configuration."""
        host, port = address(peer)
        try:
            response = await self.connections.transport.request_address(
                host, port, rpc.nodes.encode(), 1.0
            )
            self.members.hear_members(rpc.nodes.decode_response(response))
        except PeerUnavailable, PeerLost, PeerRefused, ApiError, OSError:
            return

    async def fetch_level(self) -> int:
        """Return the cluster's feature level by a linearizable read. Raises `Unavailable` if the
        system group has no leader."""
        if self.members.holds_system():
            level = await self._read_level()
        else:
            level = await self.endpoint.call_leader(SYSTEM_SHARD, rpc.feature_level)
        self.members.hear_level(level, is_current=True)
        return level

    async def run_level_catch_up(self) -> None:
        """Get the feature level up to that of the previous release, and then return.

        Below that level, this node refuses the nodes of that release. Either they finalize their
        own upgrade, or a majority runs this release and raises the level.
        """
        while self.members.level() < PREVIOUS_REVISION:
            await asyncio.sleep(LEVEL_POLL_S)
            await self._adopt_previous_level()
            await self._ask_level_of_unconnected()

    async def _adopt_previous_level(self) -> None:
        """As the system group's leader, raise the level once every member supports that.

        This release uses the previous one's rules and features at any level. The level must say so,
        or after a rollback that release would turn them off, and admit still older nodes (B5).
        """
        system = self.store.shards.held(SYSTEM_SHARD)
        if system is None or not system.leads:
            return
        state = system.machine.cluster
        if not OLDEST_REVISION <= state.level < PREVIOUS_REVISION:
            return
        if all(node.revision >= PREVIOUS_REVISION for node in state.members):
            with suppress(ApiError):  # The next round tries again.
                await self._change_cluster(RaiseLevel(0, 0, PREVIOUS_REVISION))

    async def _ask_level_of_unconnected(self) -> None:
        """Ask the members that this node refuses, because their reports do not reach it."""
        peers = [
            self.members.peer_address(node)
            for node in self.members.others()
            if not self.connections.is_connected(node.number)
        ]
        if not peers:
            return
        store = self.connections.transport.identity.store
        for response in await self.connections.ask_once(store, peers, rpc.feature_level.encode()):
            with suppress(ApiError):
                self.members.hear_level(rpc.feature_level.decode_response(response))

    # --- calls of other nodes -----------------------------------------------------------------

    async def _register(self, member: RegisterNode, belongs_to: str) -> Welcome:
        cluster_id = self.members.cluster_id
        # While this node itself is joining, it belongs to no cluster and cannot check the sender's.
        if cluster_id and belongs_to not in ("", cluster_id):
            raise Unprocessable(
                f"Node {member.name}'s data belongs to cluster {belongs_to}, not to"
                f" {cluster_id}; give it another data directory.",
                cluster_id=cluster_id,
            )
        self._check_name(member)
        # This comes before the proposal, because the system group may need this very node at its
        # new address for a quorum.
        self.connections.hear_address(member.store, member.peer)
        system = self.store.shards.held(SYSTEM_SHARD)
        if system is None or not system.leads:
            leader = self.reports.find_leader(SYSTEM_SHARD)
            if not leader or leader == self.members.number:
                raise NotShardLeader("The cluster has no leader now; try again shortly.")
            return await self.endpoint.call(leader, rpc.join, member, belongs_to)
        if not system.machine.cluster.nodes and member.revision != self.members.revision:
            # The first member sets the feature level, and this node already uses its own.
            raise Unavailable("The cluster is being created; try again shortly.", retry_after_s=1)
        result = accepted(await system.propose(replace(member, at_ms=self.now_ms())))
        assert isinstance(result, NodeNumber)
        self.connections.connect_all()
        nodes = tuple(system.machine.cluster.members)
        return Welcome(result.number, cluster_id, self.store.shards.count, nodes)

    def _check_name(self, member: RegisterNode) -> None:
        """Raise `Unavailable` if a new node wants to join under the name of a member that is still
        running."""
        members = self.members.all()
        if any(node.store == member.store for node in members):
            return
        for node in members:
            if node.name == member.name and self.endpoint.reaches(node.number):
                raise Unavailable(
                    f"The node at {node.peer} is called {node.name} too. Give this node another"
                    " --node-name, or stop the other one.",
                    retry_after_s=1,
                )

    async def _nodes(self) -> tuple[NodeRecord, ...]:
        if not self.members.holds_system():
            # Two nodes without a replica would send each other the same old list for ever.
            raise Unavailable("This node has no replica of the system group; ask another node.")
        return tuple(self.members.all())

    async def _read_level(self) -> int:
        system = await self.store.shards.current(SYSTEM_SHARD)
        if not system.machine.cluster.nodes:
            raise Unavailable("The cluster is being created; try again shortly.", retry_after_s=1)
        return self.members.level()

    async def _change_cluster(self, command: rpc.AdminCommand) -> None:
        system = self.endpoint.require_leader(SYSTEM_SHARD)
        accepted(await system.propose(replace(command, at_ms=self.now_ms())))
        if isinstance(command, RaiseLevel):
            self.reports.report_due.set()
        elif not isinstance(command, AdvanceEpoch):
            self.reports.changed.set()


@dataclass(eq=False)
class ClusterBootstrap:
    """Makes a node a cluster member at startup. The node rejoins its previous cluster, joins an
    existing one, or creates a new one. Call `check_cluster` first, then `enter`."""

    store: ReplicaStore
    members: Members
    connections: MemberConnections
    membership: Membership

    def __post_init__(self) -> None:
        self._begins: asyncio.Future[str] | None = None
        """A future that resolves if an administrator tells this node to create a new cluster
        instead of joining one. Its result is the new cluster's id. None unless the node is trying
        to join."""

    @property
    def is_waiting(self) -> bool:
        """Whether the node is still waiting to be accepted into a cluster."""
        return self._begins is not None

    def check_cluster(self, log: LogStore, has_replicas: bool) -> None:
        """Raise `StorageFailed` if the data directory belongs to a different cluster than the one
        given by `--cluster-id`.

        If the directory is empty and `--join` was not given, record that id for the new cluster
        that this node will found.
        """
        wanted = self.connections.options.cluster_id
        if not wanted or log.notes.identity.cluster_id == wanted:
            return
        if has_replicas or log.notes.shards is not None:
            what = (
                f"it belongs to cluster {log.notes.identity.cluster_id}, not {wanted}; give another"
                " directory or the right --cluster-id"
            )
            raise self._failed("start", what)
        if not self.connections.options.join:
            log.begin_cluster(wanted)

    async def enter(
        self, log: LogStore, recovered: dict[int, RecoveredShard]
    ) -> dict[int, RecoveredShard]:
        """Start listening for other nodes. If this node has no replicas yet, join a cluster or
        create one.

        Returns the replicas to open, by shard: either those read from disk (`recovered`), or those
        of the newly created cluster.

        Raises `StorageFailed` if the data directory cannot be used in this cluster, and
        `StoreRemoved` if the cluster has removed this node.
        """
        notes = log.notes
        numbers = {host_node(found.replica_id) for found in recovered.values()}
        if len(numbers) > 1:
            raise self._failed(
                "start",
                "a version without clusters made it; export its contexts and import them into a new"
                " node",
            )
        number = numbers.pop() if numbers else 0
        self.members.begin(number, notes.identity.cluster_id, notes.nodes, notes.level)
        await self._check_is_no_copy(notes)
        await self.connections.start(notes.identity.store_uuid)
        if recovered:
            if self.connections.options.join:
                path, cluster_id = self.store.directory.path, notes.identity.cluster_id
                logger.info(
                    "%s already belongs to cluster %s; --join is not needed",
                    path,
                    cluster_id,
                    extra={"event": "join_not_needed"},
                )
            return recovered
        welcome = await self._welcome(log)
        if welcome is None:
            recovered = self.store.bootstrap(log)
            self.members.hear_level(notes.level)
            self.connections.become(FIRST_NODE, notes.identity.cluster_id)
            return recovered
        self._accept_welcome(log, welcome)
        return recovered

    def _accept_welcome(self, log: LogStore, welcome: Welcome) -> None:
        """Finish joining a cluster, by adopting the node number and cluster id in `welcome`, the
        reply to the join request.

        Raises `StorageFailed` if this node has the wrong number of shards, or holds another
        cluster's data.
        """
        notes = log.notes
        if (own := self.store.shards.count) != welcome.shards:
            what = (
                f"the cluster has {welcome.shards} shards, not {own}; start this node with --shards"
                f" {welcome.shards}"
            )
            raise self._failed("join", what)
        if notes.shards is not None and notes.identity.cluster_id != welcome.cluster_id:
            what = (
                f"it belongs to cluster {notes.identity.cluster_id}, the nodes of --join to"
                f" {welcome.cluster_id}; give another directory"
            )
            raise self._failed("join", what)
        if (notes.identity.cluster_id, notes.shards) != (welcome.cluster_id, welcome.shards):
            log.adopt_cluster(welcome.cluster_id, welcome.shards)
        self.connections.become(welcome.number, welcome.cluster_id)

    async def _check_is_no_copy(self, notes: LogNotes) -> None:
        """Raise `StoreCopied` if this data directory was copied from a node that is still running.
        The two nodes would vote under the same Raft identity, which could lose messages."""
        number, store = self.members.number, notes.identity.store_uuid
        me = next((node for node in self.members.all() if node.store == store), None)
        options = self.connections.options
        if (
            not number
            or me is None
            or me.peer in (f"{options.peer_host}:{options.peer_port}", options.peer_address)
        ):
            return
        # If the original is running, it responds at the address that the member list has for this
        # node.
        for response in await self.connections.ask_once(store, [me.peer], rpc.describe.encode()):
            with suppress(ApiError):
                if rpc.describe.decode_response(response).number == number:
                    what = (
                        f"it is a copy of the data of {me.name}, which runs at {me.peer}; for a new"
                        " node, give an empty directory and --join"
                    )
                    raise StoreCopied(self.store.directory.path, "start", what)

    async def _welcome(self, log: LogStore) -> Welcome | None:
        """Keep asking to join a cluster, and return its response once this node is accepted.
        Returns None if an administrator tells the node to found a new cluster in the meantime.
        Raises `StoreRemoved` if the cluster has removed this node."""
        self._begins = asyncio.get_running_loop().create_future()
        joining = asyncio.ensure_future(self.membership.join())
        either: list[asyncio.Future[Any]] = [joining, self._begins]
        try:
            await asyncio.wait(either, return_when=asyncio.FIRST_COMPLETED)
            if not joining.done():
                log.begin_cluster(self._begins.result())
                return None
            welcome = joining.result()
            wanted = self.connections.options.cluster_id
            if wanted not in (None, welcome.cluster_id):
                raise self._failed(
                    "join",
                    f"the nodes of --join belong to cluster {welcome.cluster_id}, and this node to"
                    f" {wanted}",
                )
            return welcome
        except StoreRemoved:
            log.notes.note_removed()
            log.commit()
            raise
        finally:
            self._begins = None
            joining.cancel()
            await asyncio.gather(joining, return_exceptions=True)

    def _failed(self, action: str, what: str) -> StorageFailed:
        return StorageFailed(self.store.directory.path, action, what)

    def begin_cluster(self, cluster_id: str) -> None:
        """Create a new cluster with this id, with this node as its first member. Repeating the call
        is harmless.

        Raises `Unavailable` unless the node is currently waiting to join a cluster. Raises
        `Unprocessable` if its data or its `--cluster-id` names a different cluster.
        """
        log, wanted = self.store.log, self.connections.options.cluster_id
        if log is None:
            raise Unavailable(
                "The node is starting or stopping; try again shortly.", retry_after_s=1
            )
        if wanted not in (None, cluster_id):
            raise Unprocessable(
                f"This node may start only cluster {wanted}, not {cluster_id}.",
                cluster_id=cluster_id,
            )
        if log.notes.shards is not None or self.members.number:
            if log.notes.identity.cluster_id == cluster_id:
                return
            raise Unprocessable(
                f"This node's data already belongs to cluster {log.notes.identity.cluster_id}.",
                cluster_id=cluster_id,
            )
        if self._begins is None:
            raise Unavailable(
                "The node is not waiting for a cluster now; try again shortly.", retry_after_s=1
            )
        if not self._begins.done():
            self._begins.set_result(cluster_id)


def _check_error(error: Exception) -> None:
    """Raise a fatal error if an attempt to join has failed for good: this node was removed, is too
    old for the cluster, or has another cluster's data. Does nothing for a temporary error."""
    if isinstance(error, Unprocessable) and "number" in error.details:
        raise StoreRemoved(error.message) from None
    if isinstance(error, Unprocessable) and (
        "level" in error.details or "cluster_id" in error.details
    ):
        raise RuntimeError(error.message) from None
