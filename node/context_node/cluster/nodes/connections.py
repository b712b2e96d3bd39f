"""This node's connections to the other members of its cluster.

They carry requests, which get a response, and one-way messages, which do not. One-way messages from
nodes outside the cluster are dropped.
"""

import asyncio
import errno
import os
from collections.abc import Callable, Iterable
from dataclasses import replace

from context_node.base.config.settings import ClusterOptions, listen_host
from context_node.base.security.cluster_secrets import ClusterSecrets
from context_node.base.security.tls import Credentials
from context_node.cluster.nodes.members import Members, address
from context_node.cluster.replication.shards import NotShardLeader
from context_node.cluster.transport.frames import PeerLost, PeerRefused, PeerUnavailable
from context_node.cluster.transport.handshake import PeerIdentity
from context_node.cluster.transport.mesh import Absence, RequestHandler, Transport

ASK_ONCE_S = 1.0
"""Seconds to wait for another node's response when `MemberConnections.ask_once` connects to it for
a single request."""

MessageHandler = Callable[[PeerIdentity, bytes], None]


class MemberConnections:
    """Keeps a connection to every other node of the cluster.

    Set up `on_message` and `on_request`, then call `start` before starting Raft. Call `stop` after
    Raft has stopped.
    """

    def __init__(
        self,
        members: Members,
        options: ClusterOptions,
        tls: Credentials | None,
        random_bytes: Callable[[int], bytes],
        make_transport: Callable[..., Transport] = Transport,
    ) -> None:
        """Load the cluster's shared secret, with which nodes authenticate each other. With `tls`,
        they also need certificates. Raises `SecretError` if the secret is unusable."""
        self.options = options
        self.secrets = ClusterSecrets(options.cluster_secret_file, options.cluster_secret or "")
        self.advertised = ""
        """The `host:port` at which other nodes can reach this one. Empty until `start` has been
        called."""
        self._members = members
        self._tls = tls
        self._random_bytes = random_bytes
        self._make_transport = make_transport
        self._transport: Transport | None = None
        self._message_handlers: dict[bytes, MessageHandler] = {}
        self._handle_request: RequestHandler | None = None
        self._listeners: list[Callable[[int, bool], None]] = []
        self.secrets.on_change(self._take_secrets)

    def on_message(self, kind: bytes, handler: MessageHandler) -> None:
        """Register the handler for one type of message from other nodes. `kind` is the message's
        first byte, which identifies its type. The handler receives the sender and the remaining
        bytes."""
        self._message_handlers[kind] = handler

    def on_request(self, handler: RequestHandler) -> None:
        """Set the handler for requests from other nodes, including nodes that are not members."""
        self._handle_request = handler

    def on_change(self, listener: Callable[[int, bool], None]) -> None:
        """Call `listener(node_number, is_connected)` whenever a connection to another node opens or
        closes."""
        self._listeners.append(listener)

    async def start(self, store: str) -> None:
        """Listen for other nodes. `store` is the UUID of this node's data directory. Raises
        RuntimeError if the address cannot be used. May be called again after `stop`."""
        transport = self._new_transport(store)
        host, port = self.options.peer_host, self.options.peer_port
        bound = listen_host(host, port, dual_stack=self.options.dual_stack)
        try:
            port = await transport.listen(bound, port)
        except OSError as error:
            why = os.strerror(error.errno) if error.errno else str(error)
            what = "Give another --peer-host or --peer-port."
            if error.errno == errno.EADDRINUSE:
                what = "Stop the program that uses the port, or give another --peer-port."
            raise RuntimeError(
                f"Cannot listen for other nodes on {host}:{port}: {why}. {what}"
            ) from error
        self._transport = transport
        self.advertised = self.options.peer_address or f"{host}:{port}"

    def _new_transport(self, store: str) -> Transport:
        members = self._members
        return self._make_transport(
            PeerIdentity(members.cluster_id, members.number, store, members.name, members.revision),
            self.secrets,
            random_bytes=self._random_bytes,
            on_message=self._on_message,
            on_request=self._handle_request,
            on_peer=self._on_peer,
            release_error=members.release_error,
            tls=self._tls,
        )

    async def ask_once(self, store: str, peers: Iterable[str], request: bytes) -> list[bytes]:
        """Send one request to each `host:port` in `peers`, and return the responses that arrive
        within `ASK_ONCE_S` seconds.

        It uses temporary connections, so it also works before `start` and after `stop`. `store` is
        the UUID of this node's data directory, with which the node identifies itself.
        """
        transport = self._new_transport(store)

        async def ask(peer: str) -> bytes | None:
            try:
                return await transport.request_address(*address(peer), request, ASK_ONCE_S)
            except PeerUnavailable, PeerLost, PeerRefused, OSError, ValueError:
                return None

        try:
            responses = await asyncio.gather(*map(ask, peers))
        finally:
            await transport.close()
        return [response for response in responses if response is not None]

    async def stop(self) -> None:
        """Close every connection. May be called at any time, also repeatedly."""
        transport, self._transport = self._transport, None
        if transport is not None:
            await transport.close()

    @property
    def transport(self) -> Transport:
        """The transport for talking to other nodes. Before `start` or after `stop`, this raises
        `NotShardLeader`, which tells the caller that nothing was sent and that it is safe to
        retry."""
        if self._transport is None:
            raise NotShardLeader("The node is not connected to the others now; try again shortly.")
        return self._transport

    def _take_secrets(self) -> None:
        if self._transport is not None:
            self._transport.take_secrets()

    def become(self, number: int, cluster_id: str) -> None:
        """Take on the node number and cluster id that this node got by joining or founding a
        cluster, and connect to the other members."""
        self._members.become(number, cluster_id)
        old = self.transport.identity
        self.transport.identity = replace(old, cluster_id=cluster_id, node=number)
        self.connect_all()

    def connect_all(self) -> None:
        """Connect to every member of the cluster that is not connected yet, and disconnect from
        members that have been removed."""
        for node in self._members.others():
            try:
                host, port = address(self._members.peer_address(node))
            except ValueError:
                continue
            self.transport.connect(node.number, host, port, node.store)
        system = self._members.system_state()
        if system is not None:
            for number, node in system.nodes.items():
                if node.removed:
                    self.transport.forget(number)

    def hear_address(self, store: str, peer: str) -> None:
        """Record that another node now listens at the address `peer`, and reconnect to it if the
        address is new. `store` identifies that node by the UUID of its data directory."""
        # The members ignore this node until it belongs to the cluster.
        if self._members.hear_address(store, peer) and self._members.number:
            self.connect_all()

    def send(self, node: int, kind: bytes, body: bytes = b"", *, bulk: bool = False) -> bool:
        """Send a message to another node without expecting a response. `kind` is the byte that
        identifies the message's type, and `bulk` lowers its priority. Returns False if the message
        was dropped instead of sent."""
        return self._transport is not None and self._transport.send(node, kind + body, bulk=bulk)

    def is_connected(self, node: int) -> bool:
        """Return whether this node currently has a connection to `node`."""
        return self._transport is not None and self._transport.is_connected(node)

    def absence(self, node: int) -> Absence:
        """Return why the connection to a node last failed."""
        return Absence() if self._transport is None else self._transport.absence(node)

    def _on_message(self, peer: PeerIdentity, payload: bytes) -> None:
        # A connection that is closing may still deliver messages.
        if self._transport is None:
            return
        if not self._members.has(peer):
            self._members.may_be_new(peer)
        elif (handler := self._message_handlers.get(payload[:1])) is not None:
            handler(peer, payload[1:])

    def _on_peer(self, node: int, is_connected: bool) -> None:
        for listener in self._listeners:
            listener(node, is_connected)
