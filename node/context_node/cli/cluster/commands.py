"""The commands `contextstore cluster …` with their options and help.

Commands that change the cluster may be repeated, and continue after an interruption. Each command
imports the admin client only when it runs, so that `--help` is fast.
"""

import sys
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any, TypeVar

import click

from context_node.cli.remote.options import interruptible, node_options
from context_node.placement.planner import MOVES_MAX
from context_node.server.exits import WORK_FAILED

T = TypeVar("T")


@click.group("cluster")
def cluster() -> None:
    """Show and change a cluster.

    Three nodes on one machine, each `serve` in its own terminal:

    \b
        contextstore cluster init secret
        contextstore serve --cluster-secret-file secret --node-name n1 --data-dir n1
        contextstore serve --cluster-secret-file secret --node-name n2 --data-dir n2 \\
          --port 4010 --peer-port 4011 --join 127.0.0.1:4001
        contextstore serve --cluster-secret-file secret --node-name n3 --data-dir n3 \\
          --port 4020 --peer-port 4021 --join 127.0.0.1:4001
        contextstore cluster status
    """


def run(work: Callable[[], Coroutine[Any, Any, T]]) -> T:
    """Run a command that may be repeated after Ctrl-C."""
    return interruptible(work, "Stopped. Run the same command again to continue.")


@cluster.command("init")
@click.argument("file", type=click.Path(path_type=Path), metavar="FILE")
def init(file: Path) -> None:
    """Create the secret of a new cluster in FILE, which must not exist.

    Copy FILE to every machine and start the nodes with --cluster-secret-file FILE. The first node
    starts without --join and creates the cluster.

    Example:

    \b
        contextstore cluster init secret
    """
    from context_node.cli.cluster import admin_calls

    admin_calls.make_secret(file)


@cluster.group("secret")
def secret() -> None:
    """Change the secret that authenticates the nodes to each other."""


@secret.command("rotate")
@click.argument("file", type=click.Path(path_type=Path), metavar="FILE")
@click.option("--finish", is_flag=True, help="Remove the old secret if every node has the new one.")
@click.option(
    "--unchecked",
    is_flag=True,
    help=(
        "With --finish, do not check the nodes. A node with only the old secret is locked out"
        " until it gets FILE."
    ),
)
@node_options
def rotate(file: Path, finish: bool, unchecked: bool, url: str, key: str | None) -> None:
    """Change the secret in FILE while the cluster keeps serving.

    There are two steps. After each step, copy FILE to every node; nodes reload it within about a
    second. After the first step they accept both secrets, after the second only the new one.

    Example:

    \b
        contextstore cluster secret rotate secret            # then copy it to every node
        contextstore cluster secret rotate --finish secret   # then copy it to every node
    """
    from context_node.cli.cluster import admin_calls

    if finish:
        run(lambda: admin_calls.finish_rotation(url, key, file, checked=not unchecked))
    else:
        admin_calls.begin_rotation(file)


@cluster.command("status")
@node_options
@click.option("--json", "as_json", is_flag=True, help="Print the node's complete response as JSON.")
@click.option(
    "--shards",
    "with_shards",
    is_flag=True,
    help="List all shards, not only those that need attention.",
)
@click.option(
    "--wait",
    "waits",
    is_flag=True,
    help="Wait until every node is ready and every shard has all its replicas.",
)
@click.option(
    "--timeout",
    "timeout_s",
    type=click.FloatRange(0),
    default=300.0,
    show_default=True,
    metavar="SECONDS",
    help="With --wait, the time after which the command gives up with exit code 1.",
)
@click.option("--watch", "watches", is_flag=True, help="Show the state again when it changes.")
def status(
    url: str,
    key: str | None,
    as_json: bool,
    with_shards: bool,
    waits: bool,
    timeout_s: float,
    watches: bool,
) -> None:
    """Show in one sentence whether the cluster serves and what is wrong, then its nodes, shards and
    archive. Also for a node without a cluster.

    The exit code is 1 if a shard has no leader or too few replicas, or a restore is not complete.

    Examples:

    \b
        contextstore cluster status
        contextstore cluster status --wait --timeout 60
        contextstore cluster status --watch
        contextstore cluster status --json | jq .shards_under_replicated
    """
    from context_node.cli.cluster import admin_calls

    if waits + watches + as_json > 1:
        raise click.UsageError("Give only one of --wait, --watch and --json.")
    if waits:
        end(run(lambda: admin_calls.wait_until_healthy(url, key, timeout_s)))
    elif watches:
        run(lambda: admin_calls.watch_status(url, key, with_shards=with_shards))
    else:
        end(
            run(lambda: admin_calls.show_status(url, key, as_json=as_json, with_shards=with_shards))
        )


def end(is_good: bool) -> None:
    """Exit with code 1 unless `is_good`. The command has already printed the reason."""
    if not is_good:
        sys.exit(WORK_FAILED)


@cluster.command("rebalance")
@node_options
@click.option(
    "--moves",
    type=click.IntRange(1, 64),
    default=MOVES_MAX,
    show_default=True,
    help="Maximum number of shards moved concurrently.",
)
@click.option("--quiet", is_flag=True, help="Print only the last line.")
def rebalance(url: str, key: str | None, moves: int, quiet: bool) -> None:
    """Move replicas and leaders until every shard is fully replicated and the nodes are balanced.

    The nodes do this automatically, unless they run with --rebalance manual.

    Examples:

    \b
        contextstore cluster rebalance
        contextstore cluster rebalance --moves 16 --quiet
    """
    from context_node.cli.cluster import admin_calls

    end(run(lambda: admin_calls.rebalance(url, key, moves, quiet=quiet)))


@cluster.command("drain")
@click.argument("node", metavar="NODE")
@node_options
@click.option("--no-wait", is_flag=True, help="Start the drain, but do not wait for its end.")
def drain(node: str, url: str, key: str | None, no_wait: bool) -> None:
    """Move all replicas off a node and keep it empty, before you remove it. NODE is a name or
    number.

    `undrain` cancels the drain. If a drain cannot continue, for example because there are too few
    nodes, the command reports the reason; all replicas stay safe.

    Examples:

    \b
        contextstore cluster drain n3
        contextstore cluster drain n3 --no-wait
    """
    from context_node.cli.cluster import admin_calls

    run(lambda: admin_calls.drain(url, key, node, waits=not no_wait))


@cluster.command("undrain")
@click.argument("node", metavar="NODE")
@node_options
def undrain(node: str, url: str, key: str | None) -> None:
    """Allow a drained node to receive replicas again.

    Example:

    \b
        contextstore cluster undrain n3
    """
    from context_node.cli.cluster import admin_calls

    run(lambda: admin_calls.undrain(url, key, node))


@cluster.command("cordon")
@click.argument("node", metavar="NODE")
@node_options
def cordon(node: str, url: str, key: str | None) -> None:
    """Stop giving a node new replicas and leaders. Its current replicas stay.

    Example:

    \b
        contextstore cluster cordon n3
    """
    from context_node.cli.cluster import admin_calls

    run(lambda: admin_calls.cordon(url, key, node))


@cluster.command("uncordon")
@click.argument("node", metavar="NODE")
@node_options
def uncordon(node: str, url: str, key: str | None) -> None:
    """Allow a cordoned node to receive replicas again.

    Example:

    \b
        contextstore cluster uncordon n3
    """
    from context_node.cli.cluster import admin_calls

    run(lambda: admin_calls.uncordon(url, key, node))


@cluster.command("remove")
@click.argument("node", metavar="NODE")
@node_options
def remove(node: str, url: str, key: str | None) -> None:
    """Permanently remove an empty node from the cluster. It cannot join again with its data.

    Example:

    \b
        contextstore cluster drain n3 && contextstore cluster remove n3
    """
    from context_node.cli.cluster import admin_calls

    run(lambda: admin_calls.remove(url, key, node))


@cluster.command("replication")
@click.argument("factor", type=click.IntRange(1, 9), metavar="FACTOR")
@node_options
def replication(factor: int, url: str, key: str | None) -> None:
    """Set the number of replicas of every shard to FACTOR, an odd number.

    With fewer nodes, shards get the largest possible odd number of replicas.

    Example:

    \b
        contextstore cluster replication 5
    """
    from context_node.cli.cluster import admin_calls

    run(lambda: admin_calls.set_replication(url, key, factor))


@cluster.command("finalize")
@node_options
def finalize(url: str, key: str | None) -> None:
    """Complete an upgrade and enable the features of the new version. Every node must run it.

    Before this, all nodes stay compatible with the previous version, so each can return to it.
    Afterwards the cluster rejects nodes with the previous version. This cannot be undone.

    Example:

    \b
        contextstore cluster finalize
    """
    from context_node.cli.cluster import admin_calls

    run(lambda: admin_calls.finalize(url, key))


@cluster.command("compare")
@node_options
@click.option("--shard", type=int, multiple=True, help="Compare only this shard; may be repeated.")
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object per shard.")
def compare(url: str, key: str | None, shard: tuple[int, ...], as_json: bool) -> None:
    """Compare the replicas of every shard by the hashes of their states at the same log entry.

    Writes continue. The exit code is 1 if replicas differ or could not be compared.

    Examples:

    \b
        contextstore cluster compare
        contextstore cluster compare --shard 3 --json | jq .replicas
    """
    from context_node.cli.cluster import admin_calls

    end(run(lambda: admin_calls.compare(url, key, shard, as_json=as_json)))


@cluster.command("transfer")
@click.argument("shard", type=int, metavar="SHARD")
@click.argument("node", metavar="NODE")
@node_options
def transfer(shard: int, node: str, url: str, key: str | None) -> None:
    """Transfer the leadership of a shard to its voter on a node. NODE is a name or number.

    Example:

    \b
        contextstore cluster transfer 3 n2
    """
    from context_node.cli.cluster import admin_calls

    run(lambda: admin_calls.transfer(url, key, shard, node))
