"""Grows a single development node into a cluster under load, and shrinks it again: 1 → 3 → 5 → 3
nodes. The result of every operation is checked."""

import asyncio
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import aiohttp

from support.fault_runs.cluster_run import CLIENTS, ClusterRun
from support.fault_runs.histories import Violation
from support.fault_runs.machines import Machine

QUIET_S = 10.0


@dataclass
class Phase:
    """Result of one change of the cluster. Latencies are in seconds."""

    name: str
    seconds: float
    moved: int
    """Number of new replicas."""
    least: int
    """Minimum number of new replicas that the change needs."""
    p99_quiet: float
    p99_moving: float
    p99_after: float
    slowest: float

    def __str__(self) -> str:
        ratio = self.p99_moving / self.p99_quiet if self.p99_quiet else 0.0
        return (
            f"{self.name:<22} {self.seconds:6.1f} s   {self.moved:>3} replicas moved (minimum"
            f" {self.least})   write p99 {1000 * self.p99_quiet:5.1f} ms before,"
            f" {1000 * self.p99_moving:5.1f} ms during ({ratio:.2f} × before),"
            f" {1000 * self.p99_after:5.1f} ms after   slowest write {self.slowest:.2f} s with"
            " retries"
        )


@dataclass
class GrowReport:
    phases: list[Phase] = field(default_factory=list)
    operations: int = 0
    acknowledged: int = 0
    unknown: int = 0
    violations: list[Violation] = field(default_factory=list)


class GrowRun(ClusterRun):
    """A node that becomes a cluster. `grow` does all of it."""

    def __init__(self, folder: Path, *, seed: int) -> None:
        super().__init__(folder, nodes=1, seed=seed)
        self._folder = folder
        self._first = self.machines[0]
        self.grown = GrowReport()

    async def grow(self, log: Callable[[str], None]) -> GrowReport:
        """Run all phases. Raises AssertionError if the cluster does not reach the target of a phase
        in time."""
        async with self._running() as clients:
            await self._first.start(is_dev=True)
            await self._until_ready(self._first)
            clients += [asyncio.create_task(self._client(number)) for number in range(CLIENTS)]
            await asyncio.sleep(QUIET_S)
            log("a `contextstore dev` directory under load")
            await self._first.stop()
            await self._first.start()
            await self._until_ready(self._first)
            for name, change in (
                ("1 → 3 nodes", self._to_three),
                ("3 → 5 nodes", self._to_five),
                ("5 → 3 nodes", self._back_to_three),
            ):
                phase = await self._phase(name, change)
                self.grown.phases.append(phase)
                log(str(phase))
            self._stop.set()
            await asyncio.gather(*clients)
            await self._validate()
        report = self.grown
        report.operations, report.acknowledged = self.report.operations, self.report.acknowledged
        report.unknown, report.violations = self.report.unknown, self.report.violations
        return report

    # --- phases -------------------------------------------------------------------------------

    async def _phase(self, name: str, change: Callable[[], Any]) -> Phase:
        quiet_from = time.monotonic_ns()
        await asyncio.sleep(QUIET_S)
        before = await self._placement()
        begin = time.monotonic_ns()
        least, goal = await change()
        await self._whole(goal)
        end = time.monotonic_ns()
        after = await self._placement()
        await asyncio.sleep(QUIET_S)
        moved = sum(len(after[shard] - before.get(shard, set())) for shard in after)
        return Phase(
            name,
            (end - begin) / 1e9,
            moved,
            least,
            self._p99(quiet_from, begin),
            self._p99(begin, end),
            self._p99(end, time.monotonic_ns()),
            self._slowest(begin, end),
        )

    async def _to_three(self) -> tuple[int, int]:
        await self._add(2)
        return 2 * await self._shards(), 3

    async def _to_five(self) -> tuple[int, int]:
        await self._add(2)
        replicas = 3 * await self._shards()
        # Nodes are balanced if their numbers of replicas differ by at most one. This is the least
        # that the two new nodes can have then.
        return 2 * (replicas // 5) + max(0, replicas % 5 - 3), 5

    async def _back_to_three(self) -> tuple[int, int]:
        leaving = self.machines[3:]
        numbers = [await self._node_number(machine) for machine in leaving]
        view = await self._look_at_cluster()
        held = sum(
            one["node"] in numbers
            for shard in view["shards"]
            if not shard["is_system"]
            for one in shard["replicas"]
        )
        for number in numbers:
            await self._ask("PATCH", f"/nodes/{number}", {"draining": True})
        return held, 3

    async def _add(self, count: int) -> None:
        for _ in range(count):
            machine = Machine(
                self._folder, f"n{len(self.machines) + 1}", self._first.peer_port, is_first=False
            )
            await machine.start()
            await self._until_ready(machine)
            self.machines.append(machine)

    # --- queries ------------------------------------------------------------------------------

    async def _until_ready(self, machine: Machine) -> None:
        until = time.monotonic() + 60
        while time.monotonic() < until:
            try:
                async with self._session.get(machine.url + "/health/ready") as response:
                    if response.status == 200:
                        return
            except aiohttp.ClientError, TimeoutError, OSError:
                pass
            await asyncio.sleep(0.1)
        raise AssertionError(f"{machine.name} is not ready")

    async def _shards(self) -> int:
        return int((await self._look_at_cluster())["shards_total"])

    async def _placement(self) -> dict[int, set[int]]:
        view = await self._look_at_cluster()
        return {
            each["shard"]: {one["replica_id"] for one in each["replicas"]}
            for each in view["shards"]
            if not each["is_system"]
        }

    async def _whole(self, nodes: int) -> None:
        """Wait until every shard has exactly three voters, all on the remaining nodes, and the
        nodes' numbers of replicas differ by at most one."""
        until = time.monotonic() + 180
        view: Any = None
        while time.monotonic() < until:
            view = await self._look_at_cluster()
            shards = [each for each in view["shards"] if not each["is_system"]]
            if all(
                len(each["replicas"]) == 3
                and all(one["is_voter"] and one["is_caught_up"] for one in each["replicas"])
                for each in shards
            ):
                counts = {node["number"]: 0 for node in view["nodes"] if not node["draining"]}
                for each in shards:
                    for one in each["replicas"]:
                        counts[one["node"]] = counts.get(one["node"], 0) + 1
                if len(counts) == nodes and max(counts.values()) - min(counts.values()) <= 1:
                    return
            await asyncio.sleep(0.25)
        raise AssertionError(f"the shards did not settle on {nodes} nodes: {view}")

    def _p99(self, begin: int, end: int) -> float:
        spans = self._spans(begin, end)
        return spans[int(len(spans) * 0.99)] if spans else 0.0

    def _slowest(self, begin: int, end: int) -> float:
        return max(self._spans(begin, end), default=0.0)

    def _spans(self, begin: int, end: int) -> list[float]:
        """Seconds from the first attempt to the acknowledgement of all appends that started in this
        time, ascending."""
        return sorted(
            (acknowledged - began) / 1e9
            for began, acknowledged in self._took
            if begin <= began <= end
        )
