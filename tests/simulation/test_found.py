"""Faults that the simulation found, as short regression tests."""

import asyncio
from typing import Any

import pytest

from context_node.cluster.nodes.rpc import ReportedShard
from context_node.cluster.replication.engine import Engine
from context_node.raft import MessageKind, peek_message
from context_node.storage.errors import DiskFull
from simulation.faults import Faults
from simulation.network import SimulatedTransport
from simulation.run import is_whole, picture
from simulation.stories import run_story, write
from simulation.validator import Validator
from simulation.world import SHARDS, World, decode_raft


@pytest.mark.slow
def test_a_lost_announcement_of_a_snapshot_is_repeated() -> None:
    """Raft sends nothing to a follower after it has announced a snapshot to it, so the announcement
    must be repeated if it is lost."""
    lost = 0

    async def story(world: World, validator: Validator, faults: Faults) -> None:
        victim = world.lives[2]
        victim.lose_process()
        await asyncio.sleep(2)
        await write(world, 60)
        await faults._checkpoint()
        await asyncio.sleep(1)
        deliver = SimulatedTransport._deliver

        def lose_announcements(
            self: SimulatedTransport, link: Any, payload: bytes, bulk: bool
        ) -> None:
            nonlocal lost
            if payload[:1] == b"R" and any(
                peek_message(each)[0] == MessageKind.SNAPSHOT
                for _, each in decode_raft(payload[1:])
            ):
                lost += 1
                return
            deliver(self, link, payload, bulk)

        SimulatedTransport._deliver = lose_announcements  # type: ignore[method-assign]
        try:
            victim.start()
            await asyncio.sleep(3)
        finally:
            SimulatedTransport._deliver = deliver  # type: ignore[method-assign]
        await world.until(
            lambda: is_whole(world, validator, faults), 60, "LIVENESS", lambda: picture(world)
        )

    # The seed decides which replicas need a snapshot.
    for seed in (1, 2, 3):
        run_story(story, seed)
    assert lost


@pytest.mark.slow
def test_an_installed_snapshot_stays_if_the_disk_is_full_right_after() -> None:
    """The log names the new snapshot durably, and the next commit fails because the disk is full.
    The node must restart from the state that the log names."""

    async def story(world: World, validator: Validator, faults: Faults) -> None:
        victim = world.lives[2]
        victim.lose_process()
        await asyncio.sleep(2)
        await write(world, 60)
        await faults._checkpoint()
        await asyncio.sleep(1)
        finish = Engine.log_job
        failed: list[Engine] = []

        async def finish_and_fail(engine: Engine, job: Any) -> None:
            await finish(engine, job)
            if victim.node is not None and engine is victim.node.store.engine and not failed:
                failed.append(engine)
                victim.excuse = "its disk was filled"
                engine.fail(DiskFull("log.db", "commit", "no space"))

        Engine.log_job = finish_and_fail  # type: ignore[assignment]
        try:
            victim.start()
            await world.until(
                lambda: bool(failed), 60, "STORY", lambda: "no snapshot was installed"
            )
        finally:
            Engine.log_job = finish  # type: ignore[method-assign]
        await world.until(
            lambda: is_whole(world, validator, faults), 60, "LIVENESS", lambda: picture(world)
        )

    for seed in (1, 2, 3):
        run_story(story, seed)


def test_a_removed_replica_waits_for_a_node_that_starts_over() -> None:
    """A leader reports that the node is no member any more, and right then its disk is full."""

    async def story(world: World, validator: Validator, faults: Faults) -> None:
        await asyncio.sleep(2)
        victim = world.lives[2]
        assert victim.node is not None and victim.node.cluster is not None
        engine = victim.node.store.engine
        assert engine is not None and engine.replicas[0].applied_index
        victim.excuse = "its disk was filled"
        conf_changes = victim.node.cluster.conf_changes

        async def hear_and_fail() -> None:
            conf_changes._drop_if_removed(1, ReportedShard(0, 99, 1 << 40, (), 0))
            engine.fail(DiskFull("log.db", "commit", "no space"))

        await victim.run(hear_and_fail())
        await world.until(
            lambda: is_whole(world, validator, faults), 60, "LIVENESS", lambda: picture(world)
        )

    run_story(story, 1)


@pytest.mark.slow
def test_groups_find_a_leader_after_a_lost_disk_and_a_power_cut_of_all_others() -> None:
    """A configuration counts once it is applied. A quiet group may never have written the commit
    index of its newest configuration. Its members would then restart with the configuration before
    it, and could need the lost disk for a majority."""

    async def story(world: World, validator: Validator, faults: Faults) -> None:
        await asyncio.sleep(2)
        await faults._lose_disk()
        lost = next(life for life in world.lives if "." in life.name)
        others = [life for life in world.lives if life is not lost]
        for life in others:
            life.lose_power()
        for life in others:
            life.start()

        def are_led() -> bool:
            leading = [
                replica.shard
                for life in others
                for replica in life.replicas
                if replica.failure is None and replica.group.is_leader
            ]
            return len(set(leading)) == SHARDS + 1

        await world.until(are_led, 60, "LIVENESS", lambda: picture(world))

    for seed in (1, 2, 3):
        run_story(story, seed)
