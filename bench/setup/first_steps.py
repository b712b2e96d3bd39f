"""`make bench NAME=setup REF=COMMIT`: times a newcomer's first commands, here and at that commit.

Each measurement of a set-up has a new clone and empty caches. Commit your changes first.
"""

import argparse
import os
import signal
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

ROOT = Path(__file__).resolve().parents[2]
STEPS = "make run, until the node is ready", "make test, with its set-up", "make test again"
OF_MAKE = "MAKEFLAGS", "MAKELEVEL", "CARGO_TARGET_DIR"


@contextmanager
def new_clone(commit: str) -> Iterator[tuple[list[str], dict[str, str]]]:
    """Yields the `make` command of a new clone, and an environment in which nothing is cached."""
    with TemporaryDirectory() as folder:
        clone = f"{folder}/clone"
        subprocess.run(["git", "clone", "--quiet", ROOT, clone], check=True)
        subprocess.run(["git", "-C", clone, "checkout", "--quiet", commit], check=True)
        environment = {name: value for name, value in os.environ.items() if name not in OF_MAKE}
        for name in ("XDG_CACHE_HOME", "UV_CACHE_DIR", "PIP_CACHE_DIR", "CARGO_HOME"):
            environment[name] = f"{folder}/{name}"
        yield ["make", "--no-print-directory", "-C", clone], environment


def time_run(commit: str) -> float:
    with new_clone(commit) as (make, environment):
        began = time.monotonic()
        with subprocess.Popen(
            [*make, "run", "ARGS=--port 0"],
            env=environment,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        ) as node:
            if not any(" ready " in line for line in node.stdout or ()):
                raise SystemExit(f"make run has failed at {commit}")
            took_s = time.monotonic() - began
            node.send_signal(signal.SIGTERM)
            node.communicate()
        return took_s


def time_tests(commit: str) -> Iterator[float]:
    with new_clone(commit) as (make, environment):
        for _ in range(2):
            began = time.monotonic()
            done = subprocess.run([*make, "test"], env=environment, capture_output=True, text=True)
            if done.returncode:
                raise SystemExit(f"make test has failed at {commit}:\n{done.stdout[-5000:]}")
            yield time.monotonic() - began


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("commit")
    commits = parser.parse_args().commit, "HEAD"
    times = []
    for commit in commits:
        print(f"Timing {commit}", flush=True)
        times.append([time_run(commit), *time_tests(commit)])
        print(", ".join(f"{took_s:.0f} s" for took_s in times[-1]), flush=True)
    print(f"{'':34}{commits[0]:>10}{commits[1]:>10}{'share':>8}")
    for step, other_s, this_s in zip(STEPS, *times, strict=True):
        print(f"{step:34}{other_s:8.0f} s{this_s:8.0f} s{this_s / other_s:8.2f}")


if __name__ == "__main__":
    main()
