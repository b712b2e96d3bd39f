"""Frames between nodes: corrupted, repeated, oversized and split ones."""

import asyncio
import os
from contextlib import AsyncExitStack

import pytest

from context_node.cluster.transport.frames import (
    PART_BYTES,
    BadFrame,
    FrameCipher,
    FrameReader,
    FrameWriter,
    Item,
    Kind,
    Lanes,
    PeerLost,
    PeerUnavailable,
    TransportLimits,
)
from support.cluster.peers import Peer, flip, pair_through_proxy
from support.machine.loops import Run
from support.machine.waiting import until


@pytest.mark.sampled
@pytest.mark.parametrize("at", [0, 2, 3, 4, 19, 20, 21, 25])
def test_a_corrupted_frame_is_never_delivered(run: Run, at: int) -> None:
    async def check(stack: AsyncExitStack) -> None:
        one, two, proxy = await pair_through_proxy(stack)
        proxy.once("forth", flip(at))
        one.transport.send(2, b"hello")
        # If the length has grown, the reader detects it only after further frames.
        await until(
            lambda: two.counters.bad_frames == 1 or not one.transport.send(2, bytes(100_000)),
            "it is found",
        )
        await until(
            lambda: two.counters.bad_frames == 1 and (2, False) in one.changes,
            "the connection is closed",
        )
        assert two.messages == []
        await until(lambda: one.transport.is_connected(2), "it is connected again")
        assert await one.ask(two, b"hello") == b"re: hello"
        proxy.once("back", flip(at and at + 1))
        asking = asyncio.create_task(one.ask(two, b"respond"))
        await until(lambda: len(two.requests) == 2, "it is asked")
        if at < 4:
            proxy.cut()
        with pytest.raises(PeerLost):
            await asking
        assert at < 4 or one.counters.bad_frames == 1

    run(check)


def test_a_repeated_frame_is_delivered_once(run: Run) -> None:
    async def check(stack: AsyncExitStack) -> None:
        one, two, proxy = await pair_through_proxy(stack)
        proxy.once("forth", lambda data: data * 2)
        one.transport.send(2, b"hello")
        await until(lambda: two.counters.bad_frames == 1, "the second is refused")
        assert two.messages == [b"hello"]

    run(check)


def test_an_oversized_frame_closes_the_connection(run: Run) -> None:
    async def check(stack: AsyncExitStack) -> None:
        one, two = (
            Peer(stack, 1),
            await Peer(stack, 2, limits=TransportLimits(frame_bytes_max=1000)).listen(),
        )
        await one.dial(two)
        assert one.transport.send(2, bytes(1000))
        assert one.transport.send(2, bytes(1100))
        await until(
            lambda: two.counters.bad_frames == 1 and (2, False) in one.changes,
            "the connection is closed",
        )
        assert two.messages == [bytes(1000)]
        await two.dial(await one.listen())
        assert not two.transport.send(1, bytes(1001))
        with pytest.raises(PeerUnavailable):
            await two.ask(one, bytes(1001))
        assert await two.ask(one, bytes(990)) == b"re: " + bytes(990)

    run(check)


def test_frames_are_read_from_pieces_of_any_size() -> None:
    writer = FrameWriter(bytes(32))
    said: list[list[Item]] = [
        [(Kind.MESSAGE, 0, b"")],
        [(Kind.REQUEST, 1 << 63, b"abc"), (Kind.PONG, 0, bytes(300))],
    ]
    wire = b"".join(map(writer.frame, said))
    for step in (1, 2, 21, 22, 400):
        reader = FrameReader(bytes(32), 300)
        got = [
            item for at in range(0, len(wire), step) for item in reader.feed(wire[at : at + step])
        ]
        assert got == said[0] + said[1] and not reader.is_partial


def test_a_bad_item_ends_the_frames_after_the_good_ones() -> None:
    good = (int(Kind.MESSAGE), 0, b"good")
    for bad, why in (
        ((77, 0, b""), "unknown kind 77"),
        ((int(Kind.MESSAGE), 0, bytes(301)), "length of 301"),
    ):
        found = FrameReader(bytes(32), 300).feed(FrameWriter(bytes(32)).frame([good, bad, good]))
        assert next(found) == good
        with pytest.raises(BadFrame, match=why):
            next(found)
    with pytest.raises(BadFrame, match="length"):
        list(FrameReader(bytes(32), 300).feed(bytes(21)))
    body = b"\xc1"
    noise = b"\x01\0\0\0" + FrameCipher(bytes(32)).seal(body)
    with pytest.raises(BadFrame, match="not a list of items"):
        list(FrameReader(bytes(32), 300).feed(noise))


@pytest.mark.parametrize("size", [PART_BYTES + 1, 3 * PART_BYTES])
def test_a_large_bulk_item_comes_in_parts_that_control_items_overtake(size: int) -> None:
    key, large = bytes(32), (Kind.RESPONSE, 7, os.urandom(size))
    lanes, writer, reader = Lanes(4 * size), FrameWriter(key), FrameReader(key, size)
    lanes.put(large, None, bulk=True)
    frames = [writer.frame([item for item, _ in lanes.take()])]
    lanes.put((Kind.MESSAGE, 0, b"vote"), None, bulk=False)
    while lanes:
        frames.append(writer.frame([item for item, _ in lanes.take()]))

    assert max(map(len, frames)) < PART_BYTES + 100
    assert list(reader.feed(b"".join(frames))) == [(Kind.MESSAGE, 0, b"vote"), large]
    with pytest.raises(BadFrame, match="invalid length"):
        list(FrameReader(key, size - 1).feed(b"".join(frames)))
