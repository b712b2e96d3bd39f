"""Requests between nodes: responses, failures and limits."""

import asyncio
import os
from contextlib import AsyncExitStack

import pytest

from context_node.cluster.transport.frames import (
    PeerLost,
    PeerRefused,
    PeerUnavailable,
    TransportLimits,
)
from context_node.cluster.transport.handshake import PeerIdentity
from support.cluster.peers import CLUSTER, HOST, Peer, pair, pair_through_proxy
from support.machine.loops import Run
from support.machine.waiting import until


def test_each_request_gets_its_own_response(run: Run) -> None:
    async def check(stack: AsyncExitStack) -> None:
        slow = asyncio.Event()

        async def respond(peer: PeerIdentity, payload: bytes) -> bytes:
            if payload == b"slow":
                await slow.wait()
            else:
                slow.set()
            return payload * 2 + peer.name.encode()

        one, two = await pair(stack, on_request=respond)
        big = os.urandom(3_000_000)
        responses = await asyncio.gather(
            one.ask(two, b"slow"), one.ask(two, b"fast"), one.ask(two, big)
        )
        assert responses == [b"slowslownode-1", b"fastfastnode-1", big * 2 + b"node-1"]

    run(check)


def test_a_failing_request_handler_refuses_the_request(run: Run) -> None:
    async def check(stack: AsyncExitStack) -> None:
        async def respond(_peer: PeerIdentity, payload: bytes) -> bytes:
            if payload == b"large":
                return bytes(1 << 16)
            raise KeyError if payload == b"bare" else RuntimeError("not on a Sunday")

        limits = TransportLimits(frame_bytes_max=1000)
        one, two = await pair(stack, on_request=respond, limits=limits)
        for payload, why in (
            (b"", "not on a Sunday"),
            (b"bare", "KeyError"),
            (b"large", "larger than a frame"),
        ):
            with pytest.raises(PeerRefused, match=why):
                await one.ask(two, payload)
        assert one.transport.is_connected(2)

    run(check)


def test_a_request_to_an_unreachable_peer_is_unavailable(run: Run) -> None:
    async def check(stack: AsyncExitStack) -> None:
        one, two = Peer(stack, 1), await Peer(stack, 2).listen()
        await two.transport.close()
        one.transport.connect(2, HOST, two.port, two.store)
        for node in (2, 3):
            with pytest.raises(PeerUnavailable):
                await one.transport.request(node, b"hello", 30.0)
        assert one.changes == []

    run(check)


def test_a_broken_connection_loses_its_pending_requests(run: Run) -> None:
    async def check(stack: AsyncExitStack) -> None:
        never = asyncio.Event()

        async def respond(_peer: PeerIdentity, _payload: bytes) -> bytes:
            await never.wait()
            return b""

        one, two, proxy = await pair_through_proxy(stack, on_request=respond)
        asking = asyncio.create_task(one.ask(two, b"hello"))
        await until(lambda: two.requests == [b"hello"], "the request is being handled")
        proxy.cut()
        with pytest.raises(PeerLost):
            await asking
        await until(
            lambda: one.changes == [(2, True), (2, False), (2, True)], "it is connected again"
        )
        asking = asyncio.create_task(one.ask(two, b"again"))
        await until(lambda: len(two.requests) == 2, "the request is being handled")
        one.transport.forget(2)
        with pytest.raises(PeerLost, match="forgotten"):
            await asking

    run(check)


def test_a_late_response_is_ignored(run: Run) -> None:
    async def check(stack: AsyncExitStack) -> None:
        late = asyncio.Event()

        async def respond(_peer: PeerIdentity, payload: bytes) -> bytes:
            if payload == b"late":
                await late.wait()
            return payload

        one, two = await pair(stack, on_request=respond)
        with pytest.raises(PeerLost, match=r"0\.02 s"):
            await one.ask(two, b"late", 0.02)
        received = one.counters.items_in
        late.set()
        await until(lambda: one.counters.items_in > received, "the late response arrives")
        assert await one.ask(two, b"next") == b"next"
        assert one.changes == [(2, True)] and one.messages == []

    run(check)


@pytest.mark.slow
@pytest.mark.full
def test_an_unsent_request_is_unavailable_after_its_timeout(run: Run) -> None:
    async def check(stack: AsyncExitStack) -> None:
        one, two, proxy = await pair_through_proxy(stack)
        proxy.open.clear()
        sent = refused = 0
        while refused < 100:
            # One byte above 1 MiB, so that a small frame still fits when this one does not.
            if one.transport.send(2, bytes((1 << 20) + 1), bulk=True):
                sent, refused = sent + 1, 0
            else:
                refused += 1
                await asyncio.sleep(0.001)
        with pytest.raises(PeerUnavailable):
            await one.ask(two, b"too late", 0.02)
        proxy.open.set()
        await until(lambda: len(two.messages) == sent, "the rest arrives", 30.0)
        assert await one.ask(two, b"in time") == b"re: in time"
        assert two.requests == [b"in time"]

    run(check)


def test_too_many_concurrent_requests_are_refused(run: Run) -> None:
    async def check(stack: AsyncExitStack) -> None:
        done = asyncio.Event()

        async def respond(_peer: PeerIdentity, payload: bytes) -> bytes:
            await done.wait()
            return payload

        one, two = await pair(stack, on_request=respond, limits=TransportLimits(requests_max=2))
        asking = [asyncio.create_task(one.ask(two, b"%d" % number)) for number in range(2)]
        await until(lambda: len(two.requests) == 2, "both are being handled")
        with pytest.raises(PeerRefused, match="busy"):
            await one.ask(two, b"2")
        done.set()
        assert await asyncio.gather(*asking) == [b"0", b"1"]
        assert await one.ask(two, b"3") == b"3"

    run(check)


def test_a_handler_continues_when_its_peer_disconnects(run: Run) -> None:
    async def check(stack: AsyncExitStack) -> None:
        go_on = asyncio.Event()
        finished: list[bytes] = []

        async def respond(_peer: PeerIdentity, payload: bytes) -> bytes:
            await go_on.wait()
            finished.append(payload)
            return payload

        one, two = await pair(stack, on_request=respond)
        asking = asyncio.create_task(one.ask(two, b"write this"))
        await until(lambda: len(two.requests) == 1, "the request is being handled")
        await one.transport.close()
        with pytest.raises(PeerLost):
            await asking
        go_on.set()
        await until(lambda: finished == [b"write this"], "the handler ends")

    run(check)


def test_a_request_can_go_to_an_address_without_a_node_number(run: Run) -> None:
    async def check(stack: AsyncExitStack) -> None:
        one, two = Peer(stack, 0, cluster=""), await Peer(stack, 2).listen()
        assert (
            await one.transport.request_address(HOST, two.port, b"take me in", 30.0)
            == b"re: take me in"
        )
        one.transport.identity = PeerIdentity(CLUSTER, 7, one.store, "node-7")
        await one.dial(two)
        one.transport.send(2, b"hello")
        await until(lambda: two.senders == [one.transport.identity], "the new identity is used")
        await two.transport.close()
        with pytest.raises(PeerUnavailable):
            await one.transport.request_address(HOST, two.port, b"anyone?", 30.0)
        for host, port in ((HOST, 70_000), ("a..b", 1), (f"{'x' * 70}.invalid", 1)):
            with pytest.raises(PeerUnavailable):
                await one.transport.request_address(host, port, b"anyone?", 30.0)

    run(check)
