"""Sends remote procedure calls to other nodes, and serves the calls that they send. The calls are
declared in `rpc`.

A request is forwarded at most once: a node that turns out not to be the leader returns an error,
and the caller tries another node. If the response to a write is lost, the write is not sent again,
because it may already have taken effect (rule P13 in `docs/internals/architecture.md`).
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import msgspec

from context_node.base.config.settings import ClusterOptions
from context_node.cluster.nodes import rpc
from context_node.cluster.nodes.connections import MemberConnections
from context_node.cluster.nodes.members import Members
from context_node.cluster.nodes.reports import Reports
from context_node.cluster.nodes.rpc import RemoteCall
from context_node.cluster.replication.pending import NO_LEADER, outcome_unknown
from context_node.cluster.replication.replica import Replica
from context_node.cluster.replication.shard_directory import ShardDirectory
from context_node.cluster.replication.shards import NotShardLeader
from context_node.cluster.transport.frames import (
    WRITE_LOW_BYTES,
    PeerBusy,
    PeerLost,
    PeerRefused,
    PeerUnavailable,
)
from context_node.cluster.transport.handshake import PeerIdentity
from context_node.state.api.errors import ApiError, Overloaded, Unavailable, drop_tracebacks

LEADER_WAIT_S_MIN = 3.0
"""How many seconds a request waits for its shard to elect a leader. The wait is extended if the
election timeout is long, but never exceeds half of the request's own timeout."""


def leader_wait_s(options: ClusterOptions, timeout_s: float) -> float:
    """Return how long a request may wait for its shard to get a leader: long enough for two
    elections, since the first may split the votes, but at most half of the request's timeout."""
    # Raft randomizes its election timeout up to twice the configured length.
    election_s = 2 * options.raft_tick_s * options.election_ticks
    # Give up well before the timeout, after which the client could not know whether its write was
    # begun.
    return min(max(LEADER_WAIT_S_MIN, 2 * election_s), timeout_s / 2)


class Endpoint:
    """This node's client and server for remote procedure calls."""

    def __init__(
        self,
        shards: ShardDirectory,
        members: Members,
        connections: MemberConnections,
        reports: Reports,
        timeout_s: float,
    ) -> None:
        self._shards = shards
        self._members = members
        self._connections = connections
        self._reports = reports
        self._calls: dict[str, RemoteCall[*tuple[Any, ...], Any]] = {}
        """The remote procedure calls that this node serves, keyed by the name that callers send."""
        self._handlers: dict[object, Callable[..., Awaitable[Any]]] = {}
        """The function that handles each remote procedure call on this node."""
        self._asked = 0
        self.timeout_s = timeout_s
        """The default timeout of a call to another node, in seconds."""
        self.leader_wait_s = leader_wait_s(connections.options, timeout_s)
        connections.on_request(self._handle)
        self.serve(rpc.leader, self._leader)

    # --- client -------------------------------------------------------------------------------

    async def call[*Arguments, Result](
        self,
        node: int,
        call: RemoteCall[*Arguments, Result],
        *arguments: *Arguments,
        timeout_s: float | None = None,
    ) -> Result:
        """Run a remote procedure call on `node`, which may be this node, and return the result.

        Raises:
            NotShardLeader: The node cannot be reached, so nothing was sent.
            Overloaded: The node has too many requests.
            OutcomeUnknown: A write got no response.
            Unavailable: A read got no response.
            ApiError: The node's handler raised this error.
        """
        if node == self._members.number:
            result: Result = await self._handlers[call](*arguments)
            return result
        request = call.encode(*arguments)
        try:
            response = await self._connections.transport.request(
                node,
                request,
                self.timeout_s if timeout_s is None else timeout_s,
                # Large requests get low priority, so that they do not delay Raft's messages.
                bulk=len(request) >= WRITE_LOW_BYTES or call.name == rpc.snapshot_chunk.name,
            )
        except PeerUnavailable as error:
            raise NotShardLeader(
                f"Node {self._members.node_name(node)} cannot be reached; try again shortly.",
                why=str(error),
            ) from None
        except PeerBusy:
            raise Overloaded(
                f"Node {self._members.node_name(node)} has too many requests; try again shortly.",
                retry_after_s=1,
            ) from None
        except PeerRefused, PeerLost:
            # A handler may also fail after the write was committed.
            if call.is_write:
                raise outcome_unknown() from None
            raise Unavailable(
                f"Node {self._members.node_name(node)} did not respond; try again shortly.",
                retry_after_s=1,
            ) from None
        return call.decode_response(response)

    async def call_leader[*Arguments, Result](
        self, shard: int, call: RemoteCall[*Arguments, Result], *arguments: *Arguments
    ) -> Result:
        """Run a remote procedure call on the leader of `shard`, which may be this node, and return
        the result. Raises `Unavailable` if no leader is found within `leader_wait_s` seconds. Other
        errors are the same as for `Endpoint.call`."""
        held = self._shards.held(shard)
        if (
            held is not None
            and held.write_error is not None
            and (held.is_only_voter or not held.has_peers)
        ):
            raise Unavailable(held.write_error)  # no other node can lead the shard
        loop = asyncio.get_running_loop()
        until = loop.time() + self.leader_wait_s
        named = 0
        while True:
            leader = named or self._reports.find_leader(shard) or await self._ask_leader(shard)
            named = 0
            try:
                if leader:
                    return await self.call(leader, call, *arguments)
            except NotShardLeader as error:
                # The call had no effect, so another node may be asked: the one that the error
                # names, or the next leader that this node learns of.
                named = error.leader if error.leader != leader else 0
            if loop.time() >= until:
                raise Unavailable(NO_LEADER, retry_after_s=1)
            await asyncio.sleep(0.005 if named else 0.05)

    def reaches(self, node: int) -> bool:
        """Whether `node` is this node or is connected to it."""
        return node == self._members.number or self._connections.is_connected(node)

    async def _ask_leader(self, shard: int) -> int:
        """Ask another node which node leads a shard; 0 if unknown. A node that has just joined
        needs this, because the leaders have not announced themselves to it yet."""
        others = self._members.others()
        # Start with a different node each time, in case one of them does not know.
        self._asked += 1
        for index in range(len(others)):
            node = others[(self._asked + index) % len(others)].number
            if self._connections.is_connected(node):
                try:
                    return await self.call(node, rpc.leader, shard, timeout_s=1.0)
                except ApiError:
                    return 0
        return 0

    # --- server -------------------------------------------------------------------------------

    def serve[*Arguments, Result](
        self,
        call: RemoteCall[*Arguments, Result],
        handler: Callable[[*Arguments], Awaitable[Result]],
    ) -> None:
        """Register the function that handles a remote procedure call from other nodes, replacing
        any earlier one."""
        self._calls[call.name] = call
        self._handlers[call] = handler

    def require_leader(self, shard: int) -> Replica:
        """Return this node's replica of a shard. Raises `NotShardLeader` unless that replica is the
        leader."""
        replica = self._shards.held(shard)
        if replica is None or not replica.leads:
            raise NotShardLeader(leader=self._reports.find_leader(shard))
        return replica

    async def _leader(self, shard: int) -> int:
        return self._reports.find_leader(shard)

    async def _handle(self, peer: PeerIdentity, payload: bytes) -> bytes:
        try:
            name, data = rpc.decode_request(payload)
            # A node that is no member may only ask to become one.
            if name != rpc.join.name and not self._members.has(peer):
                return rpc.encode_error(self._non_member_error(peer))
            call = self._calls[name]
            arguments = call.decode_arguments(data)
        except (msgspec.MsgspecError, KeyError) as error:
            return rpc.encode_error(
                Unavailable(
                    "This node does not know the call; it runs another version.", why=str(error)
                )
            )
        try:
            return rpc.encode_result(await self._handlers[call](*arguments))
        except ApiError as api_error:
            drop_tracebacks(api_error)
            return rpc.encode_error(api_error)

    def _non_member_error(self, peer: PeerIdentity) -> ApiError:
        if self._members.may_be_new(peer):
            return NotShardLeader(
                "This node does not know the calling node as a member yet; try again shortly."
            )
        return Unavailable("The calling node is not a member of this cluster.")
