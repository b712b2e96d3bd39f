"""Nodes' transports on real sockets, and a proxy between them that can delay, change and cut."""

import asyncio
import os
import weakref
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from typing import Any, ClassVar

from context_node.base.security.cluster_secrets import ClusterSecrets
from context_node.cluster.transport.frames import TransportLimits
from context_node.cluster.transport.handshake import PeerIdentity
from context_node.cluster.transport.mesh import Transport
from support.machine.waiting import until

SECRET = "sixteen bytes or more"
CLUSTER = "c1" * 16
HOST = "127.0.0.1"
FAST = TransportLimits(reconnect_min_s=0.005, reconnect_max_s=0.02)
QUIET = TransportLimits(
    reconnect_min_s=0.005, reconnect_max_s=0.02, keepalive_s=60.0, silence_s=300.0
)
"""Sends no pings, so that the wire carries only the frames of the test."""


class Peer:
    """A transport that records its messages, requests and connections."""

    existing: ClassVar[weakref.WeakSet[Peer]] = weakref.WeakSet()

    def __init__(
        self,
        stack: AsyncExitStack,
        number: int,
        *,
        cluster: str = CLUSTER,
        secret: str = SECRET,
        limits: TransportLimits = FAST,
        on_message: Callable[[PeerIdentity, bytes], None] | None = None,
        on_request: Callable[[PeerIdentity, bytes], Awaitable[bytes]] | None = None,
    ) -> None:
        self.existing.add(self)
        self.number = number
        self.store = f"{number:032x}"
        self.port = 0
        self.messages: list[bytes] = []
        self.senders: list[PeerIdentity] = []
        self.requests: list[bytes] = []
        self.changes: list[tuple[int, bool]] = []
        self._respond = on_request
        self.transport = Transport(
            PeerIdentity(cluster, number, self.store, f"node-{number}"),
            ClusterSecrets(None, secret),
            random_bytes=os.urandom,
            limits=limits,
            on_message=on_message or self._take,
            on_request=self._on_request,
            on_peer=lambda node, connected: self.changes.append((node, connected)),
        )
        stack.push_async_callback(self._close)

    async def _close(self) -> None:
        await stop_dialing()
        await self.transport.close()

    def _take(self, peer: PeerIdentity, payload: bytes) -> None:
        self.senders.append(peer)
        self.messages.append(payload)

    async def _on_request(self, peer: PeerIdentity, payload: bytes) -> bytes:
        self.requests.append(payload)
        return (
            await self._respond(peer, payload) if self._respond is not None else b"re: " + payload
        )

    async def listen(self, port: int = 0) -> Peer:
        self.port = await self.transport.listen(HOST, port)
        return self

    async def dial(self, other: Peer, port: int | None = None) -> None:
        """Connect to the other peer, through a proxy if its port is given."""
        self.transport.connect(other.number, HOST, port or other.port, other.store)
        await until(
            lambda: self.transport.is_connected(other.number),
            f"{self.number} is connected to {other.number}",
        )

    async def ask(self, other: Peer, payload: bytes, timeout_s: float = 30.0) -> bytes:
        return await self.transport.request(other.number, payload, timeout_s)

    @property
    def counters(self) -> Any:
        return self.transport.counters


async def stop_dialing() -> None:
    """Must be awaited before a listener closes: asyncio does not close a socket that it accepted
    one turn before its server closes. The warning about that would fail the test."""
    for peer in Peer.existing:
        for node in range(10):
            peer.transport.forget(node)
    for _ in range(10):
        await asyncio.sleep(0)


class Proxy:
    """Forwards bytes; `forth` is the direction from the dialer. `change` can replace the chunks of
    a direction. While `open` is unset, nothing passes."""

    def __init__(self, stack: AsyncExitStack, target: int) -> None:
        self._stack = stack
        self._target = target
        self._tasks: set[asyncio.Task[Any]] = set()
        self._writers: list[asyncio.StreamWriter] = []
        self.port = 0
        self.open = asyncio.Event()
        self.open.set()
        self.chunks = {"forth": 0, "back": 0}
        self.change: dict[str, Callable[[bytes], bytes]] = {}

    async def start(self) -> Proxy:
        server = await asyncio.start_server(self._pass, HOST, 0)
        self.port = server.sockets[0].getsockname()[1]
        self._stack.push_async_callback(self._close, server)
        return self

    async def _pass(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        assert task is not None
        self._tasks.add(task)
        there, back = await asyncio.open_connection(HOST, self._target)
        self._writers += [writer, back]
        gate = self.open
        try:
            await asyncio.gather(
                self._pump("forth", reader, back, gate), self._pump("back", there, writer, gate)
            )
        except OSError, asyncio.CancelledError:
            pass
        finally:
            writer.transport.abort()
            back.transport.abort()

    async def _pump(
        self,
        way: str,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        gate: asyncio.Event,
    ) -> None:
        while True:
            await gate.wait()
            data = await reader.read(65536)
            await gate.wait()
            if not data:
                raise ConnectionResetError
            self.chunks[way] += 1
            writer.write(self.change.get(way, bytes)(data))
            await writer.drain()

    def black_hole(self) -> None:
        """Let no more bytes pass on existing connections, without closing them. New connections
        work."""
        self.open.clear()
        self.open = asyncio.Event()
        self.open.set()

    def cut(self) -> None:
        for writer in self._writers:
            writer.transport.abort()
        self._writers.clear()

    def once(self, way: str, change: Callable[[bytes], bytes]) -> None:
        """Change the next chunk only."""

        def first(data: bytes) -> bytes:
            del self.change[way]
            return change(data)

        self.change[way] = first

    async def _close(self, server: asyncio.Server) -> None:
        await stop_dialing()
        server.close()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        await server.wait_closed()


def flip(at: int) -> Callable[[bytes], bytes]:
    return lambda data: data[:at] + bytes((data[at] ^ 1,)) + data[at + 1 :]


async def pair(stack: AsyncExitStack, **options: Any) -> tuple[Peer, Peer]:
    """Node 1, connected to node 2. Both have the same options."""
    one, two = Peer(stack, 1, **options), await Peer(stack, 2, **options).listen()
    await one.dial(two)
    return one, two


async def pair_through_proxy(
    stack: AsyncExitStack, limits: TransportLimits = QUIET, **options: Any
) -> tuple[Peer, Peer, Proxy]:
    one, two = (
        Peer(stack, 1, limits=limits),
        await Peer(stack, 2, **{"limits": limits, **options}).listen(),
    )
    proxy = await Proxy(stack, two.port).start()
    await one.dial(two, proxy.port)
    return one, two, proxy
