"""P1, P9, P10: committed batches survive power cuts, killed processes and failed syncs."""

import random

import apsw
import pytest

from context_node.raft import HardState
from context_node.storage.errors import DiskFull, StorageError, StorageFailed
from context_node.storage.log.log_file import LogOptions
from context_node.storage.log.log_store import LogStore
from context_node.storage.sqlite import Synchronous
from support.disks.log_model import (
    CODEC,
    IDENTITY,
    Model,
    Replica,
    random_step,
    record,
    recovered_view,
)
from support.disks.power_cut_vfs import PowerCutDisk
from support.machine.effort import seeds

pytestmark = pytest.mark.crash

PATH = "raft.db"
View = dict[int, Replica]


def open_log(disk: PowerCutDisk, synchronous: Synchronous = "FULL") -> LogStore:
    return LogStore(
        PATH,
        IDENTITY,
        CODEC,
        LogOptions(synchronous=synchronous, disk=disk, wal_bytes_max=64 * 1024),
    )


def crash(store: LogStore | None) -> None:
    """Close a store whose disk is gone."""
    if store is not None:
        try:
            store.close()
        except StorageError:
            pass


def run_until_power_cut(
    disk: PowerCutDisk, rng: random.Random, synchronous: Synchronous
) -> tuple[View, View]:
    """Work at random until the disk stops. Returns the committed state, and the state that the last
    commit would have reached."""
    committed: View = {}
    attempted: View = {}
    store: LogStore | None = None
    model = Model()
    try:
        store = open_log(disk, synchronous)
        assert store.recover() == {}
        for _ in range(60):
            for _ in range(rng.randint(1, 3)):
                random_step(store, model, rng)
            attempted = model.view()
            store.commit()
            committed = attempted
            if store.wants_checkpoint or rng.random() < 0.1:
                store.checkpoint()
            elif rng.random() < 0.03:
                store.vacuum()
    except StorageError:
        pass
    crash(store)
    return committed, attempted


def recovered_after_power_cut(disk: PowerCutDisk, rng: random.Random) -> View:
    """Start from the durable bytes, cut the power again at once, and start once more. Both starts
    must recover the same (P9)."""
    second = disk.after_power_cut(rng)
    store = open_log(second)
    found = recovered_view(store.recover())
    third = second.after_power_cut(rng)
    crash(store)
    again = open_log(third)
    assert recovered_view(again.recover()) == found
    again.close()
    second.close()
    third.close()
    return found


@pytest.mark.slow
@pytest.mark.generated
@pytest.mark.parametrize("chunk", seeds(30))
def test_p1_every_committed_batch_outlives_a_power_cut(chunk: int) -> None:
    """P1, P9: after 20 power cuts at random operations, exactly the committed batches are
    recovered, in order."""
    for seed in range(chunk * 20, chunk * 20 + 20):
        rng = random.Random(seed)
        disk = PowerCutDisk(cut_at=rng.randint(1, 700))
        committed, attempted = run_until_power_cut(disk, rng, "FULL")
        found = recovered_after_power_cut(disk, rng)
        disk.close()
        assert found in (committed, attempted), f"seed {seed}"


@pytest.mark.slow
def test_without_syncs_the_same_run_loses_committed_batches() -> None:
    """The harness can detect losses: with synchronous=OFF most runs lose batches or cannot
    start."""
    lost = 0
    for seed in range(40):
        rng = random.Random(seed)
        disk = PowerCutDisk(cut_at=rng.randint(100, 700))
        committed, attempted = run_until_power_cut(disk, rng, "OFF")
        try:
            found = recovered_after_power_cut(disk, rng)
        except StorageError, apsw.Error:
            found = {}
        disk.close()
        lost += found not in (committed, attempted)
    print(f"\nsynchronous=OFF: {lost} of 40 runs lost committed batches")
    assert lost >= 20


def test_one_commit_is_one_sync() -> None:
    """A batch needs one fsync, for any number of shards."""
    disk = PowerCutDisk()
    store = open_log(disk)
    store.recover()
    for shard in range(32):
        store.install(shard, shard + 1, "g", HardState(1, 0, 0), 0, 0)
    store.commit()
    before = sum(disk.syncs.values())
    for index in range(1, 101):
        store.append([(shard, record(index, [index])) for shard in range(32)])
        store.commit()
    syncs = sum(disk.syncs.values()) - before
    print(f"\n{syncs / 100:.2f} fsyncs per commit of 32 shards")
    assert syncs == 100
    store.close()
    disk.close()


@pytest.mark.slow
def test_p10_a_failed_sync_poisons_the_log_and_a_restart_loses_nothing() -> None:
    """P10: after a failed fsync every call raises. Committed batches survive even a later power
    cut, although the pages that were not written look clean."""
    for seed in range(40):
        rng = random.Random(seed)
        disk = PowerCutDisk()
        store = open_log(disk)
        store.recover()
        model = Model()
        for _ in range(rng.randint(1, 12)):
            random_step(store, model, rng)
            store.commit()
        committed = model.view()
        random_step(store, model, rng)
        disk.failing_syncs = 1
        with pytest.raises(StorageFailed):
            store.commit()
        for call in (store.commit, store.checkpoint, lambda store=store: store.append([(0, b"")])):
            with pytest.raises(StorageFailed):
                call()
        store.close()

        restarted = open_log(disk)
        found = recovered_view(restarted.recover())
        assert found in (committed, model.view()), f"seed {seed}"
        for _ in range(3):
            random_step(restarted, model := _as_model(found), rng)
            restarted.commit()
            found = model.view()
        assert recovered_after_power_cut(disk, rng) == found, f"seed {seed}"
        crash(restarted)
        disk.close()


def test_p10_a_failed_checkpoint_poisons_the_log_and_loses_nothing() -> None:
    """P10: the next start reads, checks, rewrites and checkpoints the WAL."""
    rng = random.Random(7)
    disk = PowerCutDisk()
    store = open_log(disk)
    store.recover()
    model = Model()
    for _ in range(30):
        random_step(store, model, rng)
        store.commit()
    disk.failing_syncs = 1
    with pytest.raises(StorageFailed):
        store.checkpoint()
    with pytest.raises(StorageFailed):
        store.commit()
    store.close()
    restarted = open_log(disk)
    assert recovered_view(restarted.recover()) == model.view()
    restarted.checkpoint()
    assert recovered_after_power_cut(disk, rng) == model.view()
    crash(restarted)
    disk.close()


@pytest.mark.slow
def test_after_a_full_disk_the_log_reopens_with_all_committed_batches() -> None:
    """P10: ENOSPC raises `DiskFull`. Once there is space, opening recovers exactly the committed
    batches."""
    for seed in range(20):
        rng = random.Random(seed)
        disk = PowerCutDisk()
        store = open_log(disk)
        store.recover()
        model = Model()
        for _ in range(5):
            random_step(store, model, rng)
            store.commit()
        disk.space_bytes = 150_000
        committed = model.view()
        with pytest.raises(DiskFull):
            for _ in range(1000):
                random_step(store, model, rng)
                attempted = model.view()
                store.commit()
                committed = attempted
        with pytest.raises(StorageFailed):
            store.commit()
        store.close()
        disk.space_bytes = None
        restarted = open_log(disk)
        assert recovered_view(restarted.recover()) == committed, f"seed {seed}"
        restarted.close()
        disk.close()


def _as_model(view: View) -> Model:
    from support.disks.log_model import Shard

    model = Model()
    for shard, it in view.items():
        model.shards[shard] = Shard(
            it.replica_id, it.generation, it.hard_state, it.truncated, dict(it.entries)
        )
    return model


@pytest.mark.slow
@pytest.mark.full
def test_p9_a_power_cut_while_a_start_rewrites_the_wal_loses_nothing() -> None:
    """P9: committed data is never overwritten in place, because a torn sector would destroy the
    only copy."""
    committed = tuple((at, at) for at in range(1, 101))
    for seed in range(150):
        rng = random.Random(seed)
        disk = PowerCutDisk()
        store = open_log(disk)
        store.recover()
        store.install(1, 7, "g", HardState(1, 0, 0), 0, 0)
        store.commit()
        for index in range(1, 101):
            store.append([(1, record(index, [index]))])
            store.commit()
        second = disk.after_process_kill()
        crash(store)
        second.cut_at = rng.randint(1, 8)
        restarted: LogStore | None = None
        try:
            restarted = open_log(second)
            restarted.recover()
        except StorageError:
            pass
        third = second.after_power_cut(rng)
        crash(restarted)
        again = open_log(third)
        assert recovered_view(again.recover())[1].entries == committed, f"seed {seed}"
        again.close()
        for each in (disk, second, third):
            each.close()
