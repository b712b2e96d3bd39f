"""Registers this node with its cluster, and handles the calls that change members.

A store keeps its number for its whole life. A node exits if it does not understand the cluster's
feature level, if its data belongs to another cluster, or if the cluster has removed its store.
"""

import asyncio
import logging
from collections.abc import Callable

from msgspec.structs import replace

from context_node.cluster import rpc
from context_node.cluster.connections import MemberConnections
from context_node.cluster.endpoint import Endpoint
from context_node.cluster.members import Members, address
from context_node.cluster.reports import Reports
from context_node.cluster.rpc import Member, Welcome
from context_node.contexts.api.errors import ApiError, Unavailable, Unprocessable, accepted
from context_node.contexts.api.results import NodeNumber
from context_node.contexts.shard.cluster_state import (
    AdvanceEpoch,
    NodeRecord,
    RaiseLevel,
    RegisterNode,
)
from context_node.replication.replica_store import ReplicaStore
from context_node.replication.shards import SYSTEM_SHARD, NotShardLeader
from context_node.transport.frames import PeerLost, PeerRefused, PeerUnavailable

logger = logging.getLogger("contextstore.cluster")


class StoreRemoved(RuntimeError):
    """The cluster has removed this node's store, which can never be a member again."""


class Membership:
    """Joins and registers this node, and handles the calls for membership."""

    def __init__(
        self,
        store: ReplicaStore,
        members: Members,
        connections: MemberConnections,
        reports: Reports,
        endpoint: Endpoint,
        now_ms: Callable[[], int],
    ) -> None:
        self._store = store
        self._members = members
        self._connections = connections
        self._reports = reports
        self._endpoint = endpoint
        self._now_ms = now_ms
        self._joined_asked = 0
        self._client_url = ""
        endpoint.serve(rpc.join, self._register)
        endpoint.serve(rpc.nodes, self._nodes)
        endpoint.serve(rpc.change_cluster, self._change_cluster)

    # --- being a member -----------------------------------------------------------------------

    def advertise(self, client_url: str) -> None:
        """Set the URL of this node's HTTP API. Call it before the node starts."""
        self._client_url = client_url

    async def join(self) -> Welcome:
        """Ask the nodes of `ClusterOptions.join` and the last known members in turn, until one
        registers this node. A store gets the same number each time.

        Raises RuntimeError if there is no node to ask, if this node does not understand the
        cluster's feature level, or if its data belongs to another cluster; raises `StoreRemoved` if
        the cluster removed its store.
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
                self._members.hear_members(welcome.nodes)
                return welcome
            await asyncio.sleep(0.5)

    def _peers_to_ask(self) -> list[str]:
        store, advertised = self._connections.transport.identity.store, self._connections.advertised
        known = [
            self._members.peer_address(node) for node in self._members.all() if node.store != store
        ]
        return [
            peer
            for peer in dict.fromkeys((*self._connections.options.join, *known))
            if peer != advertised
        ]

    async def _ask_to_join(self, peer: str) -> Welcome:
        host, port = address(peer)
        return rpc.join.decode_response(
            await self._connections.transport.request_address(
                host, port, rpc.join.encode(self._me()), 10.0
            )
        )

    async def check_membership(self) -> None:
        """Ask other nodes whether this store is still a member; members ignore the messages of a
        removed one. Raises `StoreRemoved`."""
        for peer in self._peers_to_ask():
            if await self._ask_through(peer) is not None:
                return

    async def _ask_through(self, peer: str) -> Welcome | None:
        """Register through the node at this address. Returns None after a temporary error, and
        raises any other."""
        try:
            return await self._ask_to_join(peer)
        except (PeerUnavailable, PeerLost, PeerRefused, ApiError, OSError) as error:
            _check_error(error)
            return None

    async def run_registration(self) -> None:
        """Register this node's addresses and version with the system group, then return."""
        rounds = 0
        while True:
            try:
                welcome = await self._endpoint.call_leader(SYSTEM_SHARD, rpc.join, self._me())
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
            self._members.hear_members(welcome.nodes)
            if welcome.number != self._members.number:
                raise RuntimeError(
                    f"this node is number {self._members.number}, but the cluster registered its"
                    f" store as number {welcome.number}"
                )
            return

    def _me(self) -> Member:
        log, options = self._store.log, self._connections.options
        belongs_to = (
            log.notes.identity.cluster_id
            if log is not None and log.notes.shards is not None
            else ""
        )
        return Member(
            self._connections.transport.identity.store,
            self._members.name,
            self._connections.advertised,
            self._client_url,
            options.zone,
            self._members.revision,
            belongs_to,
            options.machine,
        )

    async def ask_nodes(self) -> None:
        """Ask a member for the member list, and the next one until the list has the `unknown`
        number. If none has it, ask a node of `ClusterOptions.join`: all members that this node
        knows may have been replaced while it was down."""
        unknown, self._members.unknown = self._members.unknown, 0
        for member in self._members.others():
            if self._connections.transport.is_connected(member.number):
                try:
                    self._members.hear_members(
                        await self._endpoint.call(member.number, rpc.nodes, timeout_s=1.0)
                    )
                except ApiError:
                    continue
                if not unknown or self._members.knows(unknown):
                    return
        joined = [
            peer for peer in self._connections.options.join if peer != self._connections.advertised
        ]
        if unknown and joined:
            self._joined_asked += 1
            await self._ask_nodes_at(joined[self._joined_asked % len(joined)])

    async def _ask_nodes_at(self, peer: str) -> None:
        """Ask the node at an address for the member list. The unknown peer itself is never asked:
        it could claim anything."""
        host, port = address(peer)
        try:
            response = await self._connections.transport.request_address(
                host, port, rpc.nodes.encode(), 1.0
            )
            self._members.hear_members(rpc.nodes.decode_response(response))
        except (PeerUnavailable, PeerLost, PeerRefused, ApiError, OSError):
            return

    # --- calls of other nodes -----------------------------------------------------------------

    async def _register(self, member: Member) -> Welcome:
        cluster_id = self._members.cluster_id
        # While this node itself is joining, it belongs to no cluster and cannot check the sender's.
        if cluster_id and member.cluster_id not in ("", cluster_id):
            raise Unprocessable(
                f"Node {member.name}'s data belongs to cluster {member.cluster_id}, not to"
                f" {cluster_id}; give it another data directory.",
                cluster_id=cluster_id,
            )
        self._check_name(member)
        self._connections.hear_address(member.store, member.peer)
        system = self._store.shards.held(SYSTEM_SHARD)
        if system is None or not system.leads:
            leader = self._reports.find_leader(SYSTEM_SHARD)
            if not leader or leader == self._members.number:
                raise NotShardLeader("The cluster has no leader now; try again shortly.")
            return await self._endpoint.call(leader, rpc.join, member)
        command = RegisterNode(
            self._now_ms(),
            member.store,
            member.name,
            member.peer,
            member.client,
            member.zone,
            member.revision,
            member.machine,
        )
        result = accepted(await system.propose(command))
        assert isinstance(result, NodeNumber)
        self._connections.connect_all()
        nodes = tuple(system.machine.cluster.members)
        return Welcome(result.number, cluster_id, self._store.shards.count, nodes)

    def _check_name(self, member: Member) -> None:
        """Refuse a new node that has the same name as a running one. After that one has ended, the
        new node may join."""
        members = self._members.all()
        if any(node.store == member.store for node in members):
            return
        for node in members:
            is_running = node.number == self._members.number or self._connections.is_connected(
                node.number
            )
            if node.name == member.name and is_running:
                raise Unavailable(
                    f"The node at {node.peer} is called {node.name} too. Give this node another"
                    " --node-name, or stop the other one.",
                    retry_after_s=1,
                )

    async def _nodes(self) -> tuple[NodeRecord, ...]:
        if not self._members.holds_system():
            # Two nodes without a replica would send each other the same old list for ever.
            raise Unavailable("This node has no replica of the system group; ask another node.")
        return tuple(self._members.all())

    async def _change_cluster(self, command: rpc.AdminCommand) -> None:
        system = self._endpoint.require_leader(SYSTEM_SHARD)
        accepted(await system.propose(replace(command, at_ms=self._now_ms())))
        if isinstance(command, RaiseLevel):
            self._reports.report_due.set()
        elif not isinstance(command, AdvanceEpoch):
            self._reports.changed.set()


def _check_error(error: Exception) -> None:
    """Raise an error that ends the node if retrying cannot help: the cluster removed its store,
    needs a newer version, or is not the cluster of its data."""
    if isinstance(error, Unprocessable) and "number" in error.details:
        raise StoreRemoved(error.message) from None
    if isinstance(error, Unprocessable) and (
        "level" in error.details or "cluster_id" in error.details
    ):
        raise RuntimeError(error.message) from None
