"""The gate for pull requests: simulated clusters under faults break no rule, and a seed replays a
run exactly."""

import json
from collections import Counter
from contextlib import closing
from typing import Any

import pytest

from simulation.__main__ import EVENTS, HASH_SEEDS, read_lines, worker
from support.machine.effort import EFFORT

SEEDS = 150 if EFFORT == 1 else 20
UPGRADES = 60 if EFFORT == 1 else 10
UPGRADES_MAX = 150
TURN_SEEDS = 20 if EFFORT == 1 else 2
CHUNK = 30 if EFFORT == 1 else 20
REPEATED = CHUNK if EFFORT == 1 else 2
"""The seeds of a chunk that run twice."""
SITUATIONS_MIN = 40 if EFFORT == 1 else 30

reached: Counter[str] = Counter()


@pytest.mark.slow
@pytest.mark.parametrize("first", range(1, SEEDS + 1, CHUNK))
def test_no_rule_is_violated_and_a_seed_gives_the_same_run_twice(first: int) -> None:
    """Checks I1 to I16, P1 to P14, H1 to H5, W5 and the recovery of the cluster. The two
    interpreters order their sets differently."""
    traces: dict[int, set[tuple[int, int]]] = {}
    for _, line in read_lines(
        [
            worker(["work", str(first), str(count), str(EVENTS)], hash_seed)
            for count, hash_seed in zip((CHUNK, REPEATED), HASH_SEEDS, strict=True)
        ]
    ):
        if line is not None:
            assert not line["failure"], (
                f"{line['failure']}\nto replay: make faults NAME=sim-replay SEED={line['seed']}"
            )
            traces.setdefault(line["seed"], set()).add((line["trace"], line["events"]))
            reached.update(line["marks"])
    assert sorted(traces) == list(range(first, first + CHUNK)), (
        "a process of the simulation ended early"
    )
    assert [seed for seed, different in traces.items() if len(different) != 1] == []


@pytest.mark.slow
@pytest.mark.full
def test_s4_no_rule_is_violated_while_nodes_are_upgraded_and_downgraded() -> None:
    """W5, S4: the state machines of the two versions differ, and the administrator tries to end the
    upgrade at any time, also too early."""
    upgrading = worker(["work", "1", str(UPGRADES_MAX), str(EVENTS), "--upgrade"], HASH_SEEDS[0])
    # Few seeds reach these, and which ones changes with the code. So seeds run until they have.
    missing = Counter(
        {"the feature level was raised": 2, "a downgraded node was refused by its cluster": 1}
    )
    with closing(read_lines([upgrading])) as lines:
        for _, line in lines:
            assert line is not None, f"the simulation ended, and did not reach {list(missing)}"
            assert not line["failure"], (
                f"{line['failure']}\nto replay: make faults NAME=sim-replay"
                f" SEED={line['seed']} ARGS=--upgrade"
            )
            missing -= Counter(line["marks"])
            if line["seed"] >= UPGRADES and not missing:
                break


@pytest.mark.slow
@pytest.mark.full
def test_h10_turns_keep_their_rules_among_faults() -> None:
    playing = worker(["work", "1", str(TURN_SEEDS), str(EVENTS), "--turns"], HASH_SEEDS[0])
    lines = [line for _, line in read_lines([playing]) if line is not None]
    for line in lines:
        assert not line["failure"], (
            f"{line['failure']}\nto replay: make faults NAME=sim-replay"
            f" SEED={line['seed']} ARGS=--turns"
        )
    assert len(lines) == TURN_SEEDS, "the simulation ended early"


@pytest.mark.slow
def test_rare_situations_are_reached() -> None:
    if not reached:
        pytest.skip("the seeds of this gate did not run")
    assert len(reached) >= SITUATIONS_MIN, json.dumps(reached, indent=1)


@pytest.mark.slow
def test_a_run_completes_and_acknowledges_writes() -> None:
    """Not in this process: the coroutines of killed nodes may be collected during a later test."""

    def simulate(first: int, count: int) -> list[dict[str, Any]]:
        working = worker(["work", str(first), str(count), "8000"], HASH_SEEDS[0])
        return [line for _, line in read_lines([working]) if line is not None]

    (_, seen, other), (again,) = simulate(2, 3), simulate(3, 1)
    assert not seen["failure"]
    assert seen["events"] >= 8_000
    assert seen["acknowledged"] > 20
    assert again["trace"] == seen["trace"] != other["trace"]
