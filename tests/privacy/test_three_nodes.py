"""Erasures and expiry with three nodes."""

import asyncio
from pathlib import Path

import pytest

from context_node.base.config.settings import MaintenanceLimits
from context_node.cluster.replication.shards import SYSTEM_SHARD
from context_node.service.privacy import expiry
from context_node.service.privacy.selections import FIRST_PAGE, Selector
from context_node.state.api.errors import ApiError
from context_node.state.api.requests import Fork, PutContext
from context_node.state.shard.audit import NO_ACTOR, AuditEvent, AuditFilter
from context_node.state.shard.cluster_state import BackupRecord
from support.api.service_calls import append, list_ids
from support.nodes.clusters import TestCluster, cluster_admin, until
from support.nodes.in_process import Clock, run

pytestmark = pytest.mark.slow

ANA = Selector("", {"user": "ana"})


@pytest.mark.full
def test_w5_quiesced_shards_expire_alike_and_no_erasure_ends_without_quorum(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(expiry, "ROUND_S", 0.05)
    monkeypatch.setattr(expiry, "FIRST_KEY_SCAN_S", 0.05)
    monkeypatch.setattr(expiry, "KEY_SCANS_PER_TTL", 10_000)

    async def check() -> None:
        clock = Clock()
        cluster = TestCluster(
            tmp_path,
            clock=clock,
            shards=2,
            retention="10min",
            idempotency_ttl_s=600,
            maintenance=MaintenanceLimits(dirty_age_s_max=1),  # The test reads the databases.
        )
        await cluster.start(3)
        service = cluster.nodes[1].service
        replicas = [replica for node in cluster.nodes for replica in node.replicas]
        for name in ("ana", "bob", "idle", "kept"):
            retention = None if name == "idle" else "forever"
            await service.writes.put_context(
                name, PutContext(metadata={"user": name}, retention=retention)
            )
            await append(service, name, "Hello", key="k")
        await service.forks.fork_context("ana", Fork(), "fork")

        async def are_quiesced() -> bool:
            return all(one.is_quiesced and not one.flusher.has_changes for one in replicas)

        async def have_expired() -> bool:
            keys = [one.store.query("SELECT 1 FROM keys") for one in replicas]
            return not any([*keys, *(one.store.context_by_id("idle") for one in replicas)])

        await until(are_quiesced)
        clock.now_ms += 660_000
        await until(have_expired)
        assert len((await service.selections.erase(ANA, FIRST_PAGE, NO_ACTOR)).contexts) == 2
        await service.audit.record_call(AuditEvent(0, "eraseContexts", NO_ACTOR))

        other = cluster.nodes[2].service
        assert await list_ids(other) == ["bob", "kept"]
        events = (await other.audit.audit(AuditFilter(), None, 10)).events
        assert [event.actor.cause for event in events] == [*["request"] * 3, "retention"]
        for shard in (0, 1, SYSTEM_SHARD):
            assert (await cluster_admin(cluster.nodes[0]).compare(shard)).is_equal

        await asyncio.gather(cluster.nodes[0].kill(), cluster.nodes[2].kill())
        with pytest.raises(ApiError):
            await service.selections.erase(Selector("bob", {}), FIRST_PAGE, NO_ACTOR)
        await cluster.stop()

    run(check())


def test_the_records_for_forks_and_backups_reach_all_replicas(tmp_path: Path) -> None:
    async def check() -> None:
        cluster = TestCluster(tmp_path, clock=Clock(), shards=3)
        await cluster.start(3)
        service = cluster.nodes[1].service
        replicas = [replica for node in cluster.nodes for replica in node.replicas]
        # Like a fork of release 0.6, it names its source only in its metadata.
        older = {"user": "ana", "forked_from": "chat", "forked_at_seq": 1}
        for name, metadata in ("chat", {"user": "ana"}), ("older", older):
            await service.writes.put_context(name, PutContext(metadata=metadata))
            await append(service, name, "Hello")
        forks = [f"fork-{number}" for number in range(4)]
        for name in forks:
            await service.forks.fork_context("older", Fork(), name)

        async def are_found() -> bool:
            found = [await node.service.descendants.own_forks("chat", "") for node in cluster.nodes]
            return all(sorted(fork.id for fork in some) == forks for some in found)

        async def have_recorded() -> bool:
            machines = [one.machine for one in replicas if one.shard != SYSTEM_SHARD]
            return all(not at.fork_tasks and at.saved_erasures == 0 for at in machines)

        await service.writes.purge_context("older")
        assert await are_found()
        await service.backups.note_backup(BackupRecord("backup", 1, 2, 0, 0, 0))
        await until(have_recorded)
        assert await are_found()
        await cluster.stop()

    run(check())
