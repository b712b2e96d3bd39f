"""Three nodes with two shards, each of which may run the real build of any release."""

import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from support.api.cluster_calls import call, send
from support.machine.waiting import wait_until
from support.nodes.processes import COMMAND, START_DEADLINE_S, PlainNode, clean_environment

NAMES = ("n1", "n2", "n3")
FLAGS = ("--shards", "2", "--drain-s", "0", "--constant=cluster.raft_tick_s=0.05")

Program = Sequence[str]
"""The `contextstore` command of a build, as `program_of` returns it. Empty for this checkout."""


class ReleaseCluster:
    def __init__(self, folder: Path, peer_host: str, flags: Sequence[str]) -> None:
        (folder / "secret").write_text("the secret of a cluster of several releases")
        (folder / "secret").chmod(0o600)
        flags = (*FLAGS, "--peer-host", peer_host, *flags)
        self.nodes = [
            PlainNode(folder, name, "", flags, fresh=False, environment={}) for name in NAMES
        ]
        self._peer_host = peer_host

    def found(self, program: Program) -> None:
        """Start a new cluster."""
        first, *others = self.nodes
        first.program = program
        first.start()
        for node in others:
            self.begin(node, program).process.wait_ready()
        self.settle()

    def begin(self, node: PlainNode, program: Program = ()) -> PlainNode:
        """Start a node's process. It is told the others' addresses, which a frozen volume lacks."""
        node.program = program
        peers = [f"{self._peer_host}:{each.peer_port}" for each in self.nodes if each is not node]
        return node.begin("--join", ",".join(peers))

    def start(self, program: Program = ()) -> None:
        """Start all nodes on their volumes."""
        for node in self.nodes:
            self.begin(node, program)
        self.settle()

    def replace(self, node: PlainNode, program: Program = ()) -> None:
        """Take one step of a rolling upgrade."""
        node.stop()
        self.begin(node, program)
        self.settle()

    def kill(self) -> None:
        for node in self.nodes:
            node.kill()

    def settle(self) -> None:
        """Wait until each shard has a leader, and each node is up to date and knows the level."""

        def is_settled() -> bool:
            status, view = call(f"{self.nodes[0].url}/v1/cluster")
            return status == 200 and all(
                sum(one["is_voter"] and one["is_caught_up"] for one in shard["replicas"]) == 3
                and shard["leader"]
                for shard in view["shards"]
            )

        for node in self.nodes:
            node.process.wait_ready()
        wait_until(is_settled, "three replicas of each shard", START_DEADLINE_S)
        for node in self.nodes:
            origin = f"{node.url}/v1/cluster/backup"
            wait_until(lambda: call(origin)[0] == 200, "the feature level")  # noqa: B023

    def level(self) -> int:
        return int(send(f"{self.nodes[0].url}/v1/cluster")["feature_level"])

    def finalize(self, level: int, program: Program = ()) -> None:
        """Finalize the upgrade, and wait until the first node is at `level`."""
        run_release(program, "cluster", "finalize", "--url", self.nodes[0].url)
        self.wait_for_level(level)

    def wait_for_level(self, level: int) -> None:
        """Wait until the first node is at this feature level."""
        wait_until(lambda: self.level() == level, f"feature level {level}")

    def differing_shards(self) -> list[int]:
        """The shards whose replicas differ in any row."""
        url = f"{self.nodes[0].url}/v1/cluster"
        shards = [each["shard"] for each in send(url)["shards"]]
        compared = {shard: send(f"{url}/shards/{shard}/compare", "POST") for shard in shards}
        return [
            shard
            for shard, found in compared.items()
            if not found["is_equal"] or sum(bool(one["digest"]) for one in found["replicas"]) != 3
        ]


@contextmanager
def release_cluster(
    folder: Path, *flags: str, peer_host: str = "127.0.0.1"
) -> Iterator[ReleaseCluster]:
    """A cluster whose nodes have not started yet. They are killed when the block ends."""
    cluster = ReleaseCluster(folder, peer_host, flags)
    try:
        yield cluster
    finally:
        cluster.kill()


def run_release(program: Program, *words: str, **environment: str) -> None:
    """Run a `contextstore` command of a build, which must succeed."""
    subprocess.run(
        [*(program or COMMAND), *words], env=clean_environment(**environment), check=True
    )
