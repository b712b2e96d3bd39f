"""S7: one wrong clock of three deletes no chat and stops no shard's time."""

import asyncio
from datetime import datetime

import pytest

from context_node.cluster.nodes.clock import ClusterClock
from context_node.state.api.requests import PutContext
from context_node.state.shard import retention
from simulation.faults import Faults
from simulation.stories import find_leader, run_story
from simulation.validator import Validator
from simulation.world import SHARDS, World
from support.api.service_calls import append, list_ids

YEAR_MS = 365 * 86_400_000
NOW_MS = 50 * YEAR_MS


@pytest.mark.slow
@pytest.mark.full
@pytest.mark.parametrize("jump_ms", [YEAR_MS, -YEAR_MS])
@pytest.mark.parametrize("is_one_down", [False, True])
def test_s7_a_wrong_clock_stamps_nothing_and_gives_up_its_shards(
    jump_ms: int, is_one_down: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(retention, "HOLD_MS", 1_000)  # so that no day must pass

    async def story(world: World, _validator: Validator, _faults: Faults) -> None:
        wrong, _ = find_leader(world, 0)
        right, other = [life for life in world.lives if life is not wrong]
        assert right.node is not None
        service, names = right.node.service, [f"chat-{number:02}" for number in range(20)]
        for name in names:
            await right.run(service.writes.put_context(name, PutContext(retention="90d")))
        if is_one_down:
            other.lose_process()
            await asyncio.sleep(65)  # Its last report no longer counts.

        wrong.clock_jump_ms = jump_ms
        for name in names[:6]:  # before the node has handed anything over
            await right.run(append(service, name))
        await asyncio.sleep(8)

        assert await right.run(list_ids(service)) == names
        assert all(find_leader(world, shard)[0] is not wrong for shard in range(SHARDS))
        for name in names:
            await right.run(append(service, name))
            view = await right.run(service.reads.get_context(name))
            written_ms = datetime.fromisoformat(view.updated_at).timestamp() * 1000
            assert abs(written_ms - right.now_ms()) < 1_000

    run_story(story)


@pytest.mark.parametrize(
    ("own", "others", "members", "now", "passed"),
    [
        (1, [], 1, 1, 1),
        (1, [0, 0], 3, 0, 0),
        (0, [1, 0], 3, 0, 0),
        (1, [0], 3, 0, 0),
        (-1, [0], 3, 0, -1),
        (1, [1, 0], 5, 1, 0),
        (1, [], 3, 0, None),
        (0, [0], 5, 0, None),
    ],
)
def test_s7_only_what_a_majority_of_the_clocks_has_reached_may_delete(
    own: int, others: list[int], members: int, now: int, passed: int | None
) -> None:
    """The times are in years from the newest one in the log."""
    clock = ClusterClock(
        lambda: NOW_MS + own * YEAR_MS, lambda: 0.0, lambda: NOW_MS, lambda: members
    )
    for node, years in enumerate(others):
        clock.hear(node, NOW_MS + years * YEAR_MS)

    assert clock.now_ms() == NOW_MS + now * YEAR_MS
    assert clock.passed_ms() == (0 if passed is None else NOW_MS + passed * YEAR_MS)
