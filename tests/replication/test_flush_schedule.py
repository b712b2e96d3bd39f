"""Flushes are spread evenly: no shard waits too long, and shards that became busy together take
turns."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from context_node.cluster.replication.maintenance.schedules import FlushSchedule

AGE_S, ROUND_S = 5.0, 0.1


def schedule() -> FlushSchedule:
    return FlushSchedule(AGE_S, 100_000)


class Shards:
    """Shards that receive `rates` bytes a second and are checked in rounds."""

    def __init__(self, rates: list[float]) -> None:
        self.rates = rates
        self.now = 100.0
        self.since: list[float | None] = [None] * len(rates)
        self.sizes = [0.0] * len(rates)
        self.schedule = schedule()
        self.flushed: list[list[int]] = []
        self.oldest_s = 0.0

    def round(self) -> None:
        self.now += ROUND_S
        for shard, rate in enumerate(self.rates):
            if rate:
                self.sizes[shard] += rate * ROUND_S
                if self.since[shard] is None:
                    self.since[shard] = self.now
        positions = [shard for shard, since in enumerate(self.since) if since is not None]
        waiting = [(self.since[shard] or 0.0, int(self.sizes[shard])) for shard in positions]
        due = [positions[position] for position in self.schedule.due(waiting, self.now)]
        for shard in due:
            self.oldest_s = max(self.oldest_s, self.now - (self.since[shard] or 0.0))
            self.since[shard], self.sizes[shard] = None, 0
        self.flushed.append(due)


def test_equally_busy_shards_take_turns() -> None:
    shards = Shards([10.0] * 32)
    for _ in range(200):
        shards.round()
    assert max(map(len, shards.flushed)) == 1
    # Each about once in `AGE_S`.
    assert 3 * 32 <= sum(map(len, shards.flushed)) <= 4 * 32
    assert shards.oldest_s <= AGE_S + ROUND_S


def test_hundreds_of_shards_are_flushed_a_few_at_a_time() -> None:
    shards = Shards([1.0] * 256)
    for _ in range(200):
        shards.round()
    assert max(map(len, shards.flushed)) <= 256 * ROUND_S / AGE_S + 1


def test_a_single_shard_with_few_changes_is_flushed_rarely() -> None:
    shards = Shards([10.0, 0.0, 0.0])
    for _ in range(152):
        shards.round()
    assert 2 <= sum(map(len, shards.flushed)) <= 3


def test_a_busy_shard_is_flushed_at_its_size_limit() -> None:
    shards = Shards([500_000.0])
    for _ in range(100):
        shards.round()
    assert 48 <= sum(map(len, shards.flushed)) <= 50


def test_busy_shards_do_not_take_the_turns_of_others() -> None:
    shards = Shards([2_000_000.0] * 4 + [10.0] * 32)
    for _ in range(200):
        shards.round()
    assert max(sum(shard >= 4 for shard in due) for due in shards.flushed) <= 2


def test_changes_at_the_size_limit_are_flushed_at_once() -> None:
    assert schedule().due([(99.9, 5), (100.0, 100_000)], 100.0) == [1]


def test_a_pause_earns_no_turns() -> None:
    one = schedule()
    for passed_s in (1.0, 2.0, 3.0, 4.0):
        assert one.due([(0.0, 5)], passed_s) == []
    assert one.due([], 4.5) == []
    assert one.due([(5_000.0, 5), (5_000.0, 5)], 5_001.0) == []
    assert one.due([(5_000.0, 5), (5_000.0, 5)], 5_003.0) == [0]


@pytest.mark.slow
@settings(max_examples=200)
@given(rates=st.lists(st.floats(0, 500_000), min_size=1, max_size=40), rounds=st.integers(1, 150))
def test_no_change_waits_longer_than_its_limit(rates: list[float], rounds: int) -> None:
    shards = Shards(rates)
    for _ in range(rounds):
        shards.round()
        for since, size in zip(shards.since, shards.sizes, strict=True):
            assert since is None or (shards.now - since < AGE_S and size < 100_000)


def test_an_age_of_zero_flushes_everything_at_once() -> None:
    assert FlushSchedule(0.0, 9).due([(2.0, 1), (1.0, 1)], 2.0) == [1, 0]
