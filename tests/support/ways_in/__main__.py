"""Runs the manual's recipes through a long coding run, and prints a row for each."""

import argparse
import sys
import tempfile
from pathlib import Path

from support.gateway.llama import TOOL_MODEL, running_llama
from support.machine.environments import PYTHON_SDKS
from support.ways_in.coding_run import FULL
from support.ways_in.harness import running_harness
from support.ways_in.outcomes import HEADER
from support.ways_in.recipes import all_runs


def main() -> int:
    parser = argparse.ArgumentParser(prog="make bench NAME=frameworks", description=__doc__)
    parser.add_argument("names", nargs="*", help="parts of names, such as pydantic_ai or /claude")
    parser.epilog = "With the name `lookups`, a real model looks for values that left its window."
    names, runs = parser.parse_args().names, all_runs()
    if names == ["lookups"]:
        return measure_lookups()
    for name in names:
        if not any(name in each for each in runs):
            parser.error(f"No run has {name!r} in its name. There are:\n" + "\n".join(runs))
    chosen = [run for run in runs.values() if not names or any(name in run.name for name in names)]

    print(f"{sum(FULL.calls)} calls at a budget of {FULL.budget:,} tokens\n\n{HEADER}")
    has_failed = False
    with tempfile.TemporaryDirectory() as folder, running_harness(Path(folder), FULL) as harness:
        for run in chosen:
            outcome = harness.measure(run)
            print(outcome.row, flush=True)
            print(outcome.error, end="", file=sys.stderr)
            may_have_faults = run.variant.fails or run.recipe.for_comparison
            has_failed |= bool(outcome.error or (outcome.faults and not may_have_faults))
    return int(has_failed)


def measure_lookups() -> int:
    PYTHON_SDKS.install()
    with running_llama(4_096, model=TOOL_MODEL) as llama:
        url = str(llama.base_url).rstrip("/")
        print(PYTHON_SDKS.run(Path(__file__).with_name("lookups.py"), url, TOOL_MODEL), end="")
    return 0


if __name__ == "__main__":
    sys.exit(main())
