"""P4: every write gets a response while leaderships move, and a transfer that no node accepts does
not block the shard."""

import asyncio
import threading
from collections.abc import Awaitable, Callable, Iterable
from pathlib import Path
from typing import Any

import pytest

from context_node._native import sync_file
from context_node.cluster.nodes import moves
from context_node.cluster.replication.leadership_log import Loss
from context_node.cluster.replication.pending import Proposal
from context_node.cluster.replication.replica import Replica
from context_node.cluster.replication.shards import SYSTEM_SHARD, NotShardLeader
from context_node.raft import MessageKind, peek_message
from context_node.state.api.errors import OutcomeUnknown, Unavailable
from context_node.state.api.requests import Append
from support.api.service_calls import history, message, message_texts
from support.nodes.clusters import TestCluster, cluster_admin, cluster_parts, until
from support.nodes.in_process import NodeLife, run

WRITES = 16


class SlowDisks:
    """Holds back the syncs of some nodes, so that they do not have the entries that they receive
    until `release`."""

    def __init__(self, nodes: Iterable[NodeLife]) -> None:
        self._may_end = threading.Event()
        self._may_end.set()
        for node in nodes:
            worker: Any = node.engine.writer._worker
            worker.sync = lambda file, outcome, worker=worker: worker.submit(
                lambda: self._sync(file), outcome
            )

    def _sync(self, file: int) -> None:
        self._may_end.wait()
        sync_file(file)

    def hold(self) -> None:
        self._may_end.clear()

    def release(self) -> None:
        self._may_end.set()


async def append_to(node: NodeLife, text: str) -> None:
    await node.service.appends.append("c", Append([message(text)], create=True))


async def transfer(cluster: TestCluster, shard: int, to: NodeLife) -> None:
    await cluster_admin(cluster.nodes[0]).transfer_leader(shard, cluster_parts(to).members.number)


def other_than(cluster: TestCluster, node: NodeLife) -> NodeLife:
    """Some node other than this one."""
    return cluster.nodes[cluster.nodes.index(node) - 1]


def stop_ticks(node: NodeLife) -> None:
    next(task for task in node.node.tasks.running if task.get_name() == "ticks").cancel()


# --- pending writes ---------------------------------------------------------------------------


async def write_and_hand_over(
    cluster: TestCluster, leave: Callable[[NodeLife], Awaitable[None]]
) -> None:
    """Make a leader give up its leadership while only its successor has the pending writes on
    disk."""
    leader = await cluster.leader(0)
    successor = other_than(cluster, leader)
    other = next(node for node in cluster.nodes if node not in (leader, successor))
    await append_to(leader, "first")
    # No timeout and no slow disk may interfere on a slow machine.
    leader.engine.replicas[0].election_ticks = 1_000
    for node in cluster.nodes:
        node.engine.disk._limit_s = 0.0
    # So that the leader has only the leadership of shard 0 to transfer when it stops.
    await transfer(cluster, SYSTEM_SHARD, successor)
    await until(cluster.is_quiet)
    handed_over = leader.engine.leaderships.lost[Loss.HANDED_OVER]
    texts = [f"text {number}" for number in range(WRITES)]

    async def has_successor_all() -> bool:
        led = leader.engine.replicas[0]
        matches = {one.replica_id: one.match_index for one in led.group.status().progress}
        return (
            led.in_flight == WRITES
            and matches.get(successor.engine.replicas[0].group.replica_id) == led.group.last_index
        )

    async def leads_no_more() -> bool:
        return not leader.engine.replicas[0].group.is_leader

    disks = SlowDisks((leader, other))
    disks.hold()
    try:
        writes = [
            asyncio.create_task(append_to(other if number % 2 else leader, text))
            for number, text in enumerate(texts)
        ]
        await until(has_successor_all)
        leaving = asyncio.create_task(leave(leader))
        await until(leads_no_more)
        ticks = leader.engine.replicas[0].ticks

        async def still_ticks() -> bool:
            return leader.engine.replicas[0].ticks > ticks + 3

        await until(still_ticks)
        assert leader.engine.leaderships.lost[Loss.HANDED_OVER] == handed_over + 1
        assert not any(write.done() for write in writes), (
            "a write was acknowledged before a majority had it"
        )
    finally:
        disks.release()
    await asyncio.gather(*writes, leaving)
    await cluster.leader(0)
    await until(cluster.is_quiet)
    for node in cluster.alive:
        assert sorted(message_texts(await history(node.service, "c"))) == sorted(["first", *texts])
    await cluster.stop()


@pytest.mark.slow
def test_p4_pending_writes_succeed_after_a_leader_transfer(tmp_path: Path) -> None:
    """The new leader has them in its log and commits them, so no client notices the transfer."""

    async def check() -> None:
        cluster = await TestCluster(tmp_path, shards=1).start(3)
        await write_and_hand_over(
            cluster, lambda leader: transfer(cluster, 0, other_than(cluster, leader))
        )

    run(check())


def test_p4_pending_writes_succeed_when_their_node_stops(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Enough time on a slow machine.
    monkeypatch.setattr(moves, "HAND_OVER_S", 60.0)

    async def check() -> None:
        cluster = await TestCluster(tmp_path, shards=1).start(3)
        await write_and_hand_over(cluster, lambda leader: leader.stop())

    run(check())


@pytest.mark.slow
def test_p4_a_replica_that_becomes_the_only_member_keeps_ticking(tmp_path: Path) -> None:
    """The other replicas may be removed while this follower is stalled. It must tick to respond to
    pending writes and to start an election."""

    async def check() -> None:
        cluster = await TestCluster(tmp_path, shards=1).start(3)
        leader = await cluster.leader(0)
        engine = next(node for node in cluster.nodes if node is not leader).engine
        alone = engine.replicas[0]
        alone.has_peers = False
        ticks = alone.ticks

        async def has_ticked() -> bool:
            engine.wake([0])
            return alone.ticks > ticks + 3

        await until(has_ticked)
        alone.has_peers = True
        await cluster.stop()

    run(check())


def test_p4_a_single_node_responds_to_a_write_that_its_log_lost(tmp_path: Path) -> None:
    """The write was proposed in an earlier term, at an index that the log no longer has."""

    async def check() -> None:
        cluster = await TestCluster(tmp_path, shards=1).start(1)
        alone = cluster.nodes[0].engine.replicas[0]
        command: Any = None
        result: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        alone._proposals.add(alone.group.last_index + 7, Proposal(1, command, 1, result))
        alone._proposals.note_step_down(alone.ticks)
        with pytest.raises(OutcomeUnknown):
            await result
        await cluster.stop()

    run(check())


# --- transfers that fail ----------------------------------------------------------------------


def lose_transfers(node: NodeLife, count: int) -> None:
    """Lose the first `count` transfers that this node begins."""
    losses = iter(range(count))
    hand_over = node.engine.hand_over
    node.engine.hand_over = lambda replica, to: (
        next(losses, None) is None and hand_over(replica, to)
    )


def count_transfers(node: NodeLife) -> list[int]:
    """A list that gets the target replica of each transfer that this node begins from now on."""
    begun: list[int] = []
    hand_over = node.engine.hand_over

    def counting(replica: Replica, to: int) -> bool:
        is_begun = hand_over(replica, to)
        begun.extend([to] * is_begun)
        return is_begun

    node.engine.hand_over = counting  # type: ignore[method-assign]
    return begun


def ignore_transfers(node: NodeLife) -> None:
    """Drop the messages that ask this node to take over a leadership."""
    receive = node.engine.receive

    def filtered(sender: int, messages: Iterable[tuple[int, bytes]]) -> None:
        receive(
            sender,
            [each for each in messages if peek_message(each[1])[0] != MessageKind.TIMEOUT_NOW],
        )

    node.engine.receive = filtered  # type: ignore[method-assign]


@pytest.mark.slow
@pytest.mark.parametrize("reason", ["the node stops", "an administrator asks"])
def test_p4_a_lost_transfer_is_tried_again(tmp_path: Path, reason: str) -> None:
    async def check() -> None:
        cluster = await TestCluster(tmp_path, shards=1).start(3)
        leader = await cluster.leader(0)
        led, leaderships = leader.engine.replicas[0], leader.engine.leaderships
        await transfer(cluster, SYSTEM_SHARD, other_than(cluster, leader))
        handed_over = leaderships.lost[Loss.HANDED_OVER]
        lose_transfers(leader, 3)
        if reason == "the node stops":
            await leader.stop()
        else:
            await transfer(cluster, 0, other_than(cluster, leader))
            assert not led.group.is_leader
        assert leaderships.lost[Loss.HANDED_OVER] == handed_over + 1
        await cluster.stop()

    run(check())


@pytest.mark.slow
@pytest.mark.parametrize(("target", "attempts"), [("dead", 1), ("deaf", moves.TRANSFER_ATTEMPTS)])
def test_p4_a_shard_takes_writes_while_transfers_of_its_leadership_fail(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, target: str, attempts: int
) -> None:
    """Raft refuses writes during a transfer, so a failing one must not be repeated without end."""
    if target == "dead":
        monkeypatch.setattr(moves, "TRANSFER_TIMEOUT_S", 3.0)

    async def check() -> None:
        cluster = await TestCluster(tmp_path, shards=1).start(3)
        for node in cluster.nodes:
            node.engine.disk._limit_s = 0.0
        leader = await cluster.leader(0)
        other = other_than(cluster, leader)
        await append_to(leader, "first")
        number, begun = cluster_parts(other).members.number, count_transfers(leader)
        if target == "dead":
            await other.kill()
        else:
            ignore_transfers(other)
        transferring = asyncio.create_task(
            cluster_parts(leader).leader_transfers.transfer_leader(0, number)
        )
        written = 0
        while not transferring.done():
            await append_to(leader, f"text {written}")
            written += 1
            await asyncio.wait([transferring], timeout=0.02)
        with pytest.raises(Unavailable, match="did not take over"):
            await transferring
        assert written
        assert len(begun) <= attempts if target == "dead" else len(begun) == attempts
        await cluster.stop()

    run(check())


@pytest.mark.slow
def test_a_transfer_fails_if_the_leader_stops_before_it_ends(tmp_path: Path) -> None:
    async def check() -> None:
        cluster = await TestCluster(tmp_path, shards=1).start(3)
        leader = await cluster.leader(0)
        other = other_than(cluster, leader)
        ignore_transfers(other)
        begun = count_transfers(leader)
        transferring = asyncio.create_task(
            cluster_parts(leader).leader_transfers.transfer_leader(
                0, cluster_parts(other).members.number
            )
        )

        async def has_begun() -> bool:
            return bool(begun)

        await until(has_begun)
        leader.engine.replicas[0].fail("It stopped.")
        with pytest.raises(NotShardLeader):
            await transferring
        await cluster.stop()

    run(check())


@pytest.mark.slow
def test_a_transfer_times_out_without_ticks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A node with a full disk does not tick, so Raft never aborts the transfer."""
    monkeypatch.setattr(moves, "TRANSFER_TIMEOUT_S", 1.0)

    async def check() -> None:
        cluster = await TestCluster(tmp_path, shards=1).start(3)
        leader = await cluster.leader(0)
        other = other_than(cluster, leader)
        for node in cluster.nodes:
            stop_ticks(node)
        ignore_transfers(other)
        with pytest.raises(Unavailable, match="did not take over"):
            await cluster_parts(leader).leader_transfers.transfer_leader(
                0, cluster_parts(other).members.number
            )
        assert leader.engine.replicas[0].group.status().transferee
        for node in cluster.nodes:
            await node.kill()

    run(check())
