"""Runs three nodes for a long time at 70 % of their speed, restarts one of them every few minutes,
and checks that nothing grows: memory, files, threads, log and disk.

Conversations come and go: each worker writes one, reads its windows, and purges an old one, so
that the amount of data stays the same. The run has four quarters, and each node restarts once in
each. The last quarter is compared with the second. Exits with 1 if something has grown by more than
10 % or a call failed.

    bench/faults/soak.py [--minutes 60]
"""

import argparse
import asyncio
import logging
import statistics
import sys
import tempfile
import time
from collections import Counter, deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

import aiohttp
from tqdm import tqdm  # type: ignore[import-untyped]

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests"))

from contextstore import AsyncStore
from support.fault_runs.machines import Machine, logs_on_error
from support.machine.ports import free_port

NODES = 3
WORKERS = 24
MESSAGES = 40
"""Messages of a conversation; its window is compacted several times."""
KEPT = 20
"""Finished conversations that each worker keeps."""
BUDGET = 1_000
TEXT = "Can I change the second leg of my trip, and does my bag allowance stay as it is? " * 4
SHARE = 0.7
WARM_UP_S = 15.0
SAMPLE_S = 5.0
GROWTH_MAX = 1.1
DEFAULTS = ["--shards", "32", f"--constant=maintenance.shard_log_bytes_max={16 << 20}"]
"""Settings of a node as users have them. `Machine` makes them smaller."""


@dataclass
class Load:
    """Conversations at a limited rate. `rate` is in calls per second; 0 is as fast as possible."""

    store: AsyncStore
    rate: float = 0.0
    calls: Counter[str] = field(default_factory=Counter)
    slowest_s: float = 0.0
    _next_at: float = 0.0

    async def converse(self, worker: int) -> None:
        """Write one conversation after the other until cancelled."""
        finished: deque[str] = deque()
        number = 0
        while True:
            number += 1
            chat = self.store.context(f"soak-{worker}-{number}", budget=BUDGET)
            for index in range(MESSAGES):
                role = "assistant" if index % 2 else "user"
                await self._call("append", chat.append({"role": role, "content": TEXT}))
                if role == "user":
                    await self._call("window", chat.window("openai"))
            finished.append(chat.id)
            if len(finished) > KEPT:
                old = self.store.context(finished.popleft())
                await self._call("purge", old.delete(purge=True))

    async def _call(self, kind: str, call: object) -> None:
        if self.rate:
            now = time.monotonic()
            self._next_at = max(self._next_at, now) + 1 / self.rate
            await asyncio.sleep(self._next_at - now)
        began = time.monotonic()
        await call  # type: ignore[misc]
        self.calls[kind] += 1
        self.slowest_s = max(self.slowest_s, time.monotonic() - began)


def sample(machine: Machine) -> dict[str, float]:
    """What the process and its data directory use now."""
    if machine.process is None:
        raise RuntimeError(f"{machine.name} was not started")
    process = Path(f"/proc/{machine.process.pid}")
    fields = dict(
        line.split(":", 1) for line in (process / "status").read_text().splitlines() if ":" in line
    )
    data = machine.folder / machine.data
    sizes = {path.name: path.stat().st_size for path in data.rglob("*") if path.is_file()}
    return {
        "memory, MiB": int(fields["VmRSS"].split()[0]) / 1024,
        "threads": int(fields["Threads"]),
        "open files": len(list((process / "fd").iterdir())),
        "log, MiB": sum(size for name, size in sizes.items() if name.startswith("log")) / 2**20,
        "disk, MiB": sum(sizes.values()) / 2**20,
    }


async def run(machine: Machine) -> None:
    """Start a node and wait until it is ready. Raises `TimeoutError` after two minutes."""
    await machine.start()
    async with aiohttp.ClientSession() as session, asyncio.timeout(120):
        while True:
            try:
                async with session.get(machine.url + "/health/ready") as response:
                    if response.status == 200:
                        return
            except aiohttp.ClientError:
                pass  # it does not listen yet
            await asyncio.sleep(0.1)


async def soak(folder: Path, seconds: float, log: Callable[[str], None]) -> bool:
    """Return whether nothing grew."""
    peer_port = free_port()
    machines = [
        Machine(folder, f"n{number + 1}", peer_port, is_first=number == 0)
        for number in range(NODES)
    ]
    samples: list[tuple[float, dict[str, float]]] = []
    try:
        for machine in machines:
            machine.settings = DEFAULTS
            await run(machine)
        async with AsyncStore([machine.url for machine in machines], retry_s=60.0) as store:
            load = Load(store)
            async with asyncio.TaskGroup() as group:
                workers = [group.create_task(load.converse(worker)) for worker in range(WORKERS)]
                await asyncio.sleep(WARM_UP_S)
                load.calls.clear()
                await asyncio.sleep(WARM_UP_S)
                load.rate = SHARE * load.calls.total() / WARM_UP_S
                log(f"{load.rate:,.0f} calls/s, {SHARE:.0%} of the most that these clients reach")
                load.calls.clear()
                began = time.monotonic()
                restarts = iter(range(1, 4 * NODES + 1))
                restart = next(restarts)
                with tqdm(total=round(seconds), unit="s", disable=None) as bar:
                    while (passed := time.monotonic() - began) < seconds:
                        bar.update(round(passed) - bar.n)
                        samples += [(passed / seconds, sample(machine)) for machine in machines]
                        if passed >= (restart - 0.5) * seconds / (4 * NODES):
                            machine = machines[restart % NODES]
                            await machine.stop()
                            await run(machine)
                            restart = next(restarts, 1 << 30)
                        await asyncio.sleep(SAMPLE_S)
                for worker in workers:
                    worker.cancel()
    finally:
        for machine in machines:
            await machine.kill()
    log(f"{dict(load.calls)}, none failed; the slowest took {load.slowest_s:.1f} s")
    rows = list(growth(samples))
    log(f"{'median of all nodes':<20} {'2nd quarter':>12} {'4th quarter':>12}")
    for name, before, after in rows:
        log(f"{name:<20} {before:12,.1f} {after:12,.1f}   {after / before:5.2f} ×")
    return all(after <= GROWTH_MAX * before for _, before, after in rows)


def growth(samples: list[tuple[float, dict[str, float]]]) -> Iterator[tuple[str, float, float]]:
    """The median of each value in the second and in the last quarter of the run."""
    for name in samples[0][1]:
        second = [values[name] for at, values in samples if 0.25 <= at < 0.5]
        last = [values[name] for at, values in samples if at >= 0.75]
        yield name, statistics.median(second), statistics.median(last)


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--minutes", type=float, default=60, help="length of the run (60)")
    options = parser.parse_args()
    logging.getLogger("contextstore").setLevel(logging.ERROR)  # restarts are no surprise
    with tempfile.TemporaryDirectory(prefix="soak-") as name, logs_on_error(Path(name)):
        is_flat = asyncio.run(soak(Path(name), 60 * options.minutes, partial(print, flush=True)))
    return 0 if is_flat else 1


if __name__ == "__main__":
    sys.exit(main())
