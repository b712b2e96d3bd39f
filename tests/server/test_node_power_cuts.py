"""H1, H3, H4, W5 of a whole node whose power is cut: see `support.fault_runs.node_lives`.
`bench/faults/crash.py` runs the same for longer."""

import pytest

from context_node.storage.sqlite import Synchronous
from support.fault_runs.node_lives import Figures, power_cuts, seeds_that_break

pytestmark = pytest.mark.crash


@pytest.mark.slow
@pytest.mark.full
def test_h3_power_cuts_neither_lose_nor_repeat_acknowledged_messages() -> None:
    """H1, H2, H3, H4, W5: a cut may happen at any write or sync, also during a start. It keeps,
    drops or tears each unsynced write."""
    figures = Figures()
    # Few cuts leave a request without its response, and which do changes with the node's code.
    for seed in range(1000, 1060):
        power_cuts(range(seed, seed + 1), figures)
        if seed >= 1014 and figures.retried > 10:
            break
    print(f"\n{figures}")
    assert figures.cuts >= 45 and figures.cuts_in_starts >= 5
    assert figures.lost == figures.doubled == 0
    assert figures.acknowledged > 2_000 and figures.retried > 10 and figures.windows_compared > 500


@pytest.mark.slow
@pytest.mark.full
@pytest.mark.parametrize(
    ("log", "state"), [("OFF", "OFF"), ("OFF", "NORMAL"), ("NORMAL", "NORMAL"), ("FULL", "OFF")]
)
def test_without_syncs_power_cuts_break_the_promises(log: Synchronous, state: Synchronous) -> None:
    """This proves that the test finds losses: the same run fails if any one sync is missing."""
    broken = seeds_that_break(range(1000, 1006), log=log, state=state)
    print(f"\nsynchronous={log} for the log, {state} for the state: {broken} of 6 runs failed")
    assert broken >= 3


@pytest.mark.slow
def test_a_run_can_be_repeated_from_its_seed() -> None:
    first, second = Figures(), Figures()
    for figures in (first, second):
        power_cuts(range(7, 9), figures)
    assert first == second
