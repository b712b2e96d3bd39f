"""`make faults NAME=corruption`: damages the files of one node of three, and of single nodes.

Fails at the first wrong response, lost message, or fault that a cluster does not repair.
"""

import argparse
import logging
import sys
import tempfile
from pathlib import Path

from tqdm import tqdm  # type: ignore[import-untyped]

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests"))

from support.fault_runs.corruption_run import damage_clusters, damage_nodes
from support.nodes.in_process import run

RUNS = {"cluster": damage_clusters, "single": damage_nodes}


def parsed_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", choices=RUNS, help="default: both")
    parser.add_argument("--faults", type=int, default=1_000, help="of each run (1000)")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--verbose", action="store_true", help="show the nodes' logs")
    return parser.parse_args()


async def main(options: argparse.Namespace) -> None:
    logging.basicConfig(level=logging.INFO if options.verbose else logging.CRITICAL)
    for name in [options.only] if options.only else RUNS:
        with (
            tempfile.TemporaryDirectory() as folder,
            tqdm(total=options.faults, desc=name, disable=None) as bar,
        ):
            outcomes = await RUNS[name](Path(folder), options.faults, options.seed, bar.update)
        print(f"{name}: {outcomes.total():,} faults, no wrong response")
        for (file, outcome), count in sorted(outcomes.items()):
            print(f"  {file:10} {outcome:14} {count:5,}")


if __name__ == "__main__":
    run(main(parsed_arguments()), deadline_s=86_400)
