"""Compares generated chats with a simple model: branches, files, feedback and erasures, while nodes
are killed, and after a restore from the archive and from a backup.

    bench/faults/chats.py [--kills 20] [--steps 25] [--seed 1]
"""

import argparse
import asyncio
import sys
import tempfile
from functools import partial
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests"))

from support.archive.postgres import postgres_server
from support.fault_runs.chat_run import ChatRun
from support.fault_runs.machines import log_tails


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--kills", type=int, default=20, help="number of kills (20)")
    parser.add_argument("--steps", type=int, default=25, help="of each user for each kill (25)")
    parser.add_argument("--seed", type=int, default=1, help="seed of the random choices (1)")
    options = parser.parse_args()
    log = partial(print, file=sys.stderr, flush=True)
    with tempfile.TemporaryDirectory(prefix="chats-") as folder, postgres_server() as postgres:
        run = ChatRun(Path(folder), postgres.dsn, seed=options.seed)
        try:
            print(asyncio.run(run.inject_faults(options.kills, options.steps, log)))
        except Exception as error:
            error.add_note(log_tails(Path(folder)))
            raise


if __name__ == "__main__":
    main()
