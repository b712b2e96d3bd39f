"""Idle Raft groups quiesce, and wake for writes, reads and faults."""

import asyncio
from collections import Counter

import msgspec
import pytest

from context_node.cluster.nodes.rpc import RAFT, REPORT
from context_node.cluster.replication.engine import Engine
from context_node.control.placement.shard_ids import shard_for
from simulation.faults import Faults
from simulation.network import SimulatedTransport
from simulation.stories import find_leader, run_story, write
from simulation.validator import Validator
from simulation.world import ELECTION_TICKS, SHARDS, TICK_S, Life, World
from support.api.service_calls import history, message_texts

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


async def local_version(life: Life, version_min: int = 0) -> int:
    assert life.node is not None
    return int((await life.run(life.node.service.reads.get_context("c0", version_min))).version)


@pytest.mark.slow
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


@pytest.mark.slow
def test_a_write_costs_four_raft_messages_and_no_report() -> None:
    async def story(world: World, _validator: Validator, _faults: Faults) -> None:
        await write(world, 5)
        await until_quiesced(world)
        sent: Counter[bytes] = Counter()
        on_sent = world.network.on_sent

        def count(source: SimulatedTransport, node: int, payload: bytes) -> None:
            kind = payload[:1]
            sent[kind] += len(msgspec.msgpack.decode(payload[1:])) if kind == RAFT else 1
            on_sent(source, node, payload)

        world.network.on_sent = count
        await asyncio.sleep(100 * TICK_S)
        idle = sent.copy()
        sent.clear()
        writes = []
        for _ in range(100):
            writes.append(asyncio.create_task(write(world, 1)))
            await asyncio.sleep(TICK_S)
        await asyncio.gather(*writes)
        assert 4 * 100 <= sent[RAFT] <= 5 * 100
        assert sent[REPORT] <= 1.5 * idle[REPORT]

    run_story(story)


@pytest.mark.slow
def test_a_stream_or_a_minimum_version_on_a_follower_waits_for_no_tick(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def story(world: World, _validator: Validator, _faults: Faults) -> None:
        await write(world, 1)
        leader, _ = find_leader(world, shard_for("c0", SHARDS))
        streaming, reading = (life for life in world.lives if life is not leader)
        assert streaming.node is not None and reading.node is not None
        stream = await streaming.run(streaming.node.service.streams.subscribe("c0", -1))
        await until_quiesced(world)
        monkeypatch.setattr(Engine, "tick", lambda _: {})

        await write(world, 1, leader)

        await asyncio.sleep(ELECTION_S)
        assert [await local_version(life) for life in (streaming, reading)] == [2, 1]
        assert await local_version(reading, 2) == 2
        stream.close()

    run_story(story)


@pytest.mark.slow
def test_a_follower_applies_entries_together_at_its_next_tick(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def story(world: World, _validator: Validator, _faults: Faults) -> None:
        await write(world, 1)
        await until_quiesced(world)
        leader, _ = find_leader(world, shard_for("c0", SHARDS))
        follower = next(life for life in world.lives if life is not leader)
        with monkeypatch.context() as patch:
            patch.setattr(Engine, "tick", lambda _: {})
            for _ in range(5):
                await write(world, 1, leader)
            await asyncio.sleep(TICK_S)
            assert await local_version(follower) == 1
        await asyncio.sleep(3 * TICK_S)
        assert await local_version(follower) == 6

    run_story(story)


def test_h8_followers_apply_an_erasure_without_waiting_for_a_tick(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def story(world: World, _validator: Validator, _faults: Faults) -> None:
        await write(world, 1)
        await until_quiesced(world)
        leader, _ = find_leader(world, shard_for("c0", SHARDS))
        assert leader.node is not None
        monkeypatch.setattr(Engine, "tick", lambda _: {})

        erasures = leader.node.service.erasures
        erased = await leader.run(erasures.erase_message("c0", 1))
        await leader.run(leader.node.service.descendants.find("c0", ""))  # as the route does

        await asyncio.sleep(TICK_S)
        versions = sorted([await local_version(life) for life in world.lives])
        assert versions[1:] == [erased.version] * 2, "a majority, as the third may be slow"

    run_story(story)


@pytest.mark.slow
def test_s3_a_quiesced_group_replaces_a_silent_leader_as_soon_as_a_busy_one() -> None:
    async def story(world: World, _validator: Validator, _faults: Faults) -> None:
        await until_quiesced(world)
        life, replica = find_leader(world, 0)
        assert life.process is not None
        life.process.pause()
        began = asyncio.get_running_loop().time()
        await moved_on(world, 0, replica.group.term)
        took.append(asyncio.get_running_loop().time() - began)

    took: list[float] = []
    for seed in (1, 2, 3):
        run_story(story, seed)
    assert min(took) < 1.8 * ELECTION_S, took


@pytest.mark.slow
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
@pytest.mark.full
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


@pytest.mark.slow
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
@pytest.mark.full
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
