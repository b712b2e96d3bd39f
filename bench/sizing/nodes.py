"""Runs nodes on this machine, plays conversations on all of them at once, and measures what they
use."""

import contextlib
import json
import shutil
import subprocess
import tempfile
import time
import urllib.request
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TypedDict

import apsw

from peer_builds import PEERS
from processes import OUR_COMMAND, Server, free_port, server
from systems import ask, until_ready

SECRET = {"CONTEXTSTORE_CLUSTER_SECRET": "a secret of a benchmark's nodes"}


CONNECTIONS = 8
"""Requests at a time to each node: fewer than it could take, as in a cluster with room."""


SIZES = "SELECT name, sum(pgsize) FROM dbstat GROUP BY name"
KINDS = {"messages": "messages", "keys": "keys"} | dict.fromkeys(
    ("search_words", "search_blocks"), "index"
)
"""What the tables of a shard hold. All others belong to contexts."""


class Step(TypedDict, total=False):
    """A request of a run, for `bench/peers/chats`."""

    method: str
    path: str
    body: str
    keyed: bool


@dataclass(frozen=True, slots=True)
class Played:
    """What happened during a load. `cpu_s` is the CPU time of all nodes."""

    runs: int
    seconds: float
    cpu_s: float

    @property
    def cpu_us(self) -> float:
        """CPU time of a run."""
        return 1e6 * self.cpu_s / self.runs


@dataclass(frozen=True, slots=True)
class Nodes:
    """A running cluster, with its data in `folder`."""

    servers: Sequence[Server]
    folder: Path

    def cpu_s(self) -> float:
        return sum(node.cpu_s() for node in self.servers)

    def memory_bytes(self) -> float:
        """Peak of the resident memory of a node, on average."""
        return sum(node.peak_bytes() for node in self.servers) / len(self.servers)

    def disk_bytes(self) -> float:
        """Size of the files of a node, on average."""
        return sum(map(_size, self.folder.rglob("*"))) / len(self.servers)

    def stored_bytes(self) -> Counter[str]:
        """Size of the tables of all shards, once all changes are stored: `messages`, `keys`,
        `index` and `contexts`."""
        until_ready(
            lambda: all(node.metrics()["contextstore_dirty_bytes"] == 0 for node in self.servers),
            "the state of the shards",
        )
        found: Counter[str] = Counter()
        for path in self.folder.rglob("state/?????-????????.db"):
            with tempfile.TemporaryDirectory() as folder:  # a node locks its files
                shutil.copy(f"{path}-wal", folder)
                database = apsw.Connection(shutil.copy(path, folder))
                for name, size in database.execute(SIZES):
                    found[KINDS.get(name, "contexts")] += size
                database.close()
        return found

    def play(
        self,
        chats: Sequence[Sequence[str]],
        steps: Sequence[Step],
        connections: int = CONNECTIONS,
        **pace: float | bool,
    ) -> Played:
        """Send the steps again and again to chats, of which each node has its own, over this number
        of connections to each node. `rate` is the number of runs per second for all nodes together.
        Raises RuntimeError if a request failed."""
        if "rate" in pace:
            pace["rate"] /= len(self.servers)
        before, begun = self.cpu_s(), time.monotonic()
        players = []
        for node, mine in zip(self.servers, chats, strict=True):
            plan = {
                "target": node.url.removeprefix("http://"),
                "chats": mine,
                "connections": min(connections, len(mine)),
                "steps": steps,
                **pace,
            }
            player = subprocess.Popen(
                [str(PEERS / "chats")],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                text=True,
            )
            assert player.stdin is not None
            player.stdin.write(json.dumps(plan))
            player.stdin.close()
            player.stdin = None
            players.append(player)
        runs = 0
        for player in players:
            output, errors = player.communicate()
            if player.returncode != 0:
                raise RuntimeError(f"a request failed: {errors.strip()[:600]}")
            runs += json.loads(output)["all_runs"]
        return Played(runs, time.monotonic() - begun, self.cpu_s() - before)

    def by_leader(self, names: Sequence[str]) -> list[list[str]]:
        """Create these chats. Returns for each node those that it leads."""
        led: list[list[str]] = [[] for _ in self.servers]
        message = {"message": {"role": "user", "content": "first"}}
        for name in names:
            url = f"{self.servers[0].url}/v1/contexts/{name}/messages?create=true"
            _, headers = ask(url, message)
            led[int(headers["X-Context-Leader"].removeprefix("n"))].append(name)
        return led


@contextlib.contextmanager
def running(folder: Path, nodes: int, replicas: int, *settings: str) -> Iterator[Nodes]:
    """Run an empty cluster with this number of replicas of each shard, until the block ends."""
    folder.mkdir()
    peers = [free_port() for _ in range(nodes)]
    with contextlib.ExitStack() as stack:
        servers: list[Server] = []
        for number in range(nodes):
            command = [str(OUR_COMMAND), "serve", "--drain-s", "0", "--node-name", f"n{number}"]
            command += ["--data-dir", str(folder / f"n{number}"), "--log-level", "error"]
            command += ["--peer-port", str(peers[number]), *settings]
            if number:
                command += ["--join", f"127.0.0.1:{peers[0]}"]
            servers.append(stack.enter_context(server(command, "/health/ready", SECRET)))
            if number == 0:
                _set_replicas(servers[0].url, replicas)

        def is_balanced() -> bool:
            view, _ = ask(f"{servers[0].url}/v1/cluster")
            return (
                view["shards_healthy"] == view["shards_total"]
                and all(
                    len(shard["replicas"]) == replicas or shard["is_system"]
                    for shard in view["shards"]
                )
                and min(node["leaders"] for node in view["nodes"])
                >= view["shards_total"] // nodes - 1
            )

        until_ready(is_balanced, "the cluster")
        yield Nodes(servers, folder)


def _set_replicas(url: str, replicas: int) -> None:
    body = json.dumps({"replication_factor": replicas}).encode()
    headers = {"Content-Type": "application/json"}
    change = urllib.request.Request(f"{url}/v1/cluster", body, headers, method="PATCH")
    urllib.request.urlopen(change, timeout=30).close()


def _size(path: Path) -> int:
    with contextlib.suppress(FileNotFoundError):  # a file may be removed at any time
        return path.stat().st_size if path.is_file() else 0
    return 0
