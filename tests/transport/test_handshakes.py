"""Handshakes between nodes: other clusters, unauthenticated clients, corruption and replays."""

import asyncio
import os
from contextlib import AsyncExitStack
from typing import Any

import pytest

from context_node.cluster.transport.frames import PeerUnavailable, TransportLimits
from context_node.cluster.transport.handshake import PeerIdentity
from support.cluster.peers import CLUSTER, HOST, Peer, Proxy, flip
from support.machine.loops import Run
from support.machine.waiting import until


@pytest.mark.parametrize(
    ("options", "why"),
    [
        ({"secret": "another secret, as long"}, "another secret"),
        ({"cluster": "c2" * 16}, "different clusters"),
    ],
)
def test_a_node_of_another_cluster_is_refused(run: Run, options: dict[str, Any], why: str) -> None:
    async def check(stack: AsyncExitStack) -> None:
        one, two = Peer(stack, 1, **options), await Peer(stack, 2).listen()
        with pytest.raises(PeerUnavailable, match=why):
            await one.transport.request_address(HOST, two.port, b"let me in", 30.0)
        one.transport.connect(2, HOST, two.port, "")
        await until(lambda: two.counters.handshakes_refused >= 3, "it is tried and refused again")
        assert not one.transport.is_connected(2)
        assert one.counters.handshakes_refused >= 2
        assert two.requests == [] and two.messages == [] and one.changes == []

    run(check)


def test_an_unexpected_store_is_refused(run: Run) -> None:
    async def check(stack: AsyncExitStack) -> None:
        one, two = Peer(stack, 1), await Peer(stack, 2).listen()
        one.transport.connect(2, HOST, two.port, "f" * 32)
        await until(lambda: two.counters.handshakes_refused >= 2, "it is tried and refused again")
        assert not one.transport.is_connected(2) and one.changes == []
        one.transport.connect(2, HOST, two.port, two.store)
        await until(lambda: one.changes == [(2, True)], "with the right store it connects")

    run(check)


async def exchange(port: int, data: bytes) -> bytes:
    """Send bytes to a listener and return its response."""
    reader, writer = await asyncio.open_connection(HOST, port)
    try:
        writer.write(data)
        return await reader.read()
    except ConnectionResetError:
        return b""
    finally:
        writer.transport.abort()


@pytest.mark.parametrize(
    "data",
    [
        b"GET / HTTP/1.1\r\nHost: you\r\n\r\n",
        os.urandom(100_000),
        b"CTXP\x07" + bytes(100),
        b"CTXP\x01\xff\xff",
        b"CTXP\x01\x04\x00" + bytes(36),
    ],
    ids=["http", "noise", "version", "size", "no-proof"],
)
def test_s5_an_unauthenticated_client_learns_nothing(run: Run, data: bytes) -> None:
    async def check(stack: AsyncExitStack) -> None:
        two = await Peer(stack, 2).listen()
        response = await exchange(two.port, data)
        assert b"refused" in response or len(data) > 65536, (
            "a reset may overtake the response if more was sent than was read"
        )
        assert not any(
            secret in response for secret in (b"node-2", two.store.encode(), CLUSTER.encode())
        )
        assert two.counters.handshakes_refused == 1 and two.counters.bad_frames == 0

    run(check)


def test_slow_handshakes_and_too_many_of_them_are_closed(run: Run) -> None:
    async def check(stack: AsyncExitStack) -> None:
        limits = TransportLimits(handshake_timeout_s=0.02, handshakes_max=2)
        two = await Peer(stack, 2, limits=limits).listen()
        assert await exchange(two.port, b"CTXP") == b""
        assert two.counters.handshakes_refused == 1
        slow = await Peer(stack, 3, limits=TransportLimits(handshakes_max=2)).listen()
        writers = [(await asyncio.open_connection(HOST, slow.port))[1] for _ in range(3)]
        await until(lambda: slow.counters.handshakes_refused == 1, "the third is above the bound")
        for writer in writers:
            writer.transport.abort()

    run(check)


@pytest.mark.parametrize(
    ("greeting", "why"),
    [(b"CTXP\x07", "version 7"), (b"220 mail ready\r\n", "does not speak"), (b"", "broke")],
)
def test_a_listener_that_is_not_a_node_is_unavailable(run: Run, greeting: bytes, why: str) -> None:
    async def check(stack: AsyncExitStack) -> None:
        async def greet(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            await reader.read(4096)
            writer.write(greeting)
            writer.close()

        server = await asyncio.start_server(greet, HOST, 0)
        one = Peer(stack, 1)
        with pytest.raises(PeerUnavailable, match=why):
            await one.transport.request_address(
                HOST, server.sockets[0].getsockname()[1], b"hello", 30.0
            )
        server.close()
        await server.wait_closed()

    run(check)


@pytest.mark.sampled
@pytest.mark.parametrize("at", [*range(7), 20, 100])
@pytest.mark.parametrize("way", ["forth", "back"])
def test_a_corrupted_handshake_fails(run: Run, way: str, at: int) -> None:
    async def check(stack: AsyncExitStack) -> None:
        limits = TransportLimits(handshake_timeout_s=0.2)
        one, two = Peer(stack, 1, limits=limits), await Peer(stack, 2, limits=limits).listen()
        proxy = await Proxy(stack, two.port).start()
        proxy.once(way, flip(at))
        with pytest.raises(PeerUnavailable):
            await one.transport.request_address(HOST, proxy.port, b"hello", 30.0)
        assert two.requests == []
        # The timeout is short, because some corrupted bytes make the other side wait. On a busy
        # machine even an intact handshake may exceed it.
        for _ in range(50):
            try:
                assert (
                    await one.transport.request_address(HOST, proxy.port, b"hello", 30.0)
                    == b"re: hello"
                )
                break
            except PeerUnavailable:
                continue
        assert two.requests == [b"hello"]

    run(check)


def test_no_text_crosses_the_network_readably(run: Run) -> None:
    async def check(stack: AsyncExitStack) -> None:
        one, two = Peer(stack, 1), await Peer(stack, 2).listen()
        proxy, recorded = await Proxy(stack, two.port).start(), bytearray()
        proxy.change = dict.fromkeys(("forth", "back"), lambda data: recorded.extend(data) or data)
        response = await one.transport.request_address(HOST, proxy.port, b"a secret", 30.0)
        assert response == b"re: a secret" and recorded and b"a secret" not in recorded

    run(check)


def test_a_recorded_connection_cannot_be_replayed(run: Run) -> None:
    async def check(stack: AsyncExitStack) -> None:
        one, two = Peer(stack, 1), await Peer(stack, 2).listen()
        proxy = await Proxy(stack, two.port).start()
        recorded: list[bytes] = []

        def record(data: bytes) -> bytes:
            recorded.append(data)
            return data

        proxy.change["forth"] = record
        await one.transport.request_address(HOST, proxy.port, b"pay", 30.0)
        _, writer = await asyncio.open_connection(HOST, two.port)
        for data in recorded:
            writer.write(data)
        await until(lambda: two.counters.handshakes_refused == 1, "the replay is refused")
        writer.transport.abort()
        assert two.requests == [b"pay"]

    run(check)


def test_identities_are_checked() -> None:
    for node, name in ((-1, "n"), (1 << 24, "n"), (0, "n" * 256)):
        with pytest.raises(ValueError, match=r"at most|in \[0"):
            PeerIdentity("", node, "s", name)
    with pytest.raises(ValueError, match="at most queue_bytes_max"):
        TransportLimits(frame_bytes_max=2000, queue_bytes_max=1000)
