"""The `contextstore cluster` commands, which inspect and change a cluster. They are safe to rerun
after an interruption.

The `secret` subcommands edit the file with the nodes' shared secret. Running nodes reload this
file, so it must be replaced atomically. It must never be world-readable, and secrets must never
appear in error messages.
"""

import asyncio
import json
import os
import secrets
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import wraps
from pathlib import Path
from typing import Any

import click
import msgspec
from tqdm import tqdm  # type: ignore[import-untyped]

from context_node.base.security.files import replace_file
from context_node.cli.cluster.text import comparison_text, shard_name, status_text
from context_node.cli.remote.options import json_option, node_options, own_key, resumable, trusted
from context_node.control.admin import balancer
from context_node.control.admin.client import AdminClient, AdminError, TlsOptions
from context_node.control.health.cluster_view import ClusterView, cluster_info, secret_name
from context_node.control.health.headline import headline, is_healthy
from context_node.control.placement.planner import MOVES_MAX, plan
from context_node.server.exits import WORK_FAILED, WorkFailed

REBALANCE_EVERY_S = 0.3
DRAIN_POLL_EVERY_S = 0.5
POLL_EVERY_S = 0.5
"""Seconds between two requests for the cluster's state in `cluster status --wait` and `--watch`."""

STUCK_POLLS_MAX = 6
"""`cluster drain` gives up after more than this many status checks in a row show that no replica
can be moved off the node."""


@asynccontextmanager
async def connected(url: str, key: str | None) -> AsyncIterator[AdminClient]:
    """Open a client for a node's admin API. A failed request raises `WorkFailed`, which prints the
    error and exits with code 1."""
    try:
        tls = TlsOptions(context) if (context := trusted(url)) else None
        async with AdminClient(url, key or own_key(url), tls=tls) as admin:
            yield admin
    except AdminError as error:
        raise WorkFailed(str(error)) from error


def with_admin(command: Callable[..., Awaitable[None]]) -> Callable[..., None]:
    """Add `--url` and `--key` to an asynchronous command, and pass it a client of the admin API as
    its first argument."""

    @node_options
    @resumable
    @wraps(command)
    async def connect(url: str, key: str | None, **arguments: Any) -> None:
        async with connected(url, key) as admin:
            await command(admin, **arguments)

    return connect


def with_checked_admin(command: Callable[..., Awaitable[None]]) -> Callable[..., None]:
    """As `with_admin`, for a command that begins with a change. It reads no response, so it would
    take the 200 of any server for a success."""

    @with_admin
    @wraps(command)
    async def checked(admin: AdminClient, **arguments: Any) -> None:
        await admin.get_self()
        await command(admin, **arguments)

    return checked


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
    _create_secret(file)
    click.echo(
        f"The cluster secret is in {file}. Start the first node:\n\n  contextstore serve "
        f"--cluster-secret-file {file} --node-name n1\n"
    )
    click.echo(
        f"Then start each other node:\n\n  contextstore serve --cluster-secret-file {file} "
        f"--node-name n2 --join HOST:4001"
    )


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
@resumable
async def rotate(file: Path, finish: bool, unchecked: bool, url: str, key: str | None) -> None:
    """Change the secret in FILE while the cluster keeps serving.

    There are two steps. After each step, copy FILE to every node; nodes reload it within about a
    second. After the first step they accept both secrets, after the second only the new one.

    Example:

    \b
        contextstore cluster secret rotate secret            # then copy it to every node
        contextstore cluster secret rotate --finish secret   # then copy it to every node
    """
    if finish:
        await finish_rotation(url, key, file, checked=not unchecked)
        return
    known = _read_secrets(file)
    if len(known) > 1:
        raise WorkFailed(
            f"{file} already has a new and an old secret. When every node has this file, complete"
            " the change with --finish."
        )
    _write_secrets(file, [secrets.token_hex(32), *known])
    click.echo(
        f"{file} now has a new secret, and the old one on the second line. Copy the file to every "
        f"node, then run:\n"
    )
    click.echo(f"  contextstore cluster secret rotate --finish {file}")


async def finish_rotation(url: str, key: str | None, file: Path, *, checked: bool) -> None:
    """Complete a change of the cluster's shared secret by removing the old secret from `file`. If
    `checked`, first make sure that every node accepts the new secret."""
    new, *old = _read_secrets(file)
    if not old:
        click.echo(f"{file} has only one secret; there is nothing to finish.")
        return
    if checked:
        async with connected(url, key) as admin:
            view = await admin.get_cluster()
        if late := [node.name for node in view.nodes if secret_name(new) not in node.secrets]:
            raise WorkFailed(
                f"These nodes are unavailable or do not have the new secret yet: "
                f"{', '.join(late)}. Copy {file} to them first."
            )
    _write_secrets(file, [new])
    click.echo(
        f"{file} now has only the new secret. Copy it to every node, so that they reject the old "
        f"one."
    )


def _create_secret(file: Path) -> None:
    """Create a file with a new secret. Only its owner can read it. Raises `WorkFailed`, for
    example if the file exists."""
    try:
        with open(file, "x", opener=lambda path, flags: os.open(path, flags, 0o600)) as out:
            out.write(secrets.token_hex(32) + "\n")
    except FileExistsError:
        raise WorkFailed(
            f"{file} already exists; change its secret with: contextstore cluster secret rotate"
            f" {file}"
        ) from None
    except OSError as error:
        raise WorkFailed(f"{file} cannot be written: {error.strerror}.") from error


def _read_secrets(file: Path) -> list[str]:
    try:
        lines = [line.strip() for line in file.read_text().splitlines() if line.strip()]
    except (OSError, UnicodeDecodeError) as error:
        raise WorkFailed(
            f"{file} cannot be read: {getattr(error, 'strerror', None) or 'it is not text'}."
        ) from error
    if not lines:
        raise WorkFailed(f"{file} is empty; create a secret with: contextstore cluster init FILE")
    return lines


def _write_secrets(file: Path, lines: list[str]) -> None:
    # Replace the target of a symbolic link, not the link.
    file = file.resolve()
    try:
        # The node may run as another user and have access through the file's group.
        replace_file(file, "".join(f"{line}\n" for line in lines).encode(), file.stat())
    except OSError as error:
        raise WorkFailed(
            f"{file} cannot be replaced: {error.strerror}. Run this as its owner."
        ) from error


@cluster.command("status")
@with_admin
@json_option("Print the node's complete response as JSON.")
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
async def status(
    admin: AdminClient,
    as_json: bool,
    with_shards: bool,
    waits: bool,
    timeout_s: float,
    watches: bool,
) -> None:
    """Show the health of the cluster: a one-line summary, then its nodes, shards and external
    services. This also works for a standalone node.

    The exit code is 1 if a shard has no leader or too few replicas, or a restore is not complete.

    Examples:

    \b
        contextstore cluster status
        contextstore cluster status --wait --timeout 60
        contextstore cluster status --watch
        contextstore cluster status --json | jq .shards_under_replicated
    """
    if waits + watches + as_json > 1:
        raise click.UsageError("Give only one of --wait, --watch and --json.")
    if waits:
        await wait_until_healthy(admin, timeout_s)
    elif watches:
        await watch_status(admin, with_shards=with_shards)
    else:
        view = await admin.get_cluster()
        if as_json:
            click.echo(json.dumps(msgspec.to_builtins(view), indent=1))
        else:
            click.echo(status_text(view, admin.url, with_shards))
        if view.shards_healthy < view.shards_total or view.is_restoring:
            sys.exit(WORK_FAILED)


async def wait_until_healthy(admin: AdminClient, timeout_s: float) -> None:
    """Wait until every node is ready and every shard has all its replicas. Prints a one-line status
    whenever it changes. Exits with code 1 after `timeout_s`."""
    until, said = asyncio.get_running_loop().time() + timeout_s, ""
    while True:
        try:
            view = await admin.get_cluster()
            is_done, sentence = is_healthy(view), headline(view)
        except AdminError as error:
            # Waiting does not help if the key is rejected.
            if error.status in (401, 403):
                raise
            # The node may be starting.
            is_done, sentence = False, str(error)
        if sentence != said:
            click.echo(sentence)
            said = sentence
        if is_done:
            return
        if asyncio.get_running_loop().time() >= until:
            click.echo(f"The cluster is still not healthy after {timeout_s:g} s.", err=True)
            sys.exit(WORK_FAILED)
        await asyncio.sleep(POLL_EVERY_S)


async def watch_status(admin: AdminClient, *, with_shards: bool) -> None:
    """Print the state of the cluster again whenever it changes, until cancelled."""
    shown = ""
    while True:
        try:
            text = status_text(await admin.get_cluster(), admin.url, with_shards)
        except AdminError as error:
            text = str(error)
        if text != shown:
            click.clear()  # only on a terminal
            click.echo(text)
            shown = text
        await asyncio.sleep(POLL_EVERY_S)


@cluster.command("rebalance")
@with_admin
@click.option(
    "--moves",
    type=click.IntRange(1, 64),
    default=MOVES_MAX,
    show_default=True,
    help="Maximum number of shards moved concurrently.",
)
@click.option("--quiet", is_flag=True, help="Print only the last line.")
async def rebalance(admin: AdminClient, moves: int, quiet: bool) -> None:
    """Move replicas and leaders until every shard is fully replicated and the nodes are balanced.

    The nodes do this automatically, unless they run with --rebalance manual.

    Examples:

    \b
        contextstore cluster rebalance
        contextstore cluster rebalance --moves 16 --quiet
    """
    await admin.get_cluster()  # Raises for a wrong URL or key. Later failures may pass.
    while True:
        made = await balancer.turn(admin, moves, None if quiet else click.echo)
        if made is not None and not made.steps and (not made.moves_left or made.blocked):
            break
        await asyncio.sleep(REBALANCE_EVERY_S)
    for sentence in made.blocked:
        click.echo(sentence, err=True)
    click.echo("Balanced." if not made.blocked else "Balanced as far as possible; see above.")
    if made.blocked:
        sys.exit(WORK_FAILED)


@cluster.command("drain")
@click.argument("node", metavar="NODE")
@with_checked_admin
@click.option("--no-wait", is_flag=True, help="Start the drain, but do not wait for its end.")
async def drain(admin: AdminClient, node: str, no_wait: bool) -> None:
    """Move all replicas off a node and keep it empty, before you remove it. NODE is a name or
    number.

    `undrain` cancels the drain. If a drain cannot continue, for example because there are too few
    nodes, the command reports the reason; all replicas stay safe.

    Examples:

    \b
        contextstore cluster drain n3
        contextstore cluster drain n3 --no-wait
    """
    await admin.mark_node(node, draining=True)
    if no_wait:
        click.echo(f"{node} is being drained.")
        return
    await until_empty(admin, node)
    click.echo(f"{node} is empty. Stop it, then run: contextstore cluster remove {node}")


async def until_empty(admin: AdminClient, node: str) -> None:
    """Wait until all replicas have moved off a node, and show a progress bar. Raises `WorkFailed`
    if they cannot be moved."""
    view = await admin.get_cluster()
    number = find_node_number(node, view)
    total = replicas_on(number, view)
    with tqdm(total=total, unit="replica", desc=f"draining {node}", disable=None) as bar:
        stuck_polls = 0
        while left := replicas_on(number, view):
            bar.update(max(0, total - left - bar.n))
            made = plan(cluster_info(view), MOVES_MAX)
            stuck_polls = stuck_polls + 1 if not made.steps and made.blocked else 0
            if stuck_polls > STUCK_POLLS_MAX:
                raise WorkFailed(
                    " ".join(made.blocked)
                    + " The drain continues when this is solved; `undrain` cancels it."
                )
            await asyncio.sleep(DRAIN_POLL_EVERY_S)
            view = await admin.get_cluster()
        bar.update(total - bar.n)


def replicas_on(number: int | None, view: ClusterView) -> int:
    """Count the replicas on node `number`. The internal shard that stores the cluster's metadata
    counts too."""
    return sum(one.node == number for shard in view.shards for one in shard.replicas)


@cluster.command("undrain")
@click.argument("node", metavar="NODE")
@with_checked_admin
async def undrain(admin: AdminClient, node: str) -> None:
    """Allow a drained node to receive replicas again.

    Example:

    \b
        contextstore cluster undrain n3
    """
    await admin.mark_node(node, draining=False)
    click.echo(f"{node} can receive replicas again.")


@cluster.command("cordon")
@click.argument("node", metavar="NODE")
@with_checked_admin
async def cordon(admin: AdminClient, node: str) -> None:
    """Stop giving a node new replicas and leaders. Its current replicas stay.

    Example:

    \b
        contextstore cluster cordon n3
    """
    await admin.mark_node(node, cordoned=True)
    click.echo(f"{node} gets no new replicas or leaders.")


@cluster.command("uncordon")
@click.argument("node", metavar="NODE")
@with_checked_admin
async def uncordon(admin: AdminClient, node: str) -> None:
    """Allow a cordoned node to receive replicas again.

    Example:

    \b
        contextstore cluster uncordon n3
    """
    await admin.mark_node(node, cordoned=False)
    click.echo(f"{node} can receive replicas again.")


@cluster.command("remove")
@click.argument("node", metavar="NODE")
@with_checked_admin
async def remove(admin: AdminClient, node: str) -> None:
    """Permanently remove a node from the cluster.

    Drain the node first, so that it holds no replicas. It cannot rejoin with the same data
    directory.

    Example:

    \b
        contextstore cluster drain n3 && contextstore cluster remove n3
    """
    await admin.mark_node(node, removed=True)
    click.echo(f"{node} was removed.")


@cluster.command("replication")
@click.argument("factor", type=click.IntRange(1, 9), metavar="FACTOR")
@with_checked_admin
async def replication(admin: AdminClient, factor: int) -> None:
    """Set the number of replicas of every shard to FACTOR, an odd number.

    If the cluster has fewer than FACTOR nodes, each shard gets the largest odd number of replicas
    that fits.

    Example:

    \b
        contextstore cluster replication 5
    """
    await admin.set_replication(factor)
    click.echo(f"The replication factor is now {factor}. The shards follow.")


@cluster.command("finalize")
@with_admin
async def finalize(admin: AdminClient) -> None:
    """Complete an upgrade and enable the features of the new version. Upgrade every node first.

    Until you run this, any node can be rolled back to the previous version. Afterwards the cluster
    rejects nodes with the previous version. This cannot be undone.

    Example:

    \b
        contextstore cluster finalize
    """
    view = await admin.get_cluster()
    before = view.feature_level
    level = min(node.revision for node in view.nodes)
    if level > before:
        await admin.raise_level(level)
        click.echo(f"Feature level {before} → {level}.")
    elif any(node.revision > before for node in view.nodes):
        behind = ", ".join(
            f"{node.name} ({node.version or 'unavailable'})"
            for node in view.nodes
            if node.revision <= before
        )
        raise WorkFailed(
            f"Some nodes still run the previous version: {behind}. Upgrade them first."
        )
    else:
        click.echo(f"Nothing to do: every node supports feature level {before}, but no higher one.")


@cluster.command("replace")
@with_admin
@click.argument("cluster_id", metavar="ID")
@click.option(
    "--force",
    is_flag=True,
    help="ID is the whole id of a cluster that has since replaced the original, or this cluster.",
)
async def replace_original(admin: AdminClient, cluster_id: str, force: bool) -> None:
    """Let a restored cluster take the place of its original, which is gone for good.

    A restored cluster is a copy at first, and leaves the original's archive and backups alone.
    After this command it carries them on, and its erasures reach both. It takes the archive once
    the original has been silent for 30 seconds. `cluster status` shows the original's ID.

    The copy learns what the original has erased since the restore, and erases that too: when it
    takes the archive, or with its first `backup create` or `backup erasures` in the original's
    destination. It does not get the original's later writes.

    Example:

    \b
        contextstore cluster replace 1f2e3d4c
    """
    await admin.get_cluster()  # As in `with_checked_admin`, but a single node responds to it too.
    await admin.replace(cluster_id, force=force)
    click.echo(
        f"This cluster now replaces cluster {cluster_id}. If that cluster has served since the"
        " restore, its later writes are missing here. Without an archive, run `contextstore backup"
        " erasures DESTINATION` now, which repeats that cluster's later erasures."
    )


@cluster.command("compare")
@with_admin
@click.option(
    "--shard", "shards", type=int, multiple=True, help="Compare only this shard; may be repeated."
)
@json_option("Print one JSON object per shard.")
async def compare(admin: AdminClient, shards: tuple[int, ...], as_json: bool) -> None:
    """Check that all replicas of each shard hold the same data.

    Each replica hashes its state at the same Raft log index, while writes continue. The exit code
    is 1 if replicas differ or could not be compared.

    Examples:

    \b
        contextstore cluster compare
        contextstore cluster compare --shard 3 --json | jq .replicas
    """
    view = await admin.get_cluster()
    wanted = shards or tuple(shard.shard for shard in view.shards)
    found = [
        await admin.compare(shard)
        for shard in tqdm(wanted, unit="shard", desc="comparing", disable=None, leave=False)
    ]
    if as_json:
        for one in found:
            value = msgspec.to_builtins(one)
            for replica in value["replicas"]:
                replica["name"] = view.node_name(replica["node"])
            click.echo(json.dumps({**value, "name": shard_name(one.shard, view)}))
    else:
        click.echo(comparison_text(found, view))
    if not all(one.is_equal and all(replica.digest for replica in one.replicas) for one in found):
        sys.exit(WORK_FAILED)


@cluster.command("reset-clock")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@with_admin
async def reset_clock(admin: AdminClient, yes: bool) -> None:
    """Repair timestamps that lie in the future because a node's clock was wrong.

    Correct the clock first. Contexts dated in the future are then treated as written now, so their
    retention period starts now. The timestamps of individual messages are not changed. This also
    works on a standalone node.

    Example:

    \b
        contextstore cluster reset-clock
    """
    view = await admin.get_cluster()
    if not yes:
        click.confirm(f"Is it {time.strftime('%Y-%m-%d %H:%M %Z')} now?", abort=True, err=True)
    total = 0
    for shard in tqdm(view.shards, unit="shard", desc="resetting", disable=None, leave=False):
        # Each call resets a limited number of contexts.
        while count := await admin.reset_clock(shard.shard, time.time_ns() // 1_000_000):
            total += count
    click.echo(f"All shards have the present time. Contexts that had a later one: {total:,}.")


@cluster.command("transfer")
@click.argument("shard", type=int, metavar="SHARD")
@click.argument("node", metavar="NODE")
@with_admin
async def transfer(admin: AdminClient, shard: int, node: str) -> None:
    """Make NODE the leader of SHARD. NODE is the name or number of a node with a voting replica of
    that shard.

    Example:

    \b
        contextstore cluster transfer 3 n2
    """
    view = await admin.get_cluster()
    number = find_node_number(node, view)
    if number is None:
        raise WorkFailed(
            f"There is no node {node}. Nodes: {', '.join(each.name for each in view.nodes)}."
        )
    await admin.transfer_leader(shard, number)
    click.echo(f"{node} now leads shard {shard}.")


def find_node_number(node: str, view: ClusterView) -> int | None:
    """Look up a node by its name or number, and return its number. None if it is unknown."""
    return next((each.number for each in view.nodes if node in (each.name, str(each.number))), None)
