"""A node with a slow disk hands over its leaderships, so that leaders have fast disks."""

import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from context_node._native import sync_file
from context_node.cluster.nodes.moves import FITNESS_CHECK_S
from context_node.state.api.errors import OutcomeUnknown
from context_node.storage.disk import SLOW_DISK_HELD_S, DiskWatch
from support.api.service_calls import append
from support.nodes.clusters import TestCluster, until
from support.nodes.in_process import NodeLife, run


def test_a_disk_is_slow_after_many_slow_commits_and_not_after_one() -> None:
    watch, now = DiskWatch(0.1), 100.0
    for _ in range(50):
        watch.begin(now)
        watch.end(now + 0.005)
        now += 0.01
    watch.begin(now)
    watch.end(now + 0.3)
    assert not watch.is_slow(now)
    for _ in range(10):
        watch.begin(now)
        now += 0.3
        watch.end(now)
    assert watch.is_slow(now)
    for _ in range(20):
        watch.begin(now)
        watch.end(now)
    assert watch.is_slow(now + SLOW_DISK_HELD_S - 0.1)
    assert not watch.is_slow(now + SLOW_DISK_HELD_S + 0.1)


def test_a_pending_commit_makes_a_disk_slow_before_it_ends() -> None:
    watch = DiskWatch(0.1)
    watch.begin(5.0)
    assert not watch.is_slow(5.5)
    assert watch.is_slow(6.1)


def test_with_limit_0_no_disk_is_slow() -> None:
    watch = DiskWatch(0.0)
    for at in range(20):
        watch.begin(float(at * 10))
        assert not watch.is_slow(at * 10 + 9.0)
        watch.end(at * 10 + 9.0)


def slow_down(node: NodeLife) -> Callable[[float], None]:
    """Delay the node's syncs. Returns a function that sets the delay in seconds."""
    worker: Any = node.engine.writer._worker
    pause = [0.0]

    def slow(file: int) -> None:
        time.sleep(pause[0])
        sync_file(file)

    worker.sync = lambda file, outcome: worker.submit(lambda: slow(file), outcome)
    return lambda seconds: pause.__setitem__(0, seconds)


async def write(node: NodeLife) -> None:
    """Keep the disks busy. A leadership that moves may leave a write's outcome unknown."""
    with suppress(OutcomeUnknown):
        await append(node.service, "c", "text")


def led_by(node: NodeLife) -> int:
    return sum(replica.group.is_leader for replica in node.replicas)


@pytest.mark.slow
def test_s3_a_slow_disk_moves_leaderships_unless_all_disks_are_slow(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async def check() -> None:
        cluster = await TestCluster(tmp_path).start(3)
        node = await cluster.leader(0)
        assert led_by(node) > 0
        for each in cluster.nodes:
            each.engine.disk._limit_s = 0.02
        set_delays = {each.options.node_name: slow_down(each) for each in cluster.nodes}
        for set_delay in set_delays.values():
            set_delay(0.05)

        async def all_are_slow() -> bool:
            await write(node)
            slow = [
                each.node.cluster.reports.slow_nodes()
                for each in cluster.nodes
                if each.node.cluster is not None
            ]
            return all(len(known) == 2 for known in slow)

        await until(all_are_slow)
        caplog.clear()
        for _ in range(int(FITNESS_CHECK_S / 0.05) + 1):  # Until each node has looked once.
            await write(node)
        # The first slow node may have begun a transfer that ends only now. But no node begins one.
        assert "transferring" not in caplog.text
        for each in cluster.nodes:
            each.engine.disk._slow_until = -1.0
            if each is not node:
                set_delays[each.options.node_name](0.0)
                each.engine.disk.mean_s = 0.0
                each.engine.disk._limit_s = 10.0  # on a busy machine real commits exceed 20 ms

        async def is_handed_over() -> bool:
            await write(node)
            return led_by(node) == 0

        async def is_known() -> bool:
            await write(node)  # as a follower, the node still writes to its disk
            view = await cluster.get_cluster()
            return [each.name for each in view.nodes if each.has_slow_disk] == [
                node.options.node_name
            ]

        await until(is_handed_over)
        await until(is_known)
        set_delays[node.options.node_name](0.0)
        await cluster.stop()

    run(check())
