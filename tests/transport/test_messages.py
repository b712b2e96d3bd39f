"""One-way messages between nodes: order, priorities and full queues."""

import asyncio
import os
from contextlib import AsyncExitStack
from typing import Any

import pytest

from context_node.cluster.transport.frames import PeerUnavailable, TransportLimits
from context_node.cluster.transport.handshake import PeerIdentity
from support.cluster.peers import Peer, pair, pair_through_proxy
from support.machine.loops import Run
from support.machine.waiting import until


@pytest.mark.slow
def test_messages_arrive_complete_and_in_order(run: Run) -> None:
    async def check(stack: AsyncExitStack) -> None:
        one, two = await pair(stack)
        said = [os.urandom(size) for size in (0, 1, 20_000_000, 3, 100_000, 20_000_001, 0)]
        for payload in said:
            assert one.transport.send(2, payload)
        await until(lambda: len(two.messages) == len(said), "all messages arrive")
        assert two.messages == said
        assert two.senders[0] == one.transport.identity
        assert one.counters.items_out >= len(said) and two.counters.bytes_in >= 40_000_001

    run(check)


def test_the_messages_of_one_turn_are_sent_in_one_write(run: Run) -> None:
    async def check(stack: AsyncExitStack) -> None:
        one, two, proxy = await pair_through_proxy(stack)
        before = proxy.chunks["forth"]
        said = [f"message {number}".encode() for number in range(1000)]
        for payload in said:
            assert one.transport.send(2, payload)
        await until(lambda: len(two.messages) == len(said), "all messages arrive")
        assert two.messages == said
        assert proxy.chunks["forth"] - before <= 5, "a write each would come in hundreds of pieces"

    run(check)


@pytest.mark.slow
def test_control_messages_overtake_waiting_bulk_messages(run: Run) -> None:
    async def check(stack: AsyncExitStack) -> None:
        one, two, proxy = await pair_through_proxy(stack)
        proxy.open.clear()
        sent = refused = 0
        # The queue is refused this many times in a row, so the sockets on the way are full too.
        while refused < 100:
            if one.transport.send(2, b"%d" % sent + bytes(1 << 20), bulk=True):
                sent, refused = sent + 1, 0
            else:
                refused += 1
                await asyncio.sleep(0.001)
        assert one.transport.send(2, b"first")
        assert one.transport.send(2, b"second")
        written = one.counters.items_out
        assert written < sent and one.counters.dropped >= 100
        proxy.open.set()
        await until(lambda: len(two.messages) == sent + 2, "everything arrives", 30.0)
        assert two.messages.index(b"first") <= written
        assert two.messages.index(b"second") == two.messages.index(b"first") + 1
        bulk = [int(message.rstrip(b"\0")) for message in two.messages if len(message) > 1000]
        assert bulk == list(range(sent))

    run(check)


def test_a_full_queue_refuses_messages_and_loses_none(run: Run) -> None:
    async def check(stack: AsyncExitStack) -> None:
        limits = TransportLimits(frame_bytes_max=1 << 16, queue_bytes_max=1 << 20)
        one, two = await pair(stack, limits=limits)
        taken = [
            number
            for number in range(40)
            if one.transport.send(2, bytes((number,)) * (1 << 16), bulk=number % 2 == 0)
        ]
        assert taken == list(range(16))
        assert one.counters.dropped == 24
        with pytest.raises(PeerUnavailable):
            await one.ask(two, b"no room for this either")
        await until(lambda: len(two.messages) == 16, "the accepted messages arrive")
        assert one.transport.send(2, b"room again")

    run(check)


def test_messages_without_a_connection_are_dropped(run: Run) -> None:
    async def check(stack: AsyncExitStack) -> None:
        one = Peer(stack, 1)
        assert not one.transport.send(2, b"hello")
        assert not one.transport.is_connected(2)
        assert one.counters.dropped == 1
        one.transport.forget(2)

    run(check)


def test_a_failing_message_handler_closes_the_connection(run: Run) -> None:
    async def check(stack: AsyncExitStack) -> None:
        errors: list[dict[str, Any]] = []
        asyncio.get_running_loop().set_exception_handler(
            lambda _loop, context: errors.append(context)
        )
        taken: list[bytes] = []

        def take(_peer: PeerIdentity, payload: bytes) -> None:
            if payload == b"bad":
                raise RuntimeError("cannot take this")
            taken.append(payload)

        one, two = Peer(stack, 1), await Peer(stack, 2, on_message=take).listen()
        await one.dial(two)
        for payload in (b"good", b"bad", b"behind"):
            one.transport.send(2, payload)
        await until(lambda: (2, False) in one.changes, "the connection is closed")
        assert taken == [b"good"]
        assert [str(context["exception"]) for context in errors] == ["cannot take this"]
        await until(lambda: one.transport.send(2, b"next"), "it is connected again")
        await until(lambda: taken == [b"good", b"next"], "messages flow again")

    run(check)
