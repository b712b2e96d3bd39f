"""H3, P7, P10: effects and applied index stay together, and checkpointed state survives power
cuts."""

import random

import pytest

from context_node.storage.databases.state_store import StateOptions, StateStore
from context_node.storage.errors import DiskFull, StorageError, StorageFailed
from context_node.storage.sqlite import Synchronous
from support.disks.power_cut_vfs import PowerCutDisk
from support.disks.state_changes import StateModel, read_contents
from support.machine.effort import seeds

pytestmark = pytest.mark.crash

PATH = "shard-5.db"


def open_state(disk: PowerCutDisk, synchronous: Synchronous = "NORMAL") -> StateStore:
    return StateStore(PATH, 5, StateOptions(synchronous=synchronous, exclusive=True, disk=disk))


def crash(store: StateStore | None) -> None:
    """Close a store whose disk is gone."""
    if store is not None:
        try:
            store.close()
        except StorageError:
            pass


class Life:
    """One run of a store until the power fails: its contents at each applied index, and the index
    up to which it reported the state as durable."""

    def __init__(
        self, disk: PowerCutDisk, rng: random.Random, synchronous: Synchronous = "NORMAL"
    ) -> None:
        self.model = StateModel()
        self.history = {0: self.model.contents()}
        self.durable_index = 0
        store: StateStore | None = None
        try:
            store = open_state(disk, synchronous)
            for _ in range(60):
                changes = self.model.random_changes(rng)
                self.model.flush(changes)
                self.history[changes.applied.index] = self.model.contents()
                store.flush(changes)
                if rng.random() < 0.15:
                    assert store.checkpoint(wal_keep_bytes=100_000)
                    self.durable_index = changes.applied.index
                elif rng.random() < 0.03:
                    assert store.vacuum()
                    self.durable_index = changes.applied.index
        except StorageError:
            pass
        crash(store)

    def is_kept_by(self, store: StateStore) -> bool:
        """Whether `store` has exactly the contents of an applied index that may have survived."""
        index = store.applied().index
        return (
            index >= self.durable_index and read_contents(store, self.model) == self.history[index]
        )


@pytest.mark.slow
@pytest.mark.full
@pytest.mark.generated
@pytest.mark.parametrize("chunk", seeds(20))
def test_h3_after_a_power_cut_the_state_matches_its_applied_index(chunk: int) -> None:
    """H3, P7: after 20 power cuts, no checkpointed change is lost and no flush is partly there."""
    for seed in range(chunk * 20, chunk * 20 + 20):
        rng = random.Random(seed)
        disk = PowerCutDisk(cut_at=rng.randint(1, 1500))
        life = Life(disk, rng)
        second = disk.after_power_cut(rng)
        store = open_state(second)
        assert life.is_kept_by(store), f"seed {seed}"
        # The value of `applied` right after opening is durable: another power cut changes nothing
        # (P9).
        index = store.applied().index
        third = second.after_power_cut(rng)
        crash(store)
        again = open_state(third)
        assert again.applied().index == index, f"seed {seed}"
        assert life.is_kept_by(again), f"seed {seed}"
        again.close()
        for each in (disk, second, third):
            each.close()


@pytest.mark.slow
def test_without_syncs_a_power_cut_loses_checkpointed_state() -> None:
    """The harness can detect losses: the same run with synchronous=OFF must fail."""
    broken = 0
    for seed in range(10):
        rng = random.Random(seed)
        disk = PowerCutDisk(cut_at=rng.randint(300, 1500))
        life = Life(disk, rng, "OFF")
        try:
            store = open_state(disk.after_power_cut(rng))
            broken += not life.is_kept_by(store)
            store.close()
        except StorageError, KeyError, TypeError, ValueError:
            broken += 1
    assert broken >= 5


@pytest.mark.slow
@pytest.mark.generated
def test_p10_a_failed_sync_makes_the_checkpoint_fail_and_poisons_the_store() -> None:
    """P10: the fsync is never retried. The next start rewrites the WAL, so a later power cut loses
    nothing."""
    for seed in seeds(50):
        rng = random.Random(seed)
        disk = PowerCutDisk()
        store, model = open_state(disk), StateModel()
        for _ in range(20):
            changes = model.random_changes(rng)
            model.flush(changes)
            store.flush(changes)
        disk.failing_syncs = 1
        with pytest.raises(StorageFailed):
            store.checkpoint()
        with pytest.raises(StorageFailed):
            store.checkpoint()
        with pytest.raises(StorageFailed):
            store.flush(changes)
        store.close()
        restarted = open_state(disk)
        assert read_contents(restarted, model) == model.contents()
        after = disk.after_power_cut(rng)
        crash(restarted)
        again = open_state(after)
        assert read_contents(again, model) == model.contents(), f"seed {seed}"
        again.close()


def test_a_flush_on_a_full_disk_changes_nothing_and_works_when_there_is_space() -> None:
    """A full disk refuses the whole flush. The store stays usable and accepts the same flush
    later."""
    rng = random.Random(3)
    disk = PowerCutDisk()
    store, model = open_state(disk), StateModel()
    disk.space_bytes = 200_000
    refused = 0
    while refused < 5:
        changes = model.random_changes(rng)
        try:
            store.flush(changes)
            model.flush(changes)
        except DiskFull:
            refused += 1
            assert read_contents(store, model) == model.contents()
            disk.space_bytes = None
            store.flush(changes)
            model.flush(changes)
            disk.space_bytes = sum(len(inode.cached) for inode in disk.names.values()) + 50_000
    disk.space_bytes = None
    assert store.checkpoint()
    assert read_contents(store, model) == model.contents()
    store.close()
    disk.close()
