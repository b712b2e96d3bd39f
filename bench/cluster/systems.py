"""Starts three nodes of Context Store, etcd or NATS JetStream, and describes how the load
reaches them."""

import contextlib
import json
import os
import subprocess
import sys
import time
import urllib.error
import urllib.request
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "peers"))

import msgspec

from context_node.health.cluster_view import ClusterView, cluster_info
from context_node.placement.planner import MOVES_MAX, plan
from peer_builds import PEERS
from support.nodes.clusters import free_port

OUR_COMMAND = Path(sys.executable).parent / "contextstore"
CONTEXTS = 96
BATCH = 10
TEXT = 2 * (
    "A message of an ordinary length, as people and models write them to each other; it says"
    " little, but in words. "
)
NODES = 3
OURS, OURS_IN_ONE = "Context Store", "Context Store, 1 group"
READY_S = 60.0
LOG_LINES = 40


@dataclass
class System:
    """A running system under test."""

    name: str
    kind: str
    """The protocol of the load: http, etcd or nats."""
    targets: list[str]
    leading: list[list[str]]
    """For each target: the keys that it leads."""
    everywhere: list[list[str]]
    """For each target: all keys."""
    bodies: dict[str, str]
    """The request bodies by kind of write."""
    processes: list[subprocess.Popen[bytes]] = field(default_factory=list)

    def load(
        self, work: str, to_leader: bool, connections: int, seconds: float
    ) -> dict[str, float]:
        """Write over this many connections for some seconds, to the leaders of the keys or to any
        node. Returns the report of `bench/peers/load`. Raises RuntimeError if a write failed."""
        keys = self.leading if to_leader else self.everywhere
        asked = [index for index in range(NODES) if keys[index]]
        plan = {
            "kind": self.kind,
            "targets": [self.targets[index] for index in asked],
            "keys": [keys[index] for index in asked],
            "body": self.bodies[work],
            "batch": BATCH if work == "batch" and self.kind != "http" else 1,
            "connections": connections,
            "shared": 8,
            "seconds": seconds,
        }
        done = subprocess.run(
            [str(PEERS / "load")], input=json.dumps(plan), capture_output=True, text=True
        )
        if done.returncode != 0:
            raise RuntimeError(f"{self.name}: a round failed: {done.stderr.strip()[:300]}")
        report: dict[str, float] = json.loads(done.stdout)
        return report

    def cpu_s(self) -> float:
        total = 0
        for process in self.processes:
            rows = Path(f"/proc/{process.pid}/stat").read_text().rsplit(")", 1)[1].split()
            total += int(rows[11]) + int(rows[12])
        return total / os.sysconf("SC_CLK_TCK")


def single() -> str:
    return json.dumps({"message": {"role": "user", "content": TEXT}})


def batch() -> str:
    return json.dumps({"messages": [{"role": "user", "content": TEXT}] * BATCH})


# --- the systems ------------------------------------------------------------------------------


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
        except (
            OSError,
            urllib.error.URLError,
            ValueError,
            KeyError,
            subprocess.CalledProcessError,
        ):
            pass
        time.sleep(0.3)
    raise SystemExit(f"{what} was not ready after {READY_S * 3:g} s")


@contextlib.contextmanager
def our_nodes(
    folder: Path, *settings: str, command: Path = OUR_COMMAND, nodes: int = NODES
) -> Iterator[tuple[list[int], list[subprocess.Popen[bytes]]]]:
    """Run an empty cluster of Context Store with up to three replicas of every shard. Yields the
    ports and the processes of its nodes. `command` is the `contextstore` of another version."""
    ports, peers = [free_port() for _ in range(nodes)], [free_port() for _ in range(nodes)]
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
def ours(folder: Path, *settings: str, command: Path = OUR_COMMAND) -> Iterator[System]:
    with our_nodes(folder, *settings, command=command) as (ports, processes):
        url = f"http://127.0.0.1:{ports[0]}"
        leading: list[list[str]] = [[] for _ in range(NODES)]
        paths = [f"/v1/contexts/bench-{number}/messages?create=true" for number in range(CONTEXTS)]
        for path in paths:
            _, headers = ask(url + path, {"message": {"role": "user", "content": "first"}})
            leading[int(headers["X-Context-Leader"].removeprefix("n"))].append(path)
        targets = [f"127.0.0.1:{port}" for port in ports]
        yield System(
            OURS,
            "http",
            targets,
            leading,
            [paths] * NODES,
            {"single": single(), "batch": batch()},
            processes,
        )


@contextlib.contextmanager
def ours_in_one_group(folder: Path) -> Iterator[System]:
    """As `ours`, with one Raft group, as in etcd and in a stream of JetStream."""
    inner = folder / "one-group"
    inner.mkdir()
    with ours(inner, "--shards", "1") as system:
        system.name = OURS_IN_ONE
        yield system


@contextlib.contextmanager
def etcd(folder: Path) -> Iterator[System]:
    clients, peers = [free_port() for _ in range(NODES)], [free_port() for _ in range(NODES)]
    members = ",".join(f"e{number}=http://127.0.0.1:{peers[number]}" for number in range(NODES))
    commands = []
    for number in range(NODES):
        client, peer = (f"http://127.0.0.1:{ports[number]}" for ports in (clients, peers))
        command = [
            str(PEERS / "etcd"),
            "--name",
            f"e{number}",
            "--data-dir",
            str(folder / f"etcd{number}"),
            "--log-level",
            "error",
        ]
        command += ["--listen-client-urls", client, "--advertise-client-urls", client]
        command += ["--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer]
        commands.append(
            [
                *command,
                "--initial-cluster",
                members,
                "--initial-cluster-token",
                "bench",
                "--initial-cluster-state",
                "new",
            ]
        )
    with started(commands, folder, "etcd") as processes:

        def leader() -> list[int]:
            for number in range(NODES):
                status, _ = ask(f"http://127.0.0.1:{clients[number]}/v3/maintenance/status", {})
                if status["leader"] == status["header"]["member_id"]:
                    return [number]
            return []

        (leads,) = until_ready(leader, "etcd")
        keys = [f"bench/{number}" for number in range(CONTEXTS)]
        targets = [f"127.0.0.1:{port}" for port in clients]
        leading = [keys if number == leads else [] for number in range(NODES)]
        yield System(
            "etcd",
            "etcd",
            targets,
            leading,
            [keys] * NODES,
            {"single": single(), "batch": single()},
            processes,
        )


@contextlib.contextmanager
def jetstream(folder: Path) -> Iterator[System]:
    clients, routes = [free_port() for _ in range(NODES)], [free_port() for _ in range(NODES)]
    commands = []
    for number in range(NODES):
        others = ", ".join(f'"nats://127.0.0.1:{port}"' for port in routes)
        config = folder / f"nats{number}.conf"
        config.write_text(
            f'server_name: "s{number}"\nlisten: "127.0.0.1:{clients[number]}"\njetstream {{'
            f' store_dir: "{folder}/nats{number}", sync_interval: always }}\ncluster {{ name:'
            f' "bench", listen: "127.0.0.1:{routes[number]}", routes: [{others}] }}\n'
        )
        commands.append([str(PEERS / "nats"), "-c", str(config)])
    with started(commands, folder, "nats") as processes:

        def leader() -> list[int]:
            made = subprocess.run(
                [str(PEERS / "load"), "-create-stream", f"127.0.0.1:{clients[0]}"],
                capture_output=True,
                check=True,
            )
            return [int(json.loads(made.stdout)["leader"].removeprefix("s"))]

        (leads,) = until_ready(leader, "NATS")
        keys = [f"bench.{number}" for number in range(CONTEXTS)]
        targets = [f"127.0.0.1:{port}" for port in clients]
        leading = [keys if number == leads else [] for number in range(NODES)]
        yield System(
            "NATS R3",
            "nats",
            targets,
            leading,
            [keys] * NODES,
            {"single": single(), "batch": single()},
            processes,
        )
