"""Runs a test on a healthy simulated cluster of three nodes that the validator watches."""

from collections.abc import Callable, Coroutine
from typing import Any

from context_node.cluster.replication.replica import Replica
from context_node.state.api.requests import Append
from simulation.faults import Faults
from simulation.loop import SimulatedLoop, run_simulated
from simulation.run import form
from simulation.validator import Validator
from simulation.watching import watching
from simulation.world import Life, World
from support.api.service_calls import message


def run_story(
    story: Callable[[World, Validator, Faults], Coroutine[Any, Any, None]], seed: int = 1
) -> None:
    """Form a cluster of three nodes, then run `story` on it."""
    loop = SimulatedLoop(seed)
    validator = Validator(loop)
    world = World(loop, validator)

    async def run() -> None:
        await form(world, 3)
        await story(world, validator, Faults(world, validator))

    try:
        with watching(validator):
            run_simulated(loop, run())
    finally:
        world.close()


async def write(world: World, count: int, life: Life | None = None) -> None:
    """Append `count` messages to five contexts through one node, by default the first."""
    life = life or world.lives[0]
    node = life.node
    assert node is not None
    for number in range(count):
        await life.run(
            node.service.appends.append(
                f"c{number % 5}", Append([message(f"text {number}")], create=True)
            )
        )


def find_leader(world: World, shard: int) -> tuple[Life, Replica]:
    """The shard's leader with the highest term, among nodes that run and are not paused."""
    found = [
        (life, replica)
        for life in world.lives
        if life.is_serving
        for replica in life.replicas
        if replica.shard == shard and replica.failure is None and replica.group.is_leader
    ]
    assert found, f"shard {shard} has no leader"
    return max(found, key=lambda each: each[1].group.term)
