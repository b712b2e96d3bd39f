"""A cluster of three processes, started as in the documentation."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

from support.machine.waiting import wait_until
from support.nodes.cluster_calls import FAST, call
from support.nodes.clusters import free_port
from support.nodes.contextstore_process import RunningNode, run_command, running_node


@contextmanager
def three_nodes(
    folder: Path,
    *arguments: str,
    key: str = "",
    trust: str = "",
    own: Callable[[str], Sequence[str]] = lambda name: (),
    **environment: str,
) -> Iterator[list[RunningNode]]:
    """Start three nodes, or those of an earlier call again. All shards are fully replicated when
    the block starts. At its end the nodes are killed. `key` is an admin key, if they need one,
    and `trust` their CA certificate. `own` gives further arguments by a node's name."""
    secret = folder / "secret"
    if not secret.exists():
        assert run_command("cluster", "init", str(secret)).returncode == 0
    first = free_port()
    with ExitStack() as stack:
        nodes = []
        for name in ("n1", "n2", "n3"):
            where = (
                ["--peer-port", str(first)]
                if name == "n1"
                else ["--peer-port", "0", "--join", f"127.0.0.1:{first}"]
            )
            words = ["--cluster-secret-file", str(secret), "--node-name", name, *where, *FAST]
            process = running_node(
                folder / name,
                *words,
                *arguments,
                *own(name),
                command="serve",
                ready=False,
                fresh=False,
                **environment,
            )
            nodes.append(stack.enter_context(process))
        for node in nodes:
            node.wait_ready()
        wait_until(lambda: is_replicated(nodes[1], key, trust), "every shard to have three voters")
        yield nodes


def is_replicated(node: RunningNode, key: str = "", trust: str = "") -> bool:
    view = call(f"{node.url}/v1/cluster", trust=trust, key=key)[1]
    return bool(
        view["shards_healthy"] == 4
        and all(sum(one["is_voter"] for one in shard["replicas"]) == 3 for shard in view["shards"])
    )
