"""Kills a real node under load, and cuts the power of a node on a simulated disk that loses
unsynced data.

Prints the numbers of acknowledged, lost and duplicated messages, changed windows, the restart time
and the fsyncs per acknowledged batch. Exits with 1 if a message was lost or duplicated, or a window
changed. For control, the same power cuts without syncs must lose data.

    bench/faults/crash.py --kills 100 --power-cuts 100 --seed 1
"""

import argparse
import asyncio
import sys
import tempfile
from pathlib import Path

from tqdm import tqdm  # type: ignore[import-untyped]

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests"))

from support.fault_runs.crash_run import CrashRun, Tally
from support.fault_runs.node_lives import Figures, power_cuts, seeds_that_break

SEEDS_WITHOUT_SYNCS = 10


def kill_repeatedly(kills: int, seed: int) -> bool:
    """Return whether no message was lost or duplicated, and no window changed."""
    with (
        tempfile.TemporaryDirectory(prefix="crash-") as directory,
        tqdm(total=kills, unit="kill", disable=None) as bar,
    ):

        def progress(tally: Tally) -> None:
            bar.update(tally.kills - bar.n)

        tally = asyncio.run(
            CrashRun(Path(directory) / "data", seed=seed, progress=progress).run(kills)
        )
    print(f"kill -9: {tally}")
    return tally.is_clean


def cut_the_power(cuts: int, seed: int) -> bool:
    """Return whether the node lost no data with syncs, and did lose data without them."""
    figures = Figures()
    with tqdm(total=cuts, unit="cut", disable=None) as bar:
        for each in range(seed * 100_000, (seed + 1) * 100_000):
            if figures.cuts >= cuts:
                break
            power_cuts(range(each, each + 1), figures)
            bar.update(figures.cuts - bar.n)
    print(f"power:   {figures}")
    broken = seeds_that_break(range(SEEDS_WITHOUT_SYNCS), log="OFF", state="OFF")
    print(
        f"power:   control with synchronous=OFF: {broken} of {SEEDS_WITHOUT_SYNCS} runs lost or"
        " damaged data, as expected"
    )
    return figures.lost == figures.doubled == 0 and broken > SEEDS_WITHOUT_SYNCS // 2


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--kills", type=int, default=100, help="kills of a real process, 0 for none (100)"
    )
    parser.add_argument(
        "--power-cuts",
        type=int,
        default=100,
        help="power cuts of a node on a simulated disk, 0 for none (100)",
    )
    parser.add_argument("--seed", type=int, default=1, help="seed of the random choices (1)")
    options = parser.parse_args()
    is_clean = not options.power_cuts or cut_the_power(options.power_cuts, options.seed)
    return (
        0 if (not options.kills or kill_repeatedly(options.kills, options.seed)) and is_clean else 1
    )


if __name__ == "__main__":
    sys.exit(main())
