"""Idle Raft groups quiesce, and wake for writes, reads and faults."""

import asyncio
from collections import Counter

import pytest

from context_node.cluster.rpc import BEAT, RAFT, REPORT
from context_node.replication.shards import shard_for
from simulation.faults import Faults
from simulation.network import SimulatedTransport
from simulation.stories import find_leader, run_story, write
from simulation.validator import Validator
from simulation.world import ELECTION_TICKS, SHARDS, TICK_S, Life, World
from support.nodes.running_nodes import history, message_texts

ELECTION_S = ELECTION_TICKS * TICK_S


def all_quiesced(world: World) -> bool:
    return all(
        replica.is_quiesced for life in world.lives if life.is_serving for replica in life.replicas
    )


async def until_quiesced(world: World) -> None:
    await world.until(
        lambda: all_quiesced(world), 20, "LIVENESS", lambda: "some groups are not quiesced"
    )


async def moved_on(world: World, shard: int, term: int) -> None:
    def has_moved() -> bool:
        try:
            return find_leader(world, shard)[1].group.term > term
        except AssertionError:
            return False

    await world.until(
        has_moved, 6 * ELECTION_S, "LIVENESS", lambda: f"shard {shard} elected no new leader"
    )


def test_an_idle_cluster_sends_only_heartbeats_and_reports() -> None:
    async def story(world: World, _validator: Validator, _faults: Faults) -> None:
        await write(world, 20)
        await until_quiesced(world)
        sent: Counter[bytes] = Counter()
        on_sent = world.network.on_sent

        def count(source: SimulatedTransport, node: int, payload: bytes) -> None:
            sent[payload[:1]] += 1
            on_sent(source, node, payload)

        world.network.on_sent = count
        await asyncio.sleep(20)
        assert sent[RAFT] == 0
        assert all_quiesced(world)
        # A heartbeat every second tick and four reports a second, from each of three nodes to the
        # two others.
        assert sum(sent.values()) <= 6 * 20 * (1 / (2 * TICK_S) + 4) * 1.1

    run_story(story)


def test_writes_cause_no_reports_and_busy_groups_need_no_liveness_messages() -> None:
    async def story(world: World, _validator: Validator, _faults: Faults) -> None:
        await until_quiesced(world)
        sent: Counter[tuple[bytes, int]] = Counter()
        on_sent = world.network.on_sent

        def count(source: SimulatedTransport, node: int, payload: bytes) -> None:
            sent[payload[:1], source.identity.node] += 1
            on_sent(source, node, payload)

        world.network.on_sent = count
        await asyncio.sleep(5)
        idle = sent.copy()
        for seconds in (1, 5):  # The first second wakes the groups.
            sent.clear()
            end = asyncio.get_running_loop().time() + seconds
            while asyncio.get_running_loop().time() < end:
                await write(world, 8)
                await asyncio.sleep(4 * TICK_S)
        assert len({node for kind, node in sent if kind == BEAT}) == 1, "the system group is idle"
        assert all(sent[REPORT, node] <= 1.5 * idle[REPORT, node] for node in (1, 2, 3))

    run_story(story)


def test_a_write_and_a_read_wake_a_quiesced_group() -> None:
    async def story(world: World, _validator: Validator, _faults: Faults) -> None:
        await until_quiesced(world)
        for life in world.lives:
            await until_quiesced(world)
            await write(world, 5, life)
            await until_quiesced(world)
            node = life.node
            assert node is not None
            messages = await life.run(history(node.service, "c0"))
            assert message_texts(messages)

    run_story(story)


@pytest.mark.slow
def test_s3_a_quiesced_group_replaces_a_dead_leader() -> None:
    """A broken connection shows the death. If the process is paused or its machine isolated, the
    missing heartbeats do."""

    async def dies(world: World, _validator: Validator, _faults: Faults) -> None:
        await until_quiesced(world)
        life, replica = find_leader(world, 0)
        life.lose_power()
        await moved_on(world, 0, replica.group.term)

    async def pauses(world: World, _validator: Validator, _faults: Faults) -> None:
        await until_quiesced(world)
        life, replica = find_leader(world, 0)
        assert life.process is not None
        life.process.pause()
        await moved_on(world, 0, replica.group.term)
        life.process.resume()
        await asyncio.sleep(2 * ELECTION_S)
        await until_quiesced(world)
        assert (
            sum(
                each.shard == 0 and each.group.is_leader
                for one in world.lives
                for each in one.replicas
            )
            == 1
        )

    async def is_partitioned(world: World, _validator: Validator, _faults: Faults) -> None:
        await until_quiesced(world)
        life, replica = find_leader(world, 0)
        for other in world.lives:
            if other is not life:
                world.network.cuts |= {(life.host, other.host), (other.host, life.host)}
        await moved_on(world, 0, replica.group.term)
        world.network.heal()
        await asyncio.sleep(2 * ELECTION_S)
        await until_quiesced(world)

    for story in (dies, pauses, is_partitioned):
        for seed in (1, 2, 3):
            run_story(story, seed)


def test_a_member_that_missed_writes_catches_up_with_a_quiesced_group() -> None:
    async def story(world: World, _validator: Validator, _faults: Faults) -> None:
        follower = next(
            life
            for life in world.lives
            if life is not find_leader(world, shard_for("c1", SHARDS))[0]
        )
        follower.lose_process()
        other = next(life for life in world.lives if life is not follower)
        await asyncio.sleep(3 * ELECTION_S)
        await write(world, 10, other)
        await asyncio.sleep(6 * ELECTION_S)
        follower.start()
        await world.until(
            lambda: follower.is_ready, 30, "START", lambda: "the member did not start"
        )
        await until_quiesced(world)
        states = {
            (replica.shard, replica.applied_index, replica.group.commit)
            for life in world.lives
            for replica in life.replicas
        }
        assert len(states) == SHARDS + 1

    run_story(story)


@pytest.mark.slow
def test_a_restarted_member_wakes_a_quiesced_group() -> None:
    """The other members refuse it their votes, as they have a leader. But a member that refuses a
    vote wakes, and then the leader sends to all members again."""

    def is_whole(world: World) -> bool:
        """Whether every replica knows a leader, and has applied what the others have."""
        replicas = [replica for life in world.lives for replica in life.replicas]
        states = {(replica.shard, replica.applied_index) for replica in replicas}
        return len(replicas) == 3 * len(states) == 3 * (SHARDS + 1) and all(
            replica.group.leader_id for replica in replicas
        )

    async def comes_back(world: World, life: Life) -> None:
        await write(world, 10)
        await until_quiesced(world)
        life.lose_process()
        await asyncio.sleep(3 * ELECTION_S)
        life.start()
        await world.until(
            lambda: is_whole(world),
            30,
            "LIVENESS",
            lambda: "the restarted member hears from no leader",
        )

    async def first(world: World, _validator: Validator, _faults: Faults) -> None:
        await comes_back(world, world.lives[0])

    async def last(world: World, _validator: Validator, _faults: Faults) -> None:
        await comes_back(world, world.lives[2])

    for seed in (1, 2, 3):
        for story in (first, last):
            run_story(story, seed)
