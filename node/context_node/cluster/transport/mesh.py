"""The connections between the nodes of a cluster.

Each node opens a connection to every other node. It sends its one-way messages and requests on that
connection, and the responses come back on the same one.

The transport guarantees that:

- Only nodes that know the cluster's secret can deliver messages.
- A message arrives whole and at most once. Messages of the same priority stay in order.
- Sending never blocks, and every queue has a size limit.
- All tasks and sockets have ended when `Transport.close` returns.
- Nodes stay connected while the secret is rotated, using the newest secret that both know.
"""

import asyncio
import logging
import ssl
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from context_node.base.backoff import Backoff
from context_node.base.security.cluster_secrets import ClusterSecrets
from context_node.base.security.tls import Credentials
from context_node.cluster.transport.connection import PeerConnection
from context_node.cluster.transport.frames import (
    BUSY,
    Kind,
    PeerUnavailable,
    TransportCounters,
    TransportLimits,
)
from context_node.cluster.transport.handshake import NONCE_BYTES, ROOT, Handshake, PeerIdentity

logger = logging.getLogger("contextstore.transport")

REJECTION_CHARS_MAX = 4096


RequestHandler = Callable[[PeerIdentity, bytes], Awaitable[bytes]]


class _SecretMismatch(PeerUnavailable):
    """The peer does not know the cluster secret that this connection attempt used."""


class _Silent(PeerUnavailable):
    """The peer's machine accepted the connection, but the peer did not respond."""


class Absence(NamedTuple):
    """Why a node is not connected."""

    why: str = ""
    is_silent: bool = False
    """Whether the node's machine responded but the node did not, which means that its process is
    stalled."""
    has_secret_mismatch: bool = False
    """Whether the node failed to prove that it knows the cluster's secret."""


@dataclass(slots=True, eq=False)
class _Link:
    """The address and connection state of another node that this node keeps a connection to."""

    host: str
    port: int
    store: str
    task: asyncio.Task[None] | None = None
    """The task that connects to the peer, and reconnects whenever the connection is lost."""
    connection: PeerConnection | None = None
    """The most recent connection to this peer, which may have closed since. None until the first
    attempt succeeds."""
    retired: PeerConnection | None = None
    """The previous connection to this peer, after a rotation of the cluster's secret has replaced
    it. It stays open until its pending requests are answered."""
    absence: Absence = field(default_factory=Absence)
    """Why the connection to this peer last failed."""
    outdated: asyncio.Future[None] = field(
        default_factory=lambda: asyncio.get_running_loop().create_future()
    )
    """Resolve this future to make the node reconnect to this peer with the newest cluster secret.
    This is used while the secret is being rotated."""

    def renew(self) -> None:
        """Ask for the connection to this peer to be replaced by one that uses the newest cluster
        secret."""
        if not self.outdated.done():
            self.outdated.set_result(None)


class Transport:
    """Manages one node's connections to the other nodes. Its callbacks run on the event loop.

    - `on_message(peer, payload)` receives one-way messages. If it raises, the error goes to the
      loop's exception handler and the connection is closed.
    - `await on_request(peer, payload)` returns the response to a request. If it raises, the caller
      gets `PeerRefused`. It keeps running if the caller disconnects, but `close` cancels it.
    - `on_peer(node, connected)` is called when an outgoing connection opens or closes.
    - `release_error(peer)` returns why a peer's release is refused, or an empty string. Only
      `request_address` still reaches such a peer.

    Nodes authenticate each other with the shared `secrets`. Call `take_secrets` when those change.
    If `tls` is given, connections also use mutual TLS.
    """

    def __init__(
        self,
        identity: PeerIdentity,
        secrets: ClusterSecrets,
        *,
        random_bytes: Callable[[int], bytes],
        limits: TransportLimits = TransportLimits(),  # noqa: B008 - it is frozen
        on_message: Callable[[PeerIdentity, bytes], None],
        on_request: RequestHandler,
        on_peer: Callable[[int, bool], None],
        release_error: Callable[[PeerIdentity], str] = lambda _peer: "",
        tls: Credentials | None = None,
    ) -> None:
        self.identity = identity
        self._tls = tls
        self.limits = limits
        self.counters = TransportCounters()
        self._secrets = secrets
        self._random_bytes = random_bytes
        self._on_message = on_message
        self._on_request = on_request
        self._on_peer = on_peer
        self._release_error = release_error
        self._links: dict[int, _Link] = {}
        self._open: set[PeerConnection] = set()
        self._tasks: set[asyncio.Task[None]] = set()
        self._server: asyncio.Server | None = None
        self._is_closing = False

    # --- connections --------------------------------------------------------------------------

    async def listen(self, host: str, port: int) -> int:
        """Start accepting connections from other nodes, and return the port. Pass port 0 to pick a
        free one. Raises `OSError` if the address cannot be used."""
        tls = self._tls_options(self._tls.listening if self._tls is not None else None)
        self._server = await asyncio.get_running_loop().create_server(
            self._incoming, host, port, **tls
        )
        # A host with several addresses gets a socket for each. The port is that of the first.
        return int(self._server.sockets[0].getsockname()[1])

    def connect(self, node: int, host: str, port: int, store: str) -> None:
        """Connect to a node in the background, and reconnect whenever needed until `forget` is
        called.

        To make sure that the right node answers, pass the UUID of its data directory as `store`. An
        empty string skips that check. Calling this again with a different address or UUID replaces
        the connection.
        """
        link = self._links.get(node)
        if self._is_closing or (
            link is not None and (link.host, link.port, link.store) == (host, port, store)
        ):
            return
        self.forget(node)
        link = self._links[node] = _Link(host, port, store)
        link.task = self._own(self._keep(node, link))

    def forget(self, node: int) -> None:
        """Close the connection to a node and stop dialing it. Pending requests fail at once."""
        link = self._links.pop(node, None)
        if link is None:
            return
        if link.task is not None:
            link.task.cancel()
        for connection in (link.connection, link.retired):
            if connection is not None:
                connection.close("the node was forgotten")

    def is_connected(self, node: int) -> bool:
        """Whether there is a connection to the node."""
        return self._connection(node) is not None

    def absence(self, node: int) -> Absence:
        """Return why the connection to a node last failed."""
        link = self._links.get(node)
        return Absence() if link is None else link.absence

    def _connection(self, node: int) -> PeerConnection | None:
        link = self._links.get(node)
        if link is None or link.connection is None or link.connection.is_closed:
            return None
        return link.connection

    def take_secrets(self) -> None:
        """Update the connections after the cluster's shared secrets have been rotated. Connections
        that use a revoked secret are closed, and the others are re-established with the newest
        secret."""
        accepted = self._secrets.keys(ROOT)
        for connection in tuple(self._open):
            if not set(connection.roots) <= set(accepted):
                connection.close("its secret is no longer accepted")
        for link in self._links.values():
            link.renew()

    # --- messages and requests ----------------------------------------------------------------

    def send(self, node: int, payload: bytes, *, bulk: bool = False) -> bool:
        """Queue a one-way message to a node, without blocking. `bulk` lowers its priority.

        Returns False if the message was dropped, because the node is not connected, the send queue
        is full, or the message is too large.
        """
        connection = self._connection(node)
        if connection is not None and connection.put(Kind.MESSAGE, payload, bulk):
            return True
        self.counters.dropped += 1
        return False

    async def request(
        self, node: int, payload: bytes, timeout_s: float, *, bulk: bool = False
    ) -> bytes:
        """Send a request to another node and return the response. Set `bulk` to let more urgent
        traffic go first.

        Raises:
            PeerUnavailable: The request was not sent.
            PeerLost: It was sent, but no response arrived.
            PeerRefused: The other node failed to handle it.
        """
        connection = self._connection(node)
        if connection is None:
            raise PeerUnavailable(f"node {node} is not connected")
        return await connection.ask(payload, timeout_s, bulk)

    async def request_address(
        self, host: str, port: int, payload: bytes, timeout_s: float
    ) -> bytes:
        """Send a request to an address over a temporary connection, and return the response.
        `timeout_s` includes connecting. Raises `PeerUnavailable`, `PeerLost` or `PeerRefused`."""
        loop = asyncio.get_running_loop()
        until = loop.time() + timeout_s
        try:
            async with asyncio.timeout_at(until):
                connection = await self._dial(host, port, "")
        except TimeoutError:
            raise PeerUnavailable(f"cannot reach {host}:{port} within {timeout_s:g} s") from None
        try:
            return await connection.ask(payload, until - loop.time(), False)
        finally:
            connection.close("the request has ended")

    # --- dialing ------------------------------------------------------------------------------

    async def _keep(self, node: int, link: _Link) -> None:
        loop = asyncio.get_running_loop()
        backoff = Backoff(self.limits.reconnect_min_s, self.limits.reconnect_max_s)
        retry = 0
        while True:
            try:
                connection = await self._dial(link.host, link.port, link.store)
            except PeerUnavailable as error:
                if str(error) != link.absence.why:
                    logger.warning(
                        "cannot connect to node %d: %s",
                        node,
                        error,
                        extra={"event": "peer_unreachable"},
                    )
                link.absence = Absence(
                    str(error), isinstance(error, _Silent), isinstance(error, _SecretMismatch)
                )
            else:
                began = loop.time()
                link.connection = connection
                self._notify(node, True)
                try:
                    connection = await self._hold(link, connection)
                finally:
                    link.connection.close("the connection is no longer needed")
                    link.absence = Absence(connection.why, connection.is_silent)
                    self._notify(node, False)
                logger.warning(
                    "lost the connection to node %d: %s",
                    node,
                    link.absence.why,
                    extra={"event": "peer_lost"},
                )
                # The pause keeps growing for a peer that accepts connections only to drop them.
                if loop.time() - began >= self.limits.reconnect_max_s:
                    retry = 0
            share = int.from_bytes(self._random_bytes(2), "little") / 65536
            await asyncio.sleep(backoff.pause_s(retry, share))
            retry += 1

    async def _hold(self, link: _Link, connection: PeerConnection) -> PeerConnection:
        """Wait until the connection to a peer is lost.

        If the cluster's shared secret is rotated meanwhile, reconnect with the new secret and keep
        waiting. The new connection takes over before the old one closes, so that no message is
        lost. Returns the last connection used.
        """
        while True:
            # `lost` belongs to the socket. `wait` does not cancel it if this task is cancelled.
            await asyncio.wait(
                {connection.lost, link.outdated}, return_when=asyncio.FIRST_COMPLETED
            )
            if connection.lost.done():
                return connection
            link.outdated = asyncio.get_running_loop().create_future()
            newest = self._secrets.keys(ROOT)[0]
            if connection.roots == (newest,):
                continue
            try:
                newer = await self._dial_by(newest, link.host, link.port, link.store)
            except PeerUnavailable:
                # The peer does not know the newest secret yet. Once it does, its own dial shows it.
                continue
            connection.retire()
            link.connection, link.retired = newer, connection
            connection = newer

    async def _dial(self, host: str, port: int, store: str) -> PeerConnection:
        """Open an authenticated connection to another node, or raise `PeerUnavailable`.

        `store` identifies the expected node by the UUID of its data directory. Pass an empty string
        to accept any node.
        """
        *newer, oldest = self._secrets.keys(ROOT)
        for root in newer:
            try:
                return await self._dial_by(root, host, port, store)
            except _SecretMismatch:
                continue
        return await self._dial_by(oldest, host, port, store)

    async def _dial_by(self, root: bytes, host: str, port: int, store: str) -> PeerConnection:
        """Open an authenticated connection to another node. Raises `PeerUnavailable` on failure.

        Args:
            root: The key to authenticate with, derived from the cluster's secret.
            store: The UUID of the expected node's data directory. If empty, any node is accepted.
        """
        if self._is_closing:
            raise PeerUnavailable("this node is closing its connections")
        connection = self._new_connection((root,), store)
        try:
            async with asyncio.timeout(self.limits.handshake_timeout_s):
                tls = self._tls_options(self._tls.to_peers if self._tls is not None else None)
                if tls:
                    # Ends before the timeout around it, which would hide that the machine responds.
                    tls["ssl_handshake_timeout"] *= 0.8
                await asyncio.get_running_loop().create_connection(
                    lambda: connection, host, port, **tls
                )
        except (OSError, ValueError, OverflowError) as error:
            # `ValueError` and `OverflowError`: an invalid host name or port.
            connection.abandon_dial("not reached")
            # The event loop raises this one if the TLS handshake takes too long.
            kind = _Silent if isinstance(error, ConnectionAbortedError) else PeerUnavailable
            raise kind(f"cannot reach {host}:{port}: {str(error) or 'no response'}") from None
        except BaseException:
            connection.abandon_dial("the connection is no longer needed")
            raise
        try:
            await asyncio.shield(connection.settled)
        except BaseException:
            connection.close("the connection is no longer needed")
            raise
        if connection.is_closed:
            kind = PeerUnavailable
            if connection.has_secret_mismatch:
                kind = _SecretMismatch
            elif connection.is_silent:
                kind = _Silent
            raise kind(f"{host}:{port}: {connection.why}")
        if root not in self._secrets.keys(ROOT):
            connection.close("its secret is no longer accepted")
            raise PeerUnavailable("the cluster's secret changed during the handshake")
        return connection

    def _tls_options(self, context: ssl.SSLContext | None) -> dict[str, Any]:
        return (
            {}
            if context is None
            else {"ssl": context, "ssl_handshake_timeout": self.limits.handshake_timeout_s}
        )

    def _notify(self, node: int, is_connected: bool) -> None:
        if self._is_closing:
            return
        try:
            self._on_peer(node, is_connected)
        except Exception as error:
            # The callback failed, but the connection works.
            self._report_error("the callback for a changed connection failed", error)

    # --- listening ----------------------------------------------------------------------------

    def _admit(self, is_incoming: bool) -> str:
        # Checked once the socket exists: `close` may have begun since the connection was created.
        if self._is_closing:
            return "this node is closing its connections"
        if (
            is_incoming
            and sum(connection.peer is None for connection in self._open)
            >= self.limits.handshakes_max
        ):
            self.counters.handshakes_refused += 1
            return "too many handshakes are under way"
        return ""

    def _incoming(self) -> PeerConnection:
        connection = self._new_connection(self._secrets.keys(ROOT), None)
        connection.settled.add_done_callback(lambda _: self._compare_secrets(connection))
        return connection

    def _compare_secrets(self, connection: PeerConnection) -> None:
        """Reopen our outgoing connection to a peer if the peer's incoming `connection` uses a
        different cluster secret. This is how a node notices that its peer has rotated the
        secret."""
        link = self._links.get(connection.peer.node) if connection.peer is not None else None
        if (
            link is not None
            and link.connection is not None
            and link.connection.roots != connection.roots
        ):
            link.renew()

    def _new_connection(self, roots: tuple[bytes, ...], expects: str | None) -> PeerConnection:
        nonce = self._random_bytes(NONCE_BYTES)
        return PeerConnection(
            Handshake(self.identity, roots, nonce, expects, self._release_error),
            self.limits,
            self.counters,
            self._open,
            admit=lambda: self._admit(expects is None),
            on_message=self._on_message,
            on_request=self._take_request,
        )

    def _take_request(self, connection: PeerConnection, number: int, payload: bytes) -> None:
        if connection.begin_request():
            self._own(self._handle(connection, number, payload))
        else:
            connection.respond(Kind.REJECTION, number, BUSY)

    async def _handle(self, connection: PeerConnection, number: int, payload: bytes) -> None:
        assert connection.peer is not None
        try:
            kind, body = Kind.RESPONSE, await self._on_request(connection.peer, payload)
        except Exception as error:
            logger.warning(
                "a request of %s failed: %s",
                connection.peer.name,
                type(error).__name__,
                extra={"event": "peer_request_failed"},
            )
            kind, body = (
                Kind.REJECTION,
                (str(error) or type(error).__name__)[:REJECTION_CHARS_MAX].encode(errors="replace"),
            )
        finally:
            connection.end_request()
        connection.respond(kind, number, body)

    # --- life ---------------------------------------------------------------------------------

    def _own(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._disown)
        return task

    def _disown(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            self._report_error("a task of the transport failed", error)

    def _report_error(self, message: str, error: BaseException) -> None:
        asyncio.get_running_loop().call_exception_handler({"message": message, "exception": error})

    async def close(self) -> None:
        """Close all connections, dropping unsent data, and cancel the running request handlers. A
        handler must not call this, because it would cancel itself. Idempotent."""
        self._is_closing = True
        if self._server is not None:
            self._server.close()
            # A socket that was just accepted takes up to two event loop iterations to become a
            # connection. Wait for those, so that they are closed too.
            for _ in range(3):
                await asyncio.sleep(0)
        for node in tuple(self._links):
            self.forget(node)
        while self._tasks or self._open:
            for task in self._tasks:
                task.cancel()
            for connection in tuple(self._open):
                connection.close("this node is closing its connections")
            await asyncio.wait({*self._tasks, *(connection.lost for connection in self._open)})
        if self._server is not None:
            await self._server.wait_closed()
