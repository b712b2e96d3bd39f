"""Shows the first screen of the dashboard and the firing alerts, from a real Prometheus that
scrapes two clusters: healthy, with one node dead, with all nodes dead, and after their restart.

    bench/faults/monitoring.py [--quick]
"""

import argparse
import sys
import tempfile
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests"))

from support.fault_runs import monitoring_run


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--quick",
        action="store_true",
        help="scrape each second and fire after 4 s, instead of the documented times",
    )
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="monitoring-") as folder:
        try:
            monitoring_run.run(
                Path(folder), is_quick=options.quick, say=lambda text: print(text, flush=True)
            )
        except AssertionError as error:
            print(error, file=sys.stderr)
            return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
