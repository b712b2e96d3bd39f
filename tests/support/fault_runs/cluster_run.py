"""Runs a cluster of real processes under load, and checks the result of every operation."""

import asyncio
import itertools
import random
import time
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import aiohttp

from support.fault_runs.histories import (
    Append,
    LogOperation,
    Mark,
    Operation,
    Read,
    Rule,
    Seen,
    Tail,
    Violation,
    by_context,
    check_log,
)
from support.fault_runs.machines import SHARDS, Machine
from support.machine.netns import Hosts
from support.machine.ports import free_port

CONTEXTS = 12
CLIENTS = 12
REQUEST_TIMEOUT_S = 5.0
TAIL = 5
SETTLE_S = 60.0


@dataclass(slots=True)
class Report:
    """Result of a run."""

    operations: int = 0
    acknowledged: int = 0
    unknown: int = 0
    refused: Counter[str] = field(default_factory=Counter)
    faults: Counter[str] = field(default_factory=Counter)
    violations: list[Violation] = field(default_factory=list)
    gaps_s: list[float] = field(default_factory=list)
    """For each kill of a leader: the longest time without an acknowledged append to one context."""
    compared: int = 0
    """Number of shards whose replicas were compared at the end, by a hash of their whole state."""

    @property
    def is_clean(self) -> bool:
        return not self.violations

    def __str__(self) -> str:
        faults = ", ".join(f"{count} x {name}" for name, count in sorted(self.faults.items()))
        text = (
            f"{self.operations:,} operations, {self.acknowledged:,} appends acknowledged,"
            f" {self.unknown:,} without a response; "
        )
        text += f"faults: {faults}; "
        if self.refused:
            refused = ", ".join(f"{count} x {code}" for code, count in sorted(self.refused.items()))
            text += f"refused: {refused}; "
        gaps = sorted(self.gaps_s)
        if gaps:
            text += (
                f"{len(gaps)} gaps after the death of a leader: median {gaps[len(gaps) // 2]:.2f}"
                f" s, maximum {gaps[-1]:.2f} s; "
            )
        return text + (
            f"replicas of {self.compared} shards compared at the end; {len(self.violations)}"
            " violations"
        )


class ClusterRun:
    """A cluster under load from clients. Subclasses start it and decide what happens to it.

    A client sends each request to any node, as if through a load balancer. It retries an append
    with the same message id until a node acknowledges it. `_validate` checks all operations at the
    end.
    """

    def __init__(self, folder: Path, *, nodes: int, seed: int, hosts: Hosts | None = None) -> None:
        """`hosts` has a host for each node, and this process must reach them all. Without it all
        nodes run on loopback, and the network between them cannot be cut."""
        first = free_port()
        self.hosts = hosts
        self.machines = [
            Machine(folder, f"n{index + 1}", first, is_first=index == 0, hosts=hosts, host=index)
            for index in range(nodes)
        ]
        self.report = Report()
        self._random = random.Random(seed)
        self._operations: list[LogOperation] = []
        self._acknowledged: list[tuple[int, str]] = []
        self._took: list[tuple[int, int]] = []
        """For each acknowledged append: the time of its first attempt and of its acknowledgement,
        in monotonic nanoseconds."""
        self._stop = asyncio.Event()
        self._names = itertools.count(1)
        self._session: aiohttp.ClientSession

    @asynccontextmanager
    async def _running(self) -> AsyncIterator[list[asyncio.Task[None]]]:
        """Open the HTTP session, and yield a list for the tasks of the clients. When the block
        ends, the nodes are killed and the clients are cancelled."""
        clients: list[asyncio.Task[None]] = []
        timeout = aiohttp.ClientTimeout(total=REQUEST_TIMEOUT_S)
        async with aiohttp.ClientSession(timeout=timeout) as self._session:
            try:
                yield clients
            finally:
                self._stop.set()
                for machine in self.machines:
                    await machine.kill()
                    machine.unmount()
                for client in clients:
                    client.cancel()
                await asyncio.gather(*clients, return_exceptions=True)

    # --- clients ------------------------------------------------------------------------------

    async def _client(self, number: int) -> None:
        chosen = random.Random(number)
        while not self._stop.is_set():
            context = f"c{chosen.randrange(CONTEXTS)}"
            if chosen.random() < 0.5:
                await self._append(number, context, chosen)
            else:
                await self._look(number, context, chosen)

    async def _append(self, number: int, context: str, chosen: random.Random) -> None:
        name = f"m{next(self._names)}"
        body = {"message": {"role": "user", "content": f"message {name}", "id": name}}
        began = time.monotonic_ns()
        while not self._stop.is_set():
            machine = chosen.choice(self.machines)
            called = time.monotonic_ns()
            try:
                async with self._session.post(
                    f"{machine.url}/v1/contexts/{context}/messages?create=true", json=body
                ) as response:
                    value = await response.json()
                    status = response.status
            except aiohttp.ClientConnectorError, ConnectionRefusedError:
                await asyncio.sleep(0.02)
                continue  # nothing was sent
            except aiohttp.ClientError, TimeoutError, OSError, ValueError:
                self._note(number, called, None, Append(name, context), Mark.UNKNOWN)
                self.report.unknown += 1
                continue
            if status == 201:
                self._note(number, called, time.monotonic_ns(), Append(name, context), value["seq"])
                self._acknowledged.append((time.monotonic_ns(), context))
                self._took.append((began, time.monotonic_ns()))
                return
            self._note_error(machine, f"an append to {context}", status, value)
            if value["error"] == "outcome_unknown":
                self._note(number, called, None, Append(name, context), Mark.UNKNOWN)
            await asyncio.sleep(0.02)
        # The append was never acknowledged. An attempt that is recorded as unknown may have stored
        # it.

    async def _look(self, number: int, context: str, chosen: random.Random) -> None:
        machine = chosen.choice(self.machines)
        called = time.monotonic_ns()
        whole = chosen.random() < 0.5
        path = f"/v1/contexts/{context}" if whole else f"/v1/contexts/{context}/tail?limit={TAIL}"
        try:
            async with self._session.get(machine.url + path) as response:
                value = await response.json()
                status = response.status
        except aiohttp.ClientError, TimeoutError, OSError, ValueError:
            await asyncio.sleep(0.02)
            return
        if status == 404:
            self._note(number, called, time.monotonic_ns(), Read(context), 0)
        elif status == 200 and whole:
            self._note(number, called, time.monotonic_ns(), Read(context), value["last_seq"])
        elif status == 200:
            ids = tuple(one["id"] for one in value["messages"])
            self._note(
                number,
                called,
                time.monotonic_ns(),
                Tail(TAIL, context),
                Seen(ids, value["last_seq"]),
            )
        else:
            self._note_error(machine, f"GET {path}", status, value)
            await asyncio.sleep(0.02)

    def _note(
        self, client: int, called: int, returned: int | None, asked: object, output: object
    ) -> None:
        self._operations.append(Operation(client, called, returned, asked, output))  # type: ignore[arg-type]

    def _note_error(self, machine: Machine, what: str, status: int, value: Any) -> None:
        """Count an error. A node with a fault may refuse a request, but a status of 500 is always
        a violation."""
        self.report.refused[str(value.get("error"))] += 1
        if status == 500:
            sentence = f"{machine.name} returned 500 for {what}: {value}"
            self.report.violations.append(Violation(Rule.FAULT, sentence))

    # --- queries and checks -------------------------------------------------------------------

    async def _ask(self, method: str, path: str = "", body: object = None) -> Any:
        """Send a request to the admin API of any node, and retry it for `SETTLE_S`."""
        until = time.monotonic() + SETTLE_S
        last: object = None
        while time.monotonic() < until:
            machine = self._random.choice(self.machines)
            try:
                async with self._session.request(
                    method, f"{machine.url}/v1/cluster{path}", json=body
                ) as response:
                    last = None if response.status == 204 else await response.json()
                    if response.status in (200, 204):
                        return last
                    self._note_error(machine, f"{method} /v1/cluster{path}", response.status, last)
            except (aiohttp.ClientError, TimeoutError, OSError, ValueError) as error:
                last = error
            await asyncio.sleep(0.1)
        raise AssertionError(f"{method} {path} did not succeed within {SETTLE_S:g} s: {last}")

    async def _look_at_cluster(self) -> Any:
        return await self._ask("GET")

    async def _node_number(self, machine: Machine) -> int:
        view = await self._look_at_cluster()
        return max(int(node["number"]) for node in view["nodes"] if node["name"] == machine.name)

    async def _settled(self, gone: int | None = None) -> None:
        """Wait until every node is alive, every shard has all its voters and all moves are done.
        The node `gone` must have no replicas left."""
        until = time.monotonic() + SETTLE_S
        view: Any = None
        while time.monotonic() < until:
            view = await self._look_at_cluster()
            wanted = min(3, len(self.machines))
            shards = [each for each in view["shards"] if not each["is_system"]]
            is_whole = all(
                sum(one["is_voter"] for one in each["replicas"]) == wanted == len(each["replicas"])
                for each in shards
            )
            held = {one["node"] for each in view["shards"] for one in each["replicas"]}
            alive = [node for node in view["nodes"] if node["is_alive"]]
            if (
                view["shards_healthy"] == SHARDS
                and is_whole
                and gone not in held
                and len(alive) >= len(self.machines)
            ):
                return
            await asyncio.sleep(0.1)
        raise AssertionError(f"the cluster did not settle within {SETTLE_S:g} s: {view}")

    async def _validate(self) -> None:
        self.report.operations = len(self._operations)
        self.report.acknowledged = len(self._acknowledged)
        for context, operations in by_context(self._operations).items():
            for machine in self.machines:
                history = await self._history(machine, context)
                self.report.violations += check_log(operations, history)
        self.report.compared, differing = await self._compare_replicas()
        self.report.violations += [
            Violation(Rule.REPLICAS, f"the replicas of shard {shard} differ: {found}")
            for shard, found in differing
        ]

    async def _compare_replicas(self) -> tuple[int, list[tuple[int, Any]]]:
        """Compare the replicas of every shard by a hash of their whole state at one entry. Returns
        the number of shards, and those that differ."""
        differing = []
        shards = (await self._look_at_cluster())["shards"]
        for shard in shards:
            found = await self._ask("POST", f"/shards/{shard['shard']}/compare")
            if not found["is_equal"] or any(one["digest"] is None for one in found["replicas"]):
                differing.append((shard["shard"], found))
        return len(shards), differing

    async def _history(self, machine: Machine, context: str) -> list[tuple[int, str]]:
        found: list[tuple[int, str]] = []
        while True:
            url = (
                f"{machine.url}/v1/contexts/{context}/messages?limit=1000&from_seq={len(found) + 1}"
            )
            async with self._session.get(url) as response:
                value = await response.json()
                if response.status == 404:
                    return []
                assert response.status == 200, value
            found += [(one["seq"], one["id"]) for one in value["messages"]]
            if len(found) >= value["last_seq"]:
                return found

    def _someone_else(self, machine: Machine) -> Machine:
        return self._random.choice([other for other in self.machines if other is not machine])
