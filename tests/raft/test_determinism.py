"""The same seed and the same calls give the same bytes. Another seed gives other elections."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from context_node.raft import ChangeKind
from support.raft.raft_cluster import Cluster


def story(seed: int) -> str:
    """Elections by timeout, entries, a crash, a snapshot, a change of members and reads. Returns
    the hash of all bytes."""
    cluster = Cluster((1, 2, 3, 4, 5), seed=seed)
    cluster.elect()
    cluster.propose(*(b"%d" % i for i in range(20)))
    first = cluster.leader()
    assert first is not None
    cluster.crash(first.replica_id)
    second = cluster.elect()
    cluster.propose(b"after")
    second.compact()
    cluster.restart(first.replica_id)
    second.offer_snapshot()
    cluster.tick(20)
    leader = cluster.elect()
    cluster.add(6)
    leader.group.propose_conf_change([(ChangeKind.ADD_LEARNER, 6)])
    leader.group.read_index(b"r")
    cluster.tick(20)
    leader.offer_snapshot()
    cluster.tick(20)
    return cluster.trace()


@pytest.mark.parametrize("seed", [0, 1, 2**64 - 1])
def test_the_same_seed_gives_the_same_trace(seed: int) -> None:
    assert story(seed) == story(seed)


def test_another_seed_gives_another_trace() -> None:
    """There are few possible timeouts, so two seeds may draw the same. Eight do not."""
    assert len({story(seed) for seed in range(8)}) > 3


@pytest.mark.slow
def test_the_trace_does_not_depend_on_the_process() -> None:
    """Addresses, hash seeds and the randomness of the system have no influence."""
    here = Path(__file__).resolve().parent
    script = (
        "import sys; sys.path[:0] = sys.argv[1:3]; import test_determinism;"
        " print(test_determinism.story(3))"
    )
    traces = {story(3)}
    for hash_seed in ("1", "2"):
        done = subprocess.run(
            [sys.executable, "-c", script, str(here.parent), str(here)],
            capture_output=True,
            text=True,
            check=True,
            env={**os.environ, "PYTHONHASHSEED": hash_seed},
        )
        traces.add(done.stdout.strip())
    assert len(traces) == 1


def test_replicas_with_the_same_seed_have_different_timeouts() -> None:
    """The seed is mixed with the ids, so the first election is not a tie in every group."""
    first = []
    for seed in range(20):
        cluster = Cluster(seed=seed)
        cluster.run_until(lambda cluster=cluster: cluster.leader() is not None)  # type: ignore[misc]
        leader = cluster.leader()
        assert leader is not None
        first.append(leader.replica_id)
    assert set(first) == {1, 2, 3}


def test_timeouts_stay_in_their_range() -> None:
    for seed in range(50):
        cluster = Cluster(seed=seed, election_ticks=10)
        cluster.tick(9)
        assert cluster.leader() is None, "no replica campaigns before election_ticks"
        cluster.run_until(lambda cluster=cluster: cluster.leader() is not None, ticks_max=60)  # type: ignore[misc]
