"""Fault-injection runs over whole clusters: the invariants of Raft (I1-I10) hold through crashes
and through lost, repeated and late messages."""

import pytest

from context_node.raft import ReplicaPanicked
from support.raft.raft_faults import FaultRun
from support.raft.raft_simulation import Broken


@pytest.mark.sampled
@pytest.mark.parametrize("seed", range(40))
def test_a_fault_run_breaks_no_invariant_and_all_replicas_agree_after_it(seed: int) -> None:
    faults = FaultRun(seed, voters=1 + seed % 4)
    faults.run(4_000)
    faults.calm()


@pytest.mark.slow
def test_the_fault_runs_reach_all_kinds_of_events() -> None:
    faults = FaultRun(1)
    faults.run(30_000)
    faults.calm()
    reached = {
        name: faults.counts[name]
        for name in ("crashed", "changed", "transferred", "delivered", "snapshots")
    }
    assert all(reached.values()), reached
    assert faults.cluster.served_reads > 0
    assert len(faults.cluster.committed) > 100


@pytest.mark.slow
def test_a_caller_that_responds_before_its_data_is_durable_is_detected() -> None:
    """P1, P2: the checks must find the bug that they are made for."""
    found = 0
    for seed in range(30):
        faults = FaultRun(seed, hasty=True)
        try:
            faults.run(4_000)
        except Broken, ReplicaPanicked:
            found += 1
    assert found >= 10


def test_the_same_seed_gives_the_same_fault_run() -> None:
    first, second = (FaultRun(7) for _ in range(2))
    first.run(5_000)
    second.run(5_000)
    assert first.counts == second.counts
    assert first.cluster.network == second.cluster.network
    assert first.cluster.committed == second.cluster.committed
