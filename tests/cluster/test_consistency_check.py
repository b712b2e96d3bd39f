"""Replicas hash their state after the same log entry. The hashes agree under load, and one wrong
byte on one disk is found. A command of a newer version stops the shard instead of being skipped."""

import asyncio
import itertools
from contextlib import suppress
from pathlib import Path

import pytest

from context_node.cluster.replication.shards import SYSTEM_SHARD
from context_node.state.api.errors import ApiError
from context_node.state.api.requests import Append
from context_node.state.shard import commands
from context_node.state.shard.commands import NEWEST, Compare, Rules, Tombstone
from context_node.storage.disk import REAL_DISK
from context_node.storage.errors import OtherVersion
from context_node.storage.sqlite import connect
from context_windows.compaction.revisions import OLDEST_REVISION, REVISION
from support.api.service_calls import append, message
from support.disks.stored_text import change_messages
from support.nodes.clusters import TestCluster, cluster_admin, cluster_parts, until
from support.nodes.in_process import SHARDS, life, run


@pytest.mark.slow
def test_w5_replicas_agree_after_any_entry_under_load(tmp_path: Path) -> None:
    async def check() -> None:
        cluster = await TestCluster(tmp_path).start(3)
        stop = asyncio.Event()

        async def write(context_id: str) -> None:
            for number in itertools.count():
                if stop.is_set():
                    return
                text = f"{context_id} {number}"
                with suppress(ApiError):
                    await cluster.nodes[number % 3].service.appends.append(
                        context_id, Append([message(text, id=text)], create=True)
                    )

        writes = [asyncio.create_task(write(f"c{number}")) for number in range(8)]
        seen = set()
        for index, shard in enumerate([*range(SHARDS), SYSTEM_SHARD] * 3):
            found = await cluster_admin(cluster.nodes[index % 3]).compare(shard)
            assert found.is_equal, found
            assert all(one.digest is not None for one in found.replicas), found
            assert len(found.replicas) == 3
            seen.add((shard, found.index, found.replicas[0].digest))
        stop.set()
        await asyncio.gather(*writes)
        assert len(seen) == 3 * (SHARDS + 1)
        await cluster.stop()

    run(check())


@pytest.mark.slow
def test_w5_a_comparison_finds_the_node_with_one_wrong_byte(tmp_path: Path) -> None:
    async def check() -> None:
        cluster = await TestCluster(tmp_path).start(3)
        for number in range(12):
            await append(cluster.nodes[0].service, f"c{number}", "text")
        leading = await cluster.leader(0)
        other = next(node for node in cluster.nodes if node is not leading)
        replica = other.engine.replicas[0]
        assert (await cluster_admin(other).compare(0)).is_equal
        await replica.flusher.stored()
        change_messages(replica.store, b'"text"}', b'"tixt"}')
        found = await cluster_admin(cluster.nodes[0]).compare(0)
        assert not found.is_equal
        digests = {one.node: one.digest for one in found.replicas}
        wrong = digests.pop(cluster_parts(other).members.number)
        assert len(set(digests.values())) == 1
        assert wrong not in digests.values()
        for shard in range(1, SHARDS):
            assert (await cluster_admin(cluster.nodes[0]).compare(shard)).is_equal
        await cluster.stop()

    run(check())


@pytest.mark.slow
def test_a_comparison_with_a_dead_node_compares_the_others(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("context_node.cluster.nodes.admin.COMPARE_TIMEOUT_S", 3.0)

    async def check() -> None:
        cluster = await TestCluster(tmp_path).start(3)
        await cluster.nodes[2].kill()
        await cluster.all_led()
        found = await until(lambda: cluster_admin(cluster.nodes[0]).compare(1))
        assert found.is_equal
        assert sorted(one.digest is None for one in found.replicas) == [False, False, True]
        await cluster.stop()

    run(check())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("revision", "advice"),
    [(REVISION + 1, "newer version"), (OLDEST_REVISION - 1, "older version")],
)
def test_w5_an_entry_of_another_revision_of_compaction_is_not_applied(
    tmp_path: Path, revision: int, advice: str
) -> None:
    async def check() -> None:
        cluster = await TestCluster(tmp_path).start(3)
        leading, rules = await cluster.leader(0), Rules(compaction_revision=revision)
        leading.engine.replicas[0].level = lambda: NEWEST + 1
        with suppress(ApiError):
            await leading.engine.replicas[0].propose(Tombstone("c", 1, rules))
        others = [node.engine.replicas[0] for node in cluster.nodes if node is not leading]

        async def have_stopped() -> bool:
            return all(advice in str(replica.failure) for replica in others)

        await until(have_stopped)
        await cluster.stop()

    run(check())


@pytest.mark.slow
def test_a_command_of_a_newer_version_stops_only_its_shard(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(commands.SINCE, Compare, NEWEST + 1)  # type: ignore[misc, call-overload]

    async def check() -> None:
        cluster = await TestCluster(tmp_path).start(3)
        leading = await cluster.leader(0)
        with pytest.raises(AssertionError, match=f"above the feature level {NEWEST}"):
            leading.engine.replicas[0].propose(Compare(1, "too early"))
        # A leader of the newer version breaks the rule. The others must not guess the effect.
        leading.engine.replicas[0].revision = NEWEST + 1
        leading.engine.replicas[0].level = lambda: NEWEST + 1
        with suppress(ApiError):
            await leading.engine.replicas[0].propose(Compare(1, "newer"))
        for node in cluster.nodes:
            if node is not leading:
                replica = node.engine.replicas[0]

                async def is_stopped() -> bool:
                    return replica.failure is not None  # noqa: B023

                await until(is_stopped)
                assert "newer version" in str(replica.failure)
                assert all(
                    node.engine.replicas[shard].failure is None for shard in range(1, SHARDS)
                )
        await cluster.stop()

    run(check())


def test_s4_an_older_version_refuses_the_data_of_a_newer_one(tmp_path: Path) -> None:
    async def check() -> None:
        newer = life(tmp_path / "n", revision=NEWEST + 1)
        await newer.start()
        await append(newer.service, "c", "text")
        await newer.stop()
        both = rf"level {NEWEST + 1}\), and this is .* \(feature level {NEWEST}"
        with pytest.raises(OtherVersion, match=both):
            await life(tmp_path / "n").start()

    run(check())


@pytest.mark.slow
def test_s4_a_downgraded_node_exits_if_the_feature_level_was_raised(tmp_path: Path) -> None:
    """The node was down when the others finished the upgrade, so its disk has the old level."""

    async def check() -> None:
        cluster = await TestCluster(tmp_path, revision=NEWEST + 1).start(1)
        for _ in range(2):
            await cluster.add()
        await cluster.fill()
        assert {(await cluster.get_cluster()).feature_level} == {NEWEST + 1}
        old = cluster.nodes[2]
        await old.restart(revision=NEWEST + 1)
        await old.kill()

        # As if the level had been raised only now: put the old one on the disk.
        log = str(old.options.data_dir / "log.db")
        connection = connect(log, REAL_DISK)
        connection.execute("UPDATE meta SET value=? WHERE key='level'", (NEWEST,))
        connection.close()
        with suppress(RuntimeError):
            await old.restart(hard=True, revision=NEWEST)

        async def has_ended() -> bool:
            return any(f"feature level {NEWEST + 1}" in str(error) for error in old.fatal)

        await until(has_ended)
        await old.kill()
        old.fatal.clear()
        await cluster.stop()

    run(check())
