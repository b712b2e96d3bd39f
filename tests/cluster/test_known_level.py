"""A node never acts on a lower feature level than its cluster has reached, also after a kill."""

import asyncio
import re
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from context_node.cluster.nodes.members import Members
from context_node.cluster.replication.shards import SYSTEM_SHARD
from context_node.cluster.transport.handshake import Handshake, HandshakeRefused, PeerIdentity
from context_node.state.api.errors import Unavailable, Unprocessable
from context_node.state.shard.commands import NEWEST, NEWEST_RULES, Rules
from context_node.storage.disk import REAL_DISK
from context_node.storage.errors import OtherVersion, StorageFailed
from context_node.storage.sqlite import connect
from context_windows.compaction.revisions import OLDEST_REVISION, PREVIOUS_REVISION
from support.api.service_calls import append
from support.nodes.clusters import TestCluster, cluster_admin, cluster_parts, until
from support.nodes.in_process import BY_HAND, NodeLife, http_api, life, run

NEXT = NEWEST + 1
NEXT_RULES = Rules(compaction_revision=NEXT)


async def upgraded(folder: Path, count: int) -> TestCluster:
    """A cluster whose nodes all support the next level. Only their logs have its state."""
    cluster = await TestCluster(folder, maintenance=BY_HAND).start(count)
    for node in cluster.nodes:
        await node.restart(revision=NEXT)

    async def are_registered() -> bool:
        # The cluster's view shows what a node reports, which is ahead of its registration.
        state = cluster_parts(await cluster.leader(SYSTEM_SHARD)).members.system_state()
        return {node.revision for node in state.members} == {NEXT}

    await until(are_registered)
    return cluster


async def rules_of(node: NodeLife) -> Rules:
    return node.engine.replicas[0].rules_in_force(NEXT_RULES)


@pytest.mark.parametrize("count", [1, pytest.param(3, marks=pytest.mark.slow)])
def test_a_new_cluster_has_its_level_from_the_start_and_after_a_kill(
    count: int, tmp_path: Path
) -> None:
    async def check() -> None:
        cluster = TestCluster(tmp_path, maintenance=BY_HAND)
        first = await cluster.add()
        assert await rules_of(first) == NEWEST_RULES
        await cluster.start(count - 1)
        for node in cluster.nodes:
            await node.kill()

        await first.start()

        assert first.engine.replicas[0].rules_in_force(NEWEST_RULES) == NEWEST_RULES
        async with http_api(first.service) as api:
            stop = await api.call("POST", "/v1/contexts/c/stop", {})
        assert stop.status in (404, 503), stop.body
        await cluster.stop()

    run(check())


@pytest.mark.slow
def test_a_single_member_has_the_new_level_after_a_kill(tmp_path: Path) -> None:
    async def check() -> None:
        cluster = await upgraded(tmp_path, 1)
        (node,) = cluster.nodes
        await cluster_admin(node).raise_level(NEXT)

        await node.restart(hard=True)

        assert await rules_of(node) == NEXT_RULES
        await cluster.stop()

    run(check())


@pytest.mark.slow
def test_a_node_that_missed_the_finalization_responds_503_until_it_knows(tmp_path: Path) -> None:
    async def check() -> None:
        cluster = await upgraded(tmp_path, 3)
        late, *others = cluster.nodes
        await late.kill()

        async def finalize() -> bool:
            await cluster_admin(others[0]).raise_level(NEXT)
            return True

        await until(finalize)
        for node in others:
            await node.kill()

        await late.start()
        with pytest.raises(Unavailable):
            await rules_of(late)
        with pytest.raises(Unavailable):
            await late.service.feature_level.require(NEXT, "Turns")

        await others[0].start()
        for node in cluster.alive:
            assert await until(lambda: rules_of(node)) == NEXT_RULES  # noqa: B023
        await cluster.stop()

    run(check())


@pytest.mark.slow
def test_a_feature_is_refused_until_the_finalization_and_no_longer(tmp_path: Path) -> None:
    async def check() -> None:
        cluster = await upgraded(tmp_path, 3)
        cluster.changes["revision"] = NEXT
        await cluster.add()  # It has no replica of the system group.
        leader = await cluster.leader(SYSTEM_SHARD)

        async def is_refused(node: NodeLife) -> bool:
            try:
                await node.service.feature_level.require(NEXT, "Turns")
            except Unprocessable as error:
                return "cluster finalize" in error.message
            return False

        for node in cluster.nodes:
            await until(lambda: is_refused(node))  # noqa: B023
        for node in cluster.nodes[:3]:
            assert await until(lambda: rules_of(node)) == NEWEST_RULES  # noqa: B023

        await cluster_admin(leader).raise_level(NEXT)

        assert not any(await asyncio.gather(*map(is_refused, cluster.nodes)))
        await cluster.stop()

    run(check())


@pytest.mark.slow
def test_a_start_without_the_secret_does_not_raise_a_members_level(tmp_path: Path) -> None:
    async def check() -> None:
        cluster = await TestCluster(tmp_path).start(3)
        node = cluster.nodes[2]
        await node.stop()
        alone = life(node.options.data_dir, revision=NEXT)
        with pytest.raises(StorageFailed, match="belongs to a cluster"):
            await alone.start()
        await alone.kill()

        node.options = replace(node.options, revision=NEXT)
        await node.start()

        assert cluster_parts(node).members.level() == NEWEST
        await cluster.stop()

    run(check())


@pytest.mark.parametrize(
    ("revision", "level", "error"),
    [
        (NEWEST, OLDEST_REVISION, ""),
        (PREVIOUS_REVISION - 1, OLDEST_REVISION, "Go through release"),
        (PREVIOUS_REVISION, PREVIOUS_REVISION, ""),
        (PREVIOUS_REVISION, PREVIOUS_REVISION - 1, "Go through release"),
        (PREVIOUS_REVISION, 1, "has not learned"),
        (0, PREVIOUS_REVISION, "Go through release"),
        (0, OLDEST_REVISION, "Go through release"),
        (0, 1, "Go through release"),
    ],
)
def test_b6_a_node_that_is_too_old_or_may_run_with_such_nodes_is_refused(
    revision: int, level: int, error: str
) -> None:
    members = Members(Mock(**{"shards.held.return_value": None}), "new", NEWEST)
    members.hear_level(level)
    old, new = PeerIdentity("c", 1, "a", "old", revision), PeerIdentity("c", 2, "b", "new", NEWEST)
    for dialer, listener in (old, new), (new, old):
        sides = [
            Handshake(me, (b"key",), bytes(32), expects, members.release_error)
            for me, expects in ((listener, None), (dialer, listener.store))
        ]
        said, errors = sides[1].start(), []
        for side in sides * 2:
            try:
                said = side.receive(said)
            except HandshakeRefused as refused:
                said = refused.response
                errors.append(str(refused))
        assert [error in each for each in errors] == [True, True] * bool(error)
        assert all(side.session for side in sides) == (not error)


@pytest.mark.slow
@pytest.mark.parametrize("level", range(OLDEST_REVISION, PREVIOUS_REVISION))
def test_b5_a_cluster_that_skips_a_release_gets_its_level_once_all_members_support_it(
    level: int, tmp_path: Path
) -> None:
    async def check() -> None:
        cluster = await TestCluster(tmp_path, revision=level).start(3)
        for node in cluster.nodes:
            await node.kill()
        *others, late = cluster.nodes

        def levels() -> set[int]:
            return {cluster_parts(node).members.level() for node in cluster.alive}

        async def has_risen() -> bool:
            return levels() != {level} and len(levels()) == 1

        for node in cluster.nodes:
            node.options = replace(node.options, revision=NEWEST)
        for node in others:
            await node.start()
        rules = await until(lambda: rules_of(others[0]))
        assert (rules.compaction_revision, levels()) == (PREVIOUS_REVISION, {level})

        await late.start()

        await until(has_risen)
        assert levels() == {PREVIOUS_REVISION}
        await cluster.stop()

    run(check())


@pytest.mark.slow
def test_b6_a_cluster_that_was_not_finalized_under_0_4_is_refused(
    tmp_path: Path,
) -> None:
    async def check() -> None:
        node = await TestCluster(tmp_path, revision=OLDEST_REVISION - 1).add()
        advice = f"feature level {OLDEST_REVISION - 1}, .* `contextstore cluster finalize`"

        async def has_ended() -> bool:
            return any(re.search(advice, str(error)) for error in node.fatal)

        await until(has_ended)
        await node.node.stop()
        node.fatal.clear()
        node.options = replace(node.options, revision=NEWEST)
        log = node.options.data_dir / "log.db"
        before = log.read_bytes()
        with pytest.raises(OtherVersion, match=advice):
            await node.start()
        await node.kill()
        assert log.read_bytes() == before

        # If the disk does not have the level, the node exits once it has learned it.
        with closing(connect(str(log), REAL_DISK)) as database:
            database.execute("DELETE FROM meta WHERE key='level'")
        await node.start()
        await until(has_ended)
        with pytest.raises(Unavailable):
            await append(node.service, "c", "text")
        await node.kill()

    run(check())
