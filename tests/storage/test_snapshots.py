"""P6: a snapshot has the state of one moment, is installed completely or not at all, and completes
like its source."""

import asyncio
import random
from contextlib import suppress
from pathlib import Path

import apsw
import pytest

from context_node.control.placement.shard_ids import shard_for
from context_node.raft import HardState
from context_node.server.node import Node
from context_node.state.api.errors import ApiError, Unavailable
from context_node.state.api.requests import PutContext
from context_node.storage.databases.snapshots import (
    IncomingSnapshot,
    Manifest,
    Snapshot,
    SnapshotRefused,
)
from context_node.storage.errors import StorageError
from context_node.storage.log.records import RecoveredShard
from support.api.service_calls import append, everything, history, message_texts
from support.disks.power_cut_vfs import PowerCutDisk
from support.disks.stored_text import files_with
from support.fault_runs.node_lives import random_write
from support.machine.virtual_time import InlineWorker, run_virtually
from support.nodes.in_process import BY_HAND, EAGER, NodeLife, life, options, run
from support.raft.entry_tape import EntryTape


async def fill(node: NodeLife, seed: int = 1, changes: int = 300) -> None:
    rng = random.Random(seed)
    for number in range(changes):
        await random_write(node.service, rng)
        if number % 3 == 0:
            await append(node.service, f"plain-{number % 5}", f"plain {number} " + "word " * 30)


def received(node: Node, snapshot: Snapshot, seed: int = 1) -> IncomingSnapshot:
    """Transfer the chunks in random order, some of them twice."""
    incoming = node.store.incoming_snapshot(Manifest.decode(snapshot.manifest.encode()))
    rng = random.Random(seed)
    numbers = list(incoming.missing)
    rng.shuffle(numbers)
    for number in numbers + numbers[:2]:
        incoming.add(number, snapshot.chunk(number))
    assert incoming.missing == []
    return incoming


@pytest.mark.slow
def test_p6_a_shard_moves_to_a_fresh_node_by_snapshots(tmp_path: Path) -> None:
    """P6, W5: every installed shard has the same digest, returns the same bytes and accepts
    writes."""

    async def check() -> None:
        source = await life(tmp_path / "a", maintenance=BY_HAND, shards=4).start()
        await fill(source)
        await source.flush_all()
        before = await everything(source.service)
        target = await life(tmp_path / "b", maintenance=EAGER, shards=4).start()
        await append(target.service, "plain-0", "of the fresh node")
        for shard in range(4):
            snapshot = await source.node.store.take_snapshot(shard)
            replica = source.engine.replicas[shard]
            assert snapshot.manifest.index == replica.applied_index
            await target.node.store.install_snapshot(
                received(target.node, snapshot), replica.group.status().replica_id
            )
            snapshot.discard()
            assert target.engine.replicas[shard].store.digest() == replica.store.digest()
        assert await everything(target.service) == before
        for context_id, seen in before.items():
            last_seq = seen[0].last_seq
            await target.service.writes.put_context(context_id, PutContext())
            assert (await append(target.service, context_id, "goes on")).last_seq == last_seq + 1
        after = await everything(target.service)
        for hard in (True, False):
            await target.restart(hard=hard)
            assert await everything(target.service) == after
        assert (
            len([path for path in (tmp_path / "b" / "state").iterdir() if path.suffix == ".db"])
            == 5
        ), "old generations are removed"
        await source.stop()
        await target.stop()

    run(check())


@pytest.mark.slow
def test_a_snapshot_under_load_is_the_state_at_its_index(tmp_path: Path) -> None:
    """The copy holds exactly the effects of the entries up to its index, despite concurrent
    writes."""

    async def check() -> None:
        tape = EntryTape()
        with tape.running():
            node = await life(tmp_path, maintenance=EAGER, shards=2).start()
            is_over = False

            async def write(seed: int) -> None:
                rng = random.Random(seed)
                while not is_over:
                    try:
                        await random_write(node.service, rng)
                    except ApiError:
                        await asyncio.sleep(0.001)  # busy

            async with asyncio.TaskGroup() as tasks:
                for seed in range(6):
                    tasks.create_task(write(seed))
                snapshots = []
                for number in range(12):
                    snapshots.append(await node.node.store.take_snapshot(number % 2))
                is_over = True
            for snapshot in snapshots:
                incoming = received(node.node, snapshot)
                incoming.finish()
                store = node.node.store.directory.open_state(
                    snapshot.manifest.shard,
                    recovered(snapshot.manifest, Path(incoming.path).stem.rpartition("-")[2]),
                )
                assert store.digest() == tape.digest(
                    snapshot.manifest.shard, snapshot.manifest.index
                )
                store.close()
                incoming.discard()
                snapshot.discard()
            assert len({snapshot.manifest.index for snapshot in snapshots}) > 6
            await node.stop()

    run(check())


@pytest.mark.slow
def test_data_replaced_by_a_snapshot_is_vacuumed(tmp_path: Path) -> None:
    """The snapshot may contain a purge that this node never applies."""

    async def check() -> None:
        marker = "find-me-" + "c01d44"
        source = await life(tmp_path / "a", maintenance=BY_HAND).start()
        await fill(source)
        await source.flush_all()
        target = await life(tmp_path / "b", maintenance=BY_HAND).start()
        await append(target.service, "secret", marker)
        shard = next(
            shard
            for shard, replica in target.engine.replicas.items()
            if replica.context("secret") is not None
        )
        assert not target.maintenance.vacuum.is_due
        snapshot = await source.node.store.take_snapshot(shard)
        replica_id = source.engine.replicas[shard].group.status().replica_id
        await target.node.store.install_snapshot(received(target.node, snapshot), replica_id)
        snapshot.discard()
        assert target.maintenance.vacuum.is_due
        await target.maintenance.vacuum.run()
        assert target.maintenance.vacuum.is_clean
        assert not files_with(tmp_path / "b", marker.encode())
        await source.stop()
        await target.stop()

    run(check())


def recovered(manifest: Manifest, generation: str) -> RecoveredShard:
    return RecoveredShard(
        1,
        generation,
        HardState(manifest.term, 0, manifest.index),
        manifest.index,
        manifest.term,
        [],
    )


def test_a_damaged_or_foreign_snapshot_changes_nothing(tmp_path: Path) -> None:
    async def check() -> None:
        source = await life(tmp_path / "a").start()
        target = await life(tmp_path / "b").start()
        await fill(source, changes=60)
        await append(target.service, "mine", "still here")
        snapshot = await source.node.store.take_snapshot(1)
        manifest = snapshot.manifest
        incoming = target.node.store.incoming_snapshot(manifest)
        for damaged in (b"", snapshot.chunk(0)[:-1], snapshot.chunk(0)[:-1] + b"\x99"):
            with pytest.raises(SnapshotRefused, match="damaged"):
                incoming.add(0, damaged)
        with pytest.raises(SnapshotRefused, match="damaged"):
            incoming.add(len(manifest.checksums), snapshot.chunk(0))
        with pytest.raises(SnapshotRefused, match="missing"):
            await target.node.store.install_snapshot(incoming, 7)
        for lie in (
            {"index": manifest.index + 1},
            {"term": manifest.term + 1},
            {"conf_state": b"other"},
            {"shard": 2},
        ):
            fields = {name: getattr(manifest, name) for name in manifest.__struct_fields__} | lie
            false = target.node.store.incoming_snapshot(Manifest(**fields))
            for number in false.missing:
                false.add(number, snapshot.chunk(number))
            with pytest.raises(SnapshotRefused):
                await target.node.store.install_snapshot(false, 7)
            false.discard()
        for nonsense in (
            b"",
            b"\x93\x01",
            snapshot.manifest.encode()[:-3],
            Manifest(1, 0, 0, b"", 0, 0, ()).encode(),
        ):
            with pytest.raises(SnapshotRefused):
                Manifest.decode(nonsense)
        incoming.discard()
        assert message_texts(await history(target.service, "mine")) == ["still here"]
        await append(target.service, "mine", "and goes on")
        names = {path.name for path in (tmp_path / "b" / "state").iterdir()}
        assert not [name for name in names if "partial" in name], names
        await source.stop()
        await target.stop()

    run(check())


@pytest.mark.parametrize("is_switching", [False, True])
def test_a_replica_may_be_removed_while_it_installs_a_snapshot(
    tmp_path: Path, is_switching: bool
) -> None:
    async def check() -> None:
        source = await life(tmp_path / "a", shards=1).start()
        target = await life(tmp_path / "b", shards=1).start()
        for _ in range(5):
            await append(source.service, "c", "secret text")
        incoming = received(target.node, await source.node.store.take_snapshot(0))
        old, store = target.replicas[0], target.node.store
        replica_id = old.group.replica_id

        installing = asyncio.create_task(store.install_snapshot(incoming, replica_id))
        for _ in iter(lambda: is_switching and old.failure is None, False):
            await asyncio.sleep(0)
        await store.drop_replica(0, replica_id)
        with suppress(SnapshotRefused):
            await installing

        assert 0 not in target.engine.replicas
        assert not await asyncio.to_thread(Path(incoming.path).exists)
        await source.stop()
        await target.stop()

    run(check())


def test_h1_a_replica_refuses_an_older_snapshot(tmp_path: Path) -> None:
    async def check() -> None:
        node = await life(tmp_path, shards=1).start()
        await append(node.service, "c", "one")
        snapshot = await node.node.store.take_snapshot(0)
        await append(node.service, "c", "two")
        with pytest.raises(SnapshotRefused, match="the snapshot at"):
            await node.node.store.install_snapshot(
                received(node.node, snapshot), node.replicas[0].group.status().replica_id
            )
        assert message_texts(await history(node.service, "c")) == ["one", "two"]
        await node.stop()

    run(check())


@pytest.mark.slow
def test_replacing_a_replica_under_load_completes_all_requests(
    tmp_path: Path,
) -> None:
    """Waiting requests get a response. Maintenance of the old database finishes or is skipped.
    Other shards continue."""

    async def check() -> None:
        source = await life(tmp_path / "a", shards=2).start()
        await fill(source, changes=100)
        target = await life(tmp_path / "b", shards=2, maintenance=EAGER).start()
        is_over = False
        acknowledged: dict[str, int] = {}

        async def write(context_id: str) -> None:
            while not is_over:
                try:
                    acknowledged[context_id] = (await append(target.service, context_id)).last_seq
                except ApiError as error:
                    assert error.code in ("unavailable", "outcome_unknown", "overloaded"), error
                    await asyncio.sleep(0.001)

        async with asyncio.TaskGroup() as tasks:
            for number in range(12):
                tasks.create_task(write(f"w{number}"))
            for shard in (0, 1):
                await asyncio.sleep(0.02)
                replica_id = source.engine.replicas[shard].group.status().replica_id
                snapshot = await source.node.store.take_snapshot(shard)
                await target.node.store.install_snapshot(
                    received(target.node, snapshot), replica_id
                )
            await asyncio.sleep(0.05)
            is_over = True
        for context_id, last_seq in acknowledged.items():
            assert len(await history(target.service, context_id)) == last_seq
        await target.restart(hard=True)
        for context_id, last_seq in acknowledged.items():
            assert len(await history(target.service, context_id)) == last_seq
        await source.stop()
        await target.stop()

    run(check())


@pytest.mark.slow
@pytest.mark.crash
def test_p6_a_power_cut_during_an_install_leaves_the_old_state_or_the_new_one() -> None:
    """P6: 60 power cuts at any write or sync of the install. The node always starts, with the old
    or the new state, never a mixture."""
    outcomes = {"old": 0, "new": 0, "installed": 0}

    async def one(seed: int, chunks: list[bytes], manifest: Manifest, replica_id: int) -> None:
        rng = random.Random(seed)
        disk = PowerCutDisk()
        target = on(disk, rng)
        await target.start()
        await append(target.service, "c0", "old")
        fresh = target.engine.replicas[manifest.shard]
        old_index = fresh.applied_index
        disk.cut_at = disk.operations + rng.randint(1, 45)
        is_installed = False
        try:
            incoming = target.node.store.incoming_snapshot(manifest)
            for number, chunk in enumerate(chunks):
                incoming.add(number, chunk)
            await target.node.store.install_snapshot(incoming, replica_id)
            is_installed = True
        except StorageError, Unavailable, apsw.Error:
            assert not disk.has_power
        await target.kill()
        again = on(disk.after_power_cut(rng), rng)
        await again.start()
        replica = again.engine.replicas[manifest.shard]
        found = message_texts(await history(again.service, "c0"))
        if replica.group.status().replica_id == replica_id:
            assert found == ["new"] * 5 and replica.applied_index > manifest.index
            outcomes["new"] += 1
        else:
            assert not is_installed, "an installed snapshot is kept"
            assert found == ["old"] and replica.applied_index > old_index
            outcomes["old"] += 1
        outcomes["installed"] += is_installed
        names = [
            name
            for name in again.options.disk.names_in("data/state")
            if name.endswith((".db", ".partial"))
        ]
        assert len(names) == 2, "one generation each of the shard and the system group"
        await again.kill()

    def on(disk: PowerCutDisk, rng: random.Random) -> NodeLife:
        chosen = options("data", shards=1, disk=disk, exclusive_state=True, maintenance=BY_HAND)
        return NodeLife(chosen, random_bytes=rng.randbytes, make_worker=InlineWorker)

    async def check() -> None:
        source = on(PowerCutDisk(), random.Random("other ids than any target"))
        await source.start()
        for _ in range(5):
            await append(source.service, "c0", "new")
        snapshot = await source.node.store.take_snapshot(0)
        chunks = [snapshot.chunk(number) for number in range(len(snapshot.manifest.checksums))]
        replica_id = source.engine.replicas[0].group.status().replica_id
        for seed in range(60):
            await one(seed, chunks, snapshot.manifest, replica_id)
        await source.kill()

    run_virtually(check())
    print(f"\n{outcomes}")
    assert outcomes["old"] > 5 and outcomes["new"] > 5


@pytest.mark.slow
def test_p6_the_gathered_records_of_a_dropped_replica_are_not_written(tmp_path: Path) -> None:
    """Its records wait for the log while it is dropped. If written after that, they would belong to
    no replica, or to the shard's next one."""

    async def check() -> None:
        shards = 24
        node = await life(tmp_path, maintenance=BY_HAND, shards=shards).start()
        ids = {shard_for(f"c{number}", shards): f"c{number}" for number in range(500)}
        for shard in range(shards - 1):
            replica = node.engine.replicas[shard]
            writing = asyncio.create_task(append(node.service, ids[shard], "on its way"))
            for _turn in range(shard):
                await asyncio.sleep(0)
            await node.node.store.drop_replica(shard, replica.group.replica_id)
            await asyncio.gather(writing, return_exceptions=True)
            assert not node.engine.is_failed, f"after {shard} turns"
        await append(node.service, ids[shards - 1], "the rest goes on")
        await node.stop()

    run(check())
