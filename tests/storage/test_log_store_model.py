"""P1, P5, P6, P7: hypothesis compares the log store with plain dictionaries."""

import random
import shutil
import tempfile
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule

from context_node.storage.log.log_file import LogOptions
from context_node.storage.log.log_store import LogStore
from support.disks.log_model import (
    CODEC,
    IDENTITY,
    Model,
    random_step,
    recovered_view,
    unpack_entries,
)
from support.machine.effort import examples

pytestmark = pytest.mark.generated


class LogStoreMachine(RuleBasedStateMachine):
    """Random batches, truncations, installs, removals, checkpoints, vacuums and restarts that lose
    uncommitted changes."""

    def __init__(self) -> None:
        super().__init__()
        self.directory = Path(tempfile.mkdtemp())
        self.model = Model()
        self.committed = self.model.view()
        self.store: LogStore | None = None

    @initialize()
    def start(self) -> None:
        self.open()

    def open(self) -> None:
        # Without fsync: power cuts have their own tests.
        options = LogOptions(synchronous="OFF", wal_bytes_max=1 << 16)
        self.store = LogStore(str(self.directory / "raft.db"), IDENTITY, CODEC, options)
        found = recovered_view(self.store.recover())
        assert found == self.committed

    @rule(seed=st.integers(0, 1 << 32), steps=st.integers(1, 6))
    def work(self, seed: int, steps: int) -> None:
        assert self.store is not None
        rng = random.Random(seed)
        for _ in range(steps):
            random_step(self.store, self.model, rng, shards=4)

    @rule()
    def commit(self) -> None:
        assert self.store is not None
        self.store.commit()
        self.committed = self.model.view()

    @rule(vacuum=st.booleans())
    def maintain(self, vacuum: bool) -> None:
        assert self.store is not None
        self.commit()
        if vacuum:
            self.store.vacuum()
        else:
            self.store.checkpoint()

    @rule()
    def reopen(self) -> None:
        """Uncommitted changes are lost, everything else is recovered."""
        assert self.store is not None
        self.store.close()
        self.model = to_model(self.committed)
        self.open()

    @rule()
    def reread(self) -> None:
        """All live entries can be read."""
        assert self.store is not None
        for shard, it in self.model.shards.items():
            reread, found = self.store.reread(shard), dict[int, int]()
            for entries in map(unpack_entries, reread.records):
                found = {at: one for at, one in found.items() if at < min(entries)} | entries
            live = range(reread.truncated_index + 1, it.last_index + 1)
            assert {index: found[index] for index in live} == it.entries

    @invariant()
    def the_end_of_each_shard_is_known(self) -> None:
        if self.store is None:
            return
        for shard, it in self.model.shards.items():
            assert self.store.last_index(shard) == it.last_index

    def teardown(self) -> None:
        if self.store is not None:
            self.store.close()
        shutil.rmtree(self.directory)


def to_model(view: dict[int, object]) -> Model:
    from support.disks.log_model import Replica, Shard

    model = Model()
    for shard, it in view.items():
        assert isinstance(it, Replica)
        model.shards[shard] = Shard(
            it.replica_id, it.generation, it.hard_state, it.truncated, dict(it.entries)
        )
    return model


TestLogStore = LogStoreMachine.TestCase
TestLogStore.settings = settings(
    max_examples=examples(60),
    stateful_step_count=40,
    suppress_health_check=[HealthCheck.too_slow],
)
