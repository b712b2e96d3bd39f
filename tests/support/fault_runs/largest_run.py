"""Sends the largest legal form of every route to nodes under a real memory limit, alone and many at
once, while another key sends small requests.

A stall is the CPU time that a node spends while such a small request waits: on its event loop, or
in its other threads while the loop is blocked, as by the interpreter's lock. So other programs on
the machine do not lengthen it. For the same reason the election timeout is long: a node that keeps
the bound on stalls cannot cause an election with the usual one either. The request timeout is long
too, because the largest batches take seconds of CPU time, and many times that on a busy machine.
"""

import asyncio
import os
import re
import select
import socket
import threading
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from operator import sub
from pathlib import Path
from shutil import rmtree
from tempfile import TemporaryDirectory

import aiohttp

from context_node.base.config.settings import MIB, Settings
from context_node.http.app import all_routes
from context_node.server.options import node_options
from support.fault_runs.cluster_run import SETTLE_S, ClusterRun
from support.fault_runs.largest_requests import Case, LargestRequests, Request
from support.fault_runs.machines import Machine, logs_on_error
from support.machine.cgroups import memory_limited

STALL_S_MAX = 1.0
"""A stall of this length could cause an election. Shorter ones are only reported."""
PROBE_S = 0.02
"""Pause between two small requests, and so the most by which a stall is measured too short."""
KEY, OTHER_KEY = "cs_large_" + "a" * 43, "cs_small_" + "b" * 43
SMALL_REQUEST = (
    "GET /v1/contexts/small?consistency=local HTTP/1.1\r\nHost: localhost\r\n"
    f"Authorization: Bearer {OTHER_KEY}\r\n\r\n"
).encode()
"""A local read passes admission control, and waits for no other node."""
ROUTES = {route.name: route for route in all_routes()}
HEADING = f"{'route':<42}{'alone':<10}{'at once':<28} MiB loop ms threads    s  problems"


@dataclass
class Row:
    """The result of one case, or of building a state."""

    name: str
    alone: Counter[str] = field(default_factory=Counter)
    at_once: Counter[str] = field(default_factory=Counter)
    """By status, or by the name of the client's error."""
    peak_bytes: int = 0
    """The most resident memory of any node. It includes code that the nodes share."""
    stalls_s: tuple[float, ...] = (0.0, 0.0)
    """The longest by the event loop, and by all other threads together."""
    took_s: float = 0.0
    problems: list[str] = field(default_factory=list)
    """All but the stall."""

    @property
    def has_stalled(self) -> bool:
        return max(self.stalls_s) >= STALL_S_MAX

    @property
    def is_clean(self) -> bool:
        return not self.problems and not self.has_stalled

    def __str__(self) -> str:
        at_once = " ".join(f"{count}x{status}" for status, count in sorted(self.at_once.items()))
        problems = dict.fromkeys([*self.problems, *["stall"] * self.has_stalled])
        return (
            f"{self.name:<42}{' '.join(self.alone):<10}{at_once:<28}{self.peak_bytes // MIB:>4}"
            f"{self.stalls_s[0] * 1000:>8.0f}{self.stalls_s[1] * 1000:>8.0f}{self.took_s:>5.0f}"
            f"  {'; '.join(problems)}"
        ).rstrip()


@contextmanager
def folder_on_disk() -> Iterator[Path]:
    """A temporary folder for the nodes. The pages of a tmpfs would count as their memory."""
    build = Path(__file__).resolve().parents[3] / "build"
    build.mkdir(exist_ok=True)
    with TemporaryDirectory(prefix="largest-", dir=build) as name, logs_on_error(Path(name)):
        yield Path(name)


class LargestRun(ClusterRun):
    """Nodes with default limits, each in a cgroup of `limit_bytes`."""

    def __init__(self, folder: Path, *, nodes: int, limit_bytes: int, at_once: int) -> None:
        super().__init__(folder, nodes=nodes, seed=1)
        self._limit_bytes, self._at_once = limit_bytes, at_once
        options = node_options(Settings(memory_limit=limit_bytes))
        self._requests = LargestRequests(options, 1 + at_once)
        self._states: set[str] = set()
        self._facts: dict[str, object] = {}
        for machine in self.machines:
            machine.environment["CONTEXTSTORE_API_KEYS"] = f"{KEY}=read+write+admin,{OTHER_KEY}"
            machine.settings += ["--election-ticks", "100", "--slow-disk-s", "0"]
            machine.settings += ["--request-timeout-s", "300"]
            log_bytes = options.maintenance.shard_log_bytes_max
            machine.settings += [f"--constant=maintenance.shard_log_bytes_max={log_bytes}"]

    def cases(self, names: Sequence[str] = ()) -> list[Case]:
        """The cases with these names, by default all. A name is a route, ROUTE:FORM, or :STATE."""
        return [
            case
            for case in self._requests.cases()
            if not names
            or {case.route, f"{case.route}:{case.form}", *(f":{one}" for one in case.states)}
            & set(names)
        ]

    async def run(self, cases: Sequence[Case]) -> AsyncIterator[Row]:
        """A row for each case, and for each state that it needs. After a kill, the next case gets a
        new cluster. Raises `NoCgroup`."""
        headers = {"Authorization": f"Bearer {KEY}", "Accept": "text/event-stream"}
        connector = aiohttp.TCPConnector(limit=0)
        timeout = aiohttp.ClientTimeout(sock_read=10 * SETTLE_S)
        session = aiohttp.ClientSession(headers=headers, connector=connector, timeout=timeout)
        with ExitStack() as cgroups:
            try:
                self._session = session
                for machine in self.machines:
                    limited = memory_limited(machine.name, self._limit_bytes)
                    machine.launcher = cgroups.enter_context(limited)
                for case in cases:
                    async for row in self._run_case(case):
                        yield row
            finally:
                await session.close()
                for machine in self.machines:
                    await machine.kill()

    async def _run_case(self, case: Case) -> AsyncIterator[Row]:
        is_restoring = bool({"empty", "restore"} & self._states)
        needs_empty = bool({"empty", "restore"} & set(case.states))
        if self._dead() or is_restoring != needs_empty:
            await self._start()
        for state in [*["long"] * ("forks" in case.states), *case.states]:
            if state not in self._states and not self._dead():
                self._states.add(state)
                yield await self._watch(f"(state {state})", partial(self._build, state))
        name = f"{case.route}:{case.form}".rstrip(":")
        if self._dead():
            yield Row(name, problems=["its state could not be built"])
        else:
            yield await self._watch(name, partial(self._send_case, case))

    async def _start(self) -> None:
        """Start an empty cluster, and wait until its leaders are spread."""
        self._states.clear()
        for machine in self.machines:
            await machine.kill()
        for machine in self.machines:
            rmtree(machine.folder / machine.data, ignore_errors=True)
            await machine.start()
        await self._settled()
        async with asyncio.timeout(SETTLE_S):
            while True:
                shards = (await self._look_at_cluster())["shards"]
                led = Counter(each["leader"] for each in shards if not each["is_system"])
                if len(led) == len(self.machines) and max(led.values()) - min(led.values()) <= 1:
                    break
                await asyncio.sleep(0.1)
        await self._settled()
        leader = next(each["leader"] for each in shards if each["shard"] == 0)
        self._facts = {**await self._ask("GET", "/self"), "leader": leader}

    def _dead(self) -> list[Machine]:
        return [
            one for one in self.machines if not one.process or one.process.returncode is not None
        ]

    async def _watch(self, name: str, work: Callable[[Row], Awaitable[None]]) -> Row:
        """Measure the nodes during some work, and until they have stored what it wrote."""
        row, terms, began_s = Row(name), await self._terms(), time.monotonic()
        probes = [
            Probe(one.process.pid, (one.address, one.port), SMALL_REQUEST, row)
            for one in self.machines
            if one.process
        ]
        try:
            await work(row)
            for machine in self.machines:  # A list waits until a node has applied all entries.
                with suppress(aiohttp.ClientError):
                    async with self._session.get(f"{machine.url}/v1/contexts?limit=1") as response:
                        await response.read()
            while not self._dead():
                before_s = [probe.cpu_s for probe in probes]
                await asyncio.sleep(0.3)
                if all(p.cpu_s - was_s < 0.05 for p, was_s in zip(probes, before_s, strict=True)):
                    break
        finally:
            for probe in probes:
                await asyncio.to_thread(probe.stop)
        row.took_s = time.monotonic() - began_s
        if dead := self._dead():
            codes = [one.process and one.process.returncode for one in dead]
            row.problems = [f"KILLED: {len(dead)} of the nodes, with {codes}"]
        elif elections := await self._terms() - terms:
            row.problems.append(f"{elections} elections")
        return row

    async def _terms(self) -> int:
        return sum(shard["term"] for shard in (await self._look_at_cluster())["shards"])

    async def _build(self, state: str, row: Row) -> None:
        for request in self._requests.state(state):
            for _ in range(int(SETTLE_S)):
                if (status := await self._send(request, 0, row, may_refuse=True)) != "503":
                    break
                await asyncio.sleep(1)
            else:
                row.problems.append("always refused")
            row.alone[status] += 1
            if row.problems:
                return

    async def _send_case(self, case: Case, row: Row) -> None:
        row.alone[await self._send(case.request(0), 0, row, may_refuse=False)] += 1
        if not self._dead():
            numbers = range(1, 1 + self._at_once)
            sent = [self._send(case.request(n), n, row, may_refuse=True) for n in numbers]
            row.at_once.update(await asyncio.gather(*sent))

    async def _send(self, request: Request, number: int, row: Row, *, may_refuse: bool) -> str:
        """Returns the status. Reads all go to one node. Writes go to all nodes, so that a leader
        gets those of the others too."""
        route, body = ROUTES[request.route], request.body
        machine = self.machines[number % len(self.machines) if route.is_write else 0]
        values = iter(request.path.values())
        path = re.sub(r"\{\w+\}", lambda _: str(next(values)), route.path)
        facts = {**self._facts, "now_ms": time.time_ns() // 1_000_000}
        data = body.format(**facts).encode() if isinstance(body, str) else body
        headers = {"Content-Type": route.body_types[0], "Content-Length": str(len(data))}
        try:
            async with self._session.request(
                route.method,
                f"{machine.url}{path}?{request.query}",
                data=_pieces(data) if data else None,
                headers=headers,
                expect100=len(data) > MIB,  # Or a refusal would close the connection.
            ) as response:
                status, last = response.status, b""
                async for piece in response.content.iter_any():
                    last = last[-200:] + piece
                    if route.name == "streamContext" and b"event: context" in last:
                        break  # The replay is over.
        except (aiohttp.ClientError, TimeoutError) as error:
            row.problems.append(type(error).__name__)
            return "failed"
        is_refused = status in (429, 503) and "Retry-After" in response.headers
        if b'"policy_not_found"' in last:  # The shards of other nodes get it a moment later.
            status, is_refused = 503, True
        if status not in route.statuses and not (may_refuse and is_refused):
            row.problems.append(f"{status} {last[:200].decode(errors='replace')}")
        if status == 500:
            row.problems += self._logged_errors()
        return str(status)

    def _logged_errors(self) -> list[str]:
        """The lines of the nodes' logs that have a traceback. The logs are deleted after a run."""
        logs = [one.folder / f"{one.name}.log" for one in self.machines]
        lines = [line for log in logs for line in log.read_text(errors="replace").splitlines()]
        return [line for line in lines if "Traceback" in line]


class Probe:
    """Repeats a small request to a process until `stop`, and measures the process for a row."""

    def __init__(self, pid: int, address: tuple[str, int], request: bytes, row: Row) -> None:
        self.cpu_s = 0.0
        """The CPU time of the process so far."""
        self._proc = Path(f"/proc/{pid}")
        self._row = row
        self._is_over = threading.Event()
        (self._proc / "clear_refs").write_text("5")  # Resets the peak; see proc(5).
        self._thread = threading.Thread(target=self._run, args=(address, request))
        self._thread.start()

    def stop(self) -> None:
        self._is_over.set()
        self._thread.join()

    def _run(self, address: tuple[str, int], request: bytes) -> None:
        row = self._row
        with suppress(OSError), socket.create_connection(address) as peer:
            while not self._is_over.wait(PROBE_S):
                peer.sendall(request)
                last, waited_s = self._measure(), (0.0, 0.0)
                while not select.select([peer], [], [], 0.01)[0]:
                    # It counts only if the response is still missing afterwards: this thread may
                    # have had to wait for a processor.
                    before, last = last, self._measure()
                    loop_s, threads_s = map(sub, last, before, strict=False)
                    waited_s = waited_s[0] + loop_s, waited_s[1] + threads_s * self._is_blocked()
                    if not select.select([peer], [], [], 0)[0]:
                        row.stalls_s = tuple(map(max, row.stalls_s, waited_s, strict=False))
                response = b""
                while not response.endswith(b"}") and (piece := peer.recv(4096)):
                    response += piece
                if b'"overloaded"' in response:
                    row.problems.append("the other key was refused")

    def _is_blocked(self) -> bool:
        """Whether the event loop neither runs nor waits for a processor."""
        stat = (self._proc / "task" / self._proc.name / "stat").read_text()
        return stat.rpartition(")")[2].split()[0] != "R"

    def _measure(self) -> tuple[float, float]:
        """Note the peak of the memory. Returns the CPU seconds of the event loop, and of all other
        threads."""
        if peak := re.search(r"VmHWM:\s*(\d+)", (self._proc / "status").read_text()):
            self._row.peak_bytes = max(self._row.peak_bytes, int(peak[1]) * 1024)
        loop_s, self.cpu_s = _cpu_s(self._proc / "task" / self._proc.name), _cpu_s(self._proc)
        return loop_s, self.cpu_s - loop_s


def _cpu_s(folder: Path) -> float:
    """The CPU time of a process or a thread, from its folder in /proc."""
    fields = (folder / "stat").read_text().rpartition(")")[2].split()
    return sum(map(int, fields[11:13])) / os.sysconf("SC_CLK_TCK")


async def _pieces(data: bytes) -> AsyncIterator[bytes]:
    for start in range(0, len(data), MIB // 4):
        yield data[start : start + MIB // 4]
