"""Injects faults into the real processes of a cluster under load."""

import asyncio
import itertools
import signal
import time
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from pathlib import Path

from support.fault_runs.cluster_run import CLIENTS, ClusterRun, Report
from support.fault_runs.machines import Machine
from support.machine.netns import Hosts


class ChaosRun(ClusterRun):
    """A cluster with one fault after the other. `run` does all of it."""

    def __init__(self, folder: Path, *, nodes: int, seed: int, hosts: Hosts | None = None) -> None:
        super().__init__(folder, nodes=nodes, seed=seed, hosts=hosts)
        self.faults: dict[str, Callable[[], Awaitable[None]]] = {
            "kill": self._kill,
            "kill a leader": self._kill_leader,
            "pause": self._pause,
            "pause a leader": self._pause_leader,
            "transfer a leader": self._transfer_leader,
            "stop and start": self._stop_and_start,
            "kill a minority": self._kill_minority,
            "drain and undrain": self._drain,
            "lose a disk": self._lose_disk,
            "restart all": self._restart_all,
            "restart one by one": self._restart_one_by_one,
        }
        if hosts is not None:
            self.faults |= {
                "partition": self._partition,
                "isolate a leader": self._isolate_leader,
                "one way": self._one_way,
                "ring": self._ring,
                "full disk": self._full_disk,
            }

    async def run(
        self,
        faults: list[str],
        seconds_each: float,
        log: Callable[[str], None] = lambda _text: None,
    ) -> Report:
        """Inject each kind of fault repeatedly for `seconds_each`. Raises AssertionError if the
        cluster does not recover by itself."""
        async with self._running() as clients:
            for machine in self.machines:
                await machine.start()
            await self._settled()
            clients += [asyncio.create_task(self._client(number)) for number in range(CLIENTS)]
            for name in faults:
                until = time.monotonic() + seconds_each
                while time.monotonic() < until:
                    await asyncio.sleep(self._random.uniform(0.2, 1.0))
                    self.report.faults[name] += 1
                    await self.faults[name]()
                await self._settled()
                log(
                    f"{name}: {self.report.faults[name]} times, {len(self._operations):,}"
                    " operations so far"
                )
            self._stop.set()
            await asyncio.gather(*clients)
            await self._validate()
        return self.report

    # --- faults -------------------------------------------------------------------------------

    async def _kill(self) -> None:
        await self._kill_for_a_while([self._random.choice(self.machines)])

    async def _kill_minority(self) -> None:
        await self._kill_for_a_while(
            self._random.sample(self.machines, (len(self.machines) - 1) // 2)
        )

    async def _kill_for_a_while(self, victims: list[Machine]) -> None:
        for victim in victims:
            await victim.kill()
        await asyncio.sleep(self._random.uniform(0.5, 4.0))
        for victim in victims:
            await victim.start(self._someone_else(victim).peer)
        await self._settled()

    async def _kill_leader(self) -> None:
        view = await self._look_at_cluster()
        shard = self._random.choice(
            [
                each
                for each in view["shards"]
                if not each["is_system"] and each["leader"] is not None
            ]
        )
        name = next(node["name"] for node in view["nodes"] if node["number"] == shard["leader"])
        victim = next(machine for machine in self.machines if machine.name == name)
        before = time.monotonic_ns()
        await victim.kill()
        await asyncio.sleep(3.0)
        self.report.gaps_s.append(self._longest_gap_s(before, time.monotonic_ns()))
        await victim.start(self._someone_else(victim).peer)
        await self._settled()

    def _longest_gap_s(self, begin: int, end: int) -> float:
        """The longest time between two acknowledged appends to the same context, in seconds."""
        worst = 0.0
        for context in {context for _, context in self._acknowledged}:
            times = [
                at
                for at, of in self._acknowledged[-20_000:]
                if of == context and begin - 500_000_000 <= at <= end
            ]
            gaps = [after - before for before, after in itertools.pairwise(times) if after > begin]
            worst = max([worst, *(gap / 1e9 for gap in gaps)])
        return worst

    async def _pause(self) -> None:
        await self._pause_machine(self._random.choice(self.machines))

    async def _pause_leader(self) -> None:
        view = await self._look_at_cluster()
        most = max(view["nodes"], key=lambda node: node["leaders"])
        await self._pause_machine(
            next(machine for machine in self.machines if machine.name == most["name"])
        )

    async def _transfer_leader(self) -> None:
        view = await self._look_at_cluster()
        shard = self._random.choice(
            [
                each
                for each in view["shards"]
                if not each["is_system"] and each["leader"] is not None
            ]
        )
        followers = [
            one["node"]
            for one in shard["replicas"]
            if one["is_voter"] and one["node"] != shard["leader"]
        ]
        await self._ask(
            "POST", f"/shards/{shard['shard']}/leader", {"node": self._random.choice(followers)}
        )

    async def _pause_machine(self, machine: Machine) -> None:
        machine.send(signal.SIGSTOP)
        await asyncio.sleep(self._random.uniform(0.3, 4.0))
        machine.send(signal.SIGCONT)
        await self._settled()

    async def _stop_and_start(self) -> None:
        victim = self._random.choice(self.machines)
        await victim.stop()
        await victim.start(self._someone_else(victim).peer)
        await self._settled()

    async def _restart_all(self) -> None:
        for machine in self.machines:
            await machine.kill()
        for machine in self.machines:
            await machine.start()
        await self._settled()

    async def _restart_one_by_one(self) -> None:
        for machine in self.machines:
            await machine.stop()
            await machine.start(self._someone_else(machine).peer)
            await self._settled()

    # --- faults of the network and of disks ---------------------------------------------------

    async def _cut(self, pairs: Iterable[tuple[int, int]]) -> None:
        """Cut these paths long enough for an election, and sometimes until connections time
        out."""
        assert self.hosts is not None
        self.hosts.cut(pairs)
        await asyncio.sleep(self._random.choice((1.0, 4.0, 12.0)) * self._random.uniform(0.5, 1.0))
        self.hosts.heal()
        await self._settled()

    async def _partition(self) -> None:
        numbers = list(range(len(self.machines)))
        self._random.shuffle(numbers)
        one, other = numbers[: len(numbers) // 2], numbers[len(numbers) // 2 :]
        await self._cut(pair for a in one for b in other for pair in ((a, b), (b, a)))

    async def _isolate_leader(self) -> None:
        view = await self._look_at_cluster()
        most = max(view["nodes"], key=lambda node: node["leaders"])
        lonely = next(machine.host for machine in self.machines if machine.name == most["name"])
        others = [machine.host for machine in self.machines if machine.host != lonely]
        await self._cut(pair for other in others for pair in ((lonely, other), (other, lonely)))

    async def _one_way(self) -> None:
        deaf = self._random.choice(self.machines).host
        others = [machine.host for machine in self.machines if machine.host != deaf]
        hears = self._random.random() < 0.5
        await self._cut([(deaf, other) if hears else (other, deaf) for other in others])

    async def _ring(self) -> None:
        count = len(self.machines)
        await self._cut(
            (a, b)
            for a in range(count)
            for b in range(count)
            if (a - b) % count not in (0, 1, count - 1)
        )

    async def _full_disk(self) -> None:
        """Fill a node's disk with another file, and free it again."""
        victim = self._random.choice(self.machines)
        disk = victim.folder / victim.data
        assert disk.is_mount(), f"{disk} is not a separate disk"
        filler = disk / "filler"
        with suppress(OSError), filler.open("wb", buffering=0) as file:
            while True:
                file.write(bytes(1 << 20))
        await asyncio.sleep(self._random.uniform(1.0, 5.0))
        filler.unlink()
        await self._settled()

    async def _drain(self) -> None:
        victim = self._random.choice(self.machines[1:])
        number = await self._node_number(victim)
        await self._ask("PATCH", f"/nodes/{number}", {"draining": True})
        await asyncio.sleep(self._random.uniform(0.5, 4.0))
        await self._ask("PATCH", f"/nodes/{number}", {"draining": False})
        await self._settled()

    async def _lose_disk(self) -> None:
        """Replace a node that lost its disk by a new one with the same name."""
        victim = self._random.choice(self.machines[1:])
        number = await self._node_number(victim)
        await victim.kill()
        victim.data = f"{victim.name}-{next(self._names)}"
        await victim.start(self._someone_else(victim).peer)
        await self._ask("PATCH", f"/nodes/{number}", {"draining": True})
        await self._settled(gone=number)
        await self._ask("PATCH", f"/nodes/{number}", {"removed": True})
