"""Starts a cluster of Context Store, and writes to it with `bench/peers/load`."""

import contextlib
import json
import os
import subprocess
import sys
import time
import urllib.request
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "peers"))

import msgspec

from context_node.control.health.cluster_view import ClusterView, cluster_info
from context_node.control.placement.planner import MOVES_MAX, plan
from peer_builds import PEERS
from support.machine.ports import free_port

OUR_COMMAND = Path(sys.executable).parent / "contextstore"
CONTEXTS = 96
TEXT = 2 * (
    "A message of an ordinary length, as people and models write them to each other; it says"
    " little, but in words. "
)
NODES = 3
READY_S = 60.0
LOG_LINES = 40


@dataclass
class System:
    """A running cluster."""

    targets: list[str]
    leading: list[list[str]]
    """For each target: the keys that it leads."""
    everywhere: list[list[str]]
    """For each target: all keys."""
    processes: list[subprocess.Popen[bytes]]

    def load(self, to_leader: bool, connections: int, seconds: float) -> dict[str, float]:
        """Write over this many connections for some seconds, to the leaders of the keys or to any
        node. Returns the report of `bench/peers/load`. Raises RuntimeError if a write failed."""
        keys = self.leading if to_leader else self.everywhere
        asked = [index for index in range(NODES) if keys[index]]
        plan = {
            "targets": [self.targets[index] for index in asked],
            "keys": [keys[index] for index in asked],
            "body": json.dumps({"message": {"role": "user", "content": TEXT}}),
            "connections": connections,
            "seconds": seconds,
        }
        done = subprocess.run(
            [str(PEERS / "load")], input=json.dumps(plan), capture_output=True, text=True
        )
        if done.returncode != 0:
            raise RuntimeError(f"a round failed: {done.stderr.strip()[:300]}")
        report: dict[str, float] = json.loads(done.stdout)
        return report

    def cpu_s(self) -> float:
        total = 0
        for process in self.processes:
            rows = Path(f"/proc/{process.pid}/stat").read_text().rsplit(")", 1)[1].split()
            total += int(rows[11]) + int(rows[12])
        return total / os.sysconf("SC_CLK_TCK")


@contextlib.contextmanager
def started(
    commands: list[list[str]], folder: Path, name: str, environment: dict[str, str] | None = None
) -> Iterator[list[subprocess.Popen[bytes]]]:
    processes = []
    try:
        for number, command in enumerate(commands):
            with (folder / f"{name}{number}.log").open("wb") as log:
                processes.append(
                    subprocess.Popen(
                        command, stdout=log, stderr=log, env={**os.environ, **(environment or {})}
                    )
                )
        yield processes
    except BaseException:
        for number in range(len(processes)):
            _print_end(folder / f"{name}{number}.log")
        raise
    finally:
        for process in processes:
            process.terminate()
        for process in processes:
            try:
                process.wait(timeout=20)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()


def _print_end(log: Path) -> None:
    """Print the last lines of a server's log after a failure, before the folder is removed."""
    lines = log.read_text(errors="replace").splitlines()[-LOG_LINES:]
    print(f"--- end of {log.name}", *lines, sep="\n", file=sys.stderr, flush=True)


def ask(url: str, body: object = None) -> tuple[Any, Any]:
    data = None if body is None else json.dumps(body).encode()
    request = urllib.request.Request(url, data, {"Content-Type": "application/json"})
    with urllib.request.urlopen(request, timeout=10) as response:
        return json.load(response), response.headers


def until_ready(check: Any, what: str) -> Any:
    end = time.monotonic() + READY_S * 3
    while time.monotonic() < end:
        try:
            if found := check():
                return found
        except OSError, ValueError, KeyError:
            pass
        time.sleep(0.3)
    raise SystemExit(f"{what} was not ready after {READY_S * 3:g} s")


@contextlib.contextmanager
def our_nodes(
    folder: Path,
    *settings: str,
    command: Path = OUR_COMMAND,
    nodes: int = NODES,
    all_ports: list[int] | None = None,
) -> Iterator[tuple[list[int], list[subprocess.Popen[bytes]]]]:
    """Run an empty cluster of Context Store with up to three replicas of every shard. Yields the
    ports and the processes of its nodes. `command` is the `contextstore` of another version.
    With the same folder and `all_ports`, two for each node, an earlier cluster starts again."""
    all_ports = all_ports or [free_port() for _ in range(2 * nodes)]
    ports, peers = all_ports[:nodes], all_ports[nodes:]
    commands = [
        [
            str(command),
            "serve",
            "--node-name",
            f"n{number}",
            "--data-dir",
            str(folder / f"ours{number}"),
        ]
        + ["--port", str(ports[number]), "--peer-port", str(peers[number])]
        + (["--join", f"127.0.0.1:{peers[0]}"] if number else [])
        + list(settings)
        for number in range(nodes)
    ]
    with started(
        commands, folder, "ours", {"CONTEXTSTORE_CLUSTER_SECRET": "a secret of a benchmark's nodes"}
    ) as processes:
        url = f"http://127.0.0.1:{ports[0]}"

        def is_whole() -> bool:
            view, _ = ask(f"{url}/v1/cluster")
            return view["shards_healthy"] == view["shards_total"] and all(
                sum(one["is_voter"] for one in shard["replicas"]) >= min(nodes, NODES)
                for shard in view["shards"]
            )

        def is_balanced() -> bool:
            view = msgspec.convert(ask(f"{url}/v1/cluster")[0], ClusterView)
            planned = plan(cluster_info(view), MOVES_MAX)
            return len(view.nodes) == nodes and not (planned.steps or planned.moves_left)

        until_ready(is_whole, "our cluster")
        until_ready(is_balanced, "the balance of our cluster")
        yield ports, processes


@contextlib.contextmanager
def ours(folder: Path, command: Path) -> Iterator[System]:
    with our_nodes(folder, command=command) as (ports, processes):
        url = f"http://127.0.0.1:{ports[0]}"
        leading: list[list[str]] = [[] for _ in range(NODES)]
        paths = [f"/v1/contexts/bench-{number}/messages?create=true" for number in range(CONTEXTS)]
        for path in paths:
            _, headers = ask(url + path, {"message": {"role": "user", "content": "first"}})
            leading[int(headers["X-Context-Leader"].removeprefix("n"))].append(path)
        targets = [f"127.0.0.1:{port}" for port in ports]
        yield System(targets, leading, [paths] * NODES, processes)
