"""Describes the machine and the versions of a benchmark."""

import os
import platform
import re
import statistics
import subprocess
import tempfile
import time
from importlib.metadata import version
from pathlib import Path

from support.archive.postgres import programs

SYNCS = 50
BUSY_LOAD = 0.5


def machine() -> str:
    cpu = re.search(r"model name\s*: (.+)", Path("/proc/cpuinfo").read_text())
    memory = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") / 2**30
    load = os.getloadavg()[0]
    busy = " **Other programs were using the machine: measure again when it is quiet.**"
    return (
        f"Machine: {cpu[1] if cpu else platform.machine()}, {os.cpu_count()} threads,"
        f" {memory:.0f} GiB, Linux {platform.release()}, Python {platform.python_version()}."
        f" Before the run, a sync of the disk took {sync_ms():.1f} ms, and the load average was"
        f" {load:.1f}." + busy * (load > BUSY_LOAD)
    )


def sync_ms() -> float:
    """The median time of a small write with its sync, where the systems have their data."""
    times = []
    with tempfile.TemporaryFile() as file:
        for _ in range(SYNCS):
            begun = time.perf_counter()
            os.write(file.fileno(), bytes(512))
            os.fdatasync(file.fileno())
            times.append(1e3 * (time.perf_counter() - begun))
    return statistics.median(times)


def versions() -> dict[str, str]:
    return {
        "Context Store": f"{version('contextstore-server')} (commit {commit()})",
        "Postgres": output(str(programs() / "postgres"), "--version").split()[2],
        **{name: version(name) for name in ("aiohttp", "tiktoken", "asyncpg")},
    }


def commit() -> str:
    try:
        return output("git", "-C", str(Path(__file__).parent), "describe", "--always", "--dirty")
    except FileNotFoundError, subprocess.CalledProcessError:  # A download has no history.
        return "unknown"


def output(*command: str) -> str:
    return subprocess.run(command, capture_output=True, text=True, check=True).stdout.strip()
