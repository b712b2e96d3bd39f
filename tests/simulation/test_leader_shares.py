"""Leaders stay even while a cluster grows from three nodes to five, and shrinks again."""

import asyncio
from functools import partial
from operator import methodcaller

import msgspec
import pytest

from context_node.control.admin import balancer
from simulation.administrator import Administrator
from simulation.faults import Faults
from simulation.stories import run_story
from simulation.validator import Validator
from simulation.world import Life, World
from support.cluster.leader_shares import EXCESS_S_MAX, excess, longest_excess_s

ROUND_S = 0.5
"""About the time between two reconciles of the operator."""


@pytest.mark.slow
def test_no_node_leads_much_more_than_its_share(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("simulation.world.SHARDS", 32)

    async def story(world: World, validator: Validator, _faults: Faults) -> None:
        administrator = Administrator(world, validator)

        async def balance(*, only_needed: bool) -> float:
            samples = []
            for _ in range(200):
                view = msgspec.to_builtins(await administrator.get_cluster())
                samples.append((world.loop.time(), excess(view)))
                turn = partial(balancer.turn, moves_max=4, only_needed=only_needed)
                planned = await administrator.step(turn)
                if planned and not (planned.steps or planned.moves_left):
                    return longest_excess_s(samples)
                await asyncio.sleep(ROUND_S)
            raise AssertionError("The replicas are still moving.")

        await balance(only_needed=False)
        for index in (3, 4):
            world.lives.append(life := Life(world, index))
            life.join = ("n0:1",)
            life.start()
        await world.until(lambda: all(at.is_registered for at in world.lives), 20, "LIVENESS", str)
        up_s = await balance(only_needed=False)
        for number in (4, 5):
            await administrator.step(methodcaller("mark_node", number, draining=True))
        down_s = await balance(only_needed=True)

        print(f"Above 1.5 times the share: {up_s:.1f} s from 3 to 5, {down_s:.1f} s from 5 to 3")
        assert max(up_s, down_s) <= EXCESS_S_MAX

    run_story(story)
