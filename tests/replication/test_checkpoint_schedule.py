"""Checkpoints are spread evenly: no WAL exceeds its limit, and databases with equal load take
turns."""

import random
from functools import partial

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from context_node.cluster.replication.maintenance.schedules import (
    WAL_BYTES_MIN,
    CheckpointSchedule,
    wal_limit,
)

BYTES_MAX = 100_000


class Databases:
    """Databases whose WALs grow by `rates` bytes in each round and restart at each checkpoint."""

    def __init__(self, rates: list[int], phase: float = 0.0) -> None:
        self.rates = rates
        self.sizes = dict.fromkeys(range(len(rates)), 0)
        self.schedule = CheckpointSchedule(phase)
        self.turns: list[list[int]] = []
        self.longest = 0

    def round(self) -> None:
        for shard, rate in enumerate(self.rates):
            self.sizes[shard] += rate
        self.longest = max(self.longest, *self.sizes.values())
        due = self.schedule.due(self.sizes, BYTES_MAX)
        for shard in due:
            self.sizes[shard] = 0
        self.turns.append(due)

    def run(self, rounds: int) -> Databases:
        for _ in range(rounds):
            self.round()
        return self


@pytest.mark.sampled
@pytest.mark.parametrize("busy", [2, 5, 32])
@pytest.mark.parametrize("phase", [0.0, 0.4, 0.99])
def test_equally_busy_databases_take_turns(busy: int, phase: float) -> None:
    databases = Databases([300] * busy + [0] * (32 - busy), phase).run(3_000)
    assert max(map(len, databases.turns)) == 1
    assert databases.longest < BYTES_MAX + 300
    # One turn for each half of the limit, and not more.
    assert sum(map(len, databases.turns)) <= busy * 300 * 3_000 / (BYTES_MAX / 2) + 1
    assert all(any(shard in turn for turn in databases.turns) for shard in range(busy))


def test_nodes_with_the_same_databases_checkpoint_at_different_times() -> None:
    one, other = (Databases([300] * 32, phase).run(3_000) for phase in (0.0, 0.5))
    at_once = sum(1 for mine, theirs in zip(one.turns, other.turns, strict=True) if mine and theirs)
    assert at_once * 10 < sum(map(len, one.turns))


def test_a_single_busy_database_is_checkpointed_at_half_the_limit() -> None:
    databases = Databases([0, 1_000, 0]).run(200)
    assert [turn for turn in databases.turns if turn] == [
        [1]
    ] * 4 and databases.longest == BYTES_MAX / 2


def test_a_full_wal_does_not_wait_and_idle_time_earns_no_turns() -> None:
    due = partial(CheckpointSchedule().due, bytes_max=BYTES_MAX)
    sizes = dict.fromkeys(range(10), BYTES_MAX // 2 - 1)
    for _ in range(100):
        assert due(sizes) == []
    sizes = dict.fromkeys(range(10), BYTES_MAX // 2)
    assert len(due(sizes)) == 1
    assert due(sizes) == [] and due({}) == []
    assert sorted(due({3: BYTES_MAX, 4: BYTES_MAX + 1, 5: 10})) == [3, 4]


def test_the_limit_grows_with_the_databases() -> None:
    assert wal_limit([], 4 << 20) == wal_limit([50_000] * 32, 4 << 20) == WAL_BYTES_MIN
    assert wal_limit([0, 8 << 20], 4 << 20) == 1 << 20
    assert wal_limit([1 << 30], 4 << 20) == 4 << 20
    assert wal_limit([0], BYTES_MAX) == BYTES_MAX


@pytest.mark.slow
@settings(max_examples=100)
@given(
    st.lists(st.integers(0, 3_000), min_size=1, max_size=40),
    st.floats(0, 0.99),
    st.integers(0, 1 << 32),
)
def test_no_wal_exceeds_its_limit(rates: list[int], phase: float, seed: int) -> None:
    dice = random.Random(seed)
    databases = Databases(rates, phase)
    for _ in range(300):
        databases.rates = [dice.randrange(2 * rate + 1) for rate in rates]
        databases.round()
        assert max(databases.sizes.values()) < BYTES_MAX
