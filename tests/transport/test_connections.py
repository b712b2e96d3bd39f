"""Connections between nodes: reconnecting, silence, new addresses and closing."""

import asyncio
import os
from contextlib import AsyncExitStack
from typing import Any

import pytest

from context_node.base.security.cluster_secrets import ClusterSecrets
from context_node.cluster.transport.frames import PeerLost, PeerUnavailable, TransportLimits
from context_node.cluster.transport.handshake import PeerIdentity
from context_node.cluster.transport.mesh import Transport
from support.cluster.peers import CLUSTER, FAST, HOST, SECRET, Peer, Proxy, pair, pair_through_proxy
from support.machine.loops import Run
from support.machine.ports import free_port
from support.machine.waiting import until


def test_a_node_reconnects_after_its_peer_restarts(run: Run) -> None:
    async def check(stack: AsyncExitStack) -> None:
        one, two = await pair(stack)
        await two.transport.close()
        await until(lambda: one.changes == [(2, True), (2, False)], "the end is noticed")
        assert not one.transport.send(2, b"no connection")
        second = await Peer(stack, 2).listen(two.port)
        await until(
            lambda: one.changes == [(2, True), (2, False), (2, True)], "it is connected again"
        )
        assert await one.ask(second, b"hello") == b"re: hello"

    run(check)


@pytest.mark.slow
def test_a_silent_connection_is_replaced(run: Run) -> None:
    async def check(stack: AsyncExitStack) -> None:
        watchful = TransportLimits(keepalive_s=0.02, silence_s=1.0, reconnect_min_s=0.005)
        one, two, proxy = await pair_through_proxy(stack, limits=watchful)
        seen = one.counters.items_in
        await until(
            lambda: one.counters.items_in > seen + 20, "pings keep an idle connection alive"
        )
        assert one.changes == [(2, True)]
        proxy.black_hole()
        await until(
            lambda: one.changes == [(2, True), (2, False), (2, True)], "the silence is noticed"
        )
        assert await one.ask(two, b"hello") == b"re: hello"

    run(check)


def test_a_peer_that_does_not_respond_differs_from_one_that_cannot_be_reached(run: Run) -> None:
    async def check(stack: AsyncExitStack) -> None:
        limits = TransportLimits(
            keepalive_s=0.02, silence_s=0.2, handshake_timeout_s=0.2, reconnect_min_s=0.005
        )
        one, two, proxy = await pair_through_proxy(stack, limits=limits)
        proxy.open.clear()
        for expected in ("sent nothing", "the handshake took too long"):
            await until(
                lambda expected=expected: expected in one.transport.absence(2).why,
                "the reason is known",
            )
            assert one.transport.absence(2).is_silent, "its machine accepts connections"
        proxy.open.set()
        await until(lambda: one.transport.is_connected(2), "it responds again")
        one.transport.connect(2, HOST, free_port(), two.store)
        await until(lambda: "cannot reach" in one.transport.absence(2).why, "the rejection")
        assert not one.transport.absence(2).is_silent

    run(check)


def test_an_incomplete_frame_closes_the_connection_in_the_end(run: Run) -> None:
    async def check(stack: AsyncExitStack) -> None:
        limits = TransportLimits(keepalive_s=0.02, silence_s=60.0, frame_s=0.2)
        one, two = (
            Peer(stack, 1, limits=TransportLimits(keepalive_s=0.02, silence_s=60.0)),
            await Peer(stack, 2, limits=limits).listen(),
        )
        proxy = await Proxy(stack, two.port).start()
        await one.dial(two, proxy.port)
        proxy.once("forth", lambda data: data[:2] + b"\x01" + data[3:])
        await until(lambda: (2, False) in one.changes, "the connection is closed")
        assert two.counters.bad_frames == 0

    run(check)


def test_connecting_is_idempotent_and_follows_a_new_address(run: Run) -> None:
    async def check(stack: AsyncExitStack) -> None:
        one, two = await pair(stack)
        three = await Peer(stack, 3).listen()
        for _ in range(3):
            one.transport.connect(2, HOST, two.port, two.store)
        assert one.transport.is_connected(2)
        one.transport.connect(2, HOST, three.port, "")
        assert not one.transport.is_connected(2)
        await until(
            lambda: one.changes == [(2, True), (2, False), (2, True)],
            "it is connected to the new address",
        )
        one.transport.send(2, b"hello")
        await until(lambda: three.messages == [b"hello"], "the new one gets it")
        one.transport.forget(2)
        assert not one.transport.is_connected(2)
        await until(lambda: one.changes[-1] == (2, False), "the end is reported")

    run(check)


def test_a_failing_on_peer_callback_does_not_stop_the_dialing(run: Run) -> None:
    async def check(stack: AsyncExitStack) -> None:
        errors: list[dict[str, Any]] = []
        asyncio.get_running_loop().set_exception_handler(
            lambda _loop, context: errors.append(context)
        )

        def refuse(_node: int, _connected: bool) -> None:
            raise RuntimeError("not now")

        two = await Peer(stack, 2).listen()
        one = Transport(
            PeerIdentity(CLUSTER, 1, "1", "one"),
            ClusterSecrets(None, SECRET),
            random_bytes=os.urandom,
            limits=FAST,
            on_message=lambda _peer, _payload: None,
            on_request=lambda _peer, payload: asyncio.sleep(0, payload),
            on_peer=refuse,
        )
        stack.push_async_callback(one.close)
        one.connect(2, HOST, two.port, two.store)
        await until(lambda: one.is_connected(2), "it is connected")
        assert await one.request(2, b"hello", 30.0) == b"re: hello"
        assert [str(context["exception"]) for context in errors] == ["not now"]

    run(check)


def test_close_ends_all_tasks_sockets_and_requests(run: Run) -> None:
    async def check(stack: AsyncExitStack) -> None:
        never = asyncio.Event()
        cancelled: list[bytes] = []

        async def respond(_peer: PeerIdentity, payload: bytes) -> bytes:
            try:
                await never.wait()
            finally:
                cancelled.append(payload)
            return b""

        one, two = await pair(stack, on_request=respond)
        await two.dial(await one.listen())
        accepted: list[asyncio.StreamWriter] = []
        silent = await asyncio.start_server(
            lambda _reader, writer: accepted.append(writer), HOST, 0
        )
        silent_port = silent.sockets[0].getsockname()[1]
        one.transport.connect(3, HOST, silent_port, "")
        one.transport.connect(4, HOST, 1, "")
        unauthenticated = (await asyncio.open_connection(HOST, one.port))[1]
        asking = [
            asyncio.create_task(one.ask(two, b"from one")),
            asyncio.create_task(two.ask(one, b"from two")),
        ]
        asking.append(
            asyncio.create_task(one.transport.request_address(HOST, silent_port, b"hello", 30.0))
        )
        await until(lambda: one.requests and two.requests, "both are being handled")
        one.transport.send(2, bytes(10_000_000), bulk=True)
        await one.transport.close()
        outcomes = await asyncio.gather(*asking, return_exceptions=True)
        assert [type(outcome) for outcome in outcomes] == [PeerLost, PeerLost, PeerUnavailable]
        assert cancelled == [b"from two"]
        await two.transport.close()
        await one.transport.close()
        assert cancelled == [b"from two", b"from one"]
        for writer in (unauthenticated, *accepted):
            writer.transport.abort()
        silent.close()
        await silent.wait_closed()
        assert asyncio.all_tasks() == {asyncio.current_task()}
        assert not one.transport.send(2, b"after the end")
        one.transport.connect(2, HOST, two.port, two.store)
        with pytest.raises(PeerUnavailable):
            await one.transport.request_address(HOST, two.port, b"after the end", 30.0)

    run(check)
