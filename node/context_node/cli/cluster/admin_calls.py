"""Runs the commands `contextstore cluster …`: calls the admin API and prints the results.

Every failure raises `WorkFailed`.
"""

import asyncio
import json
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path

import click
import msgspec
from tqdm import tqdm  # type: ignore[import-untyped]

from context_node.admin import balancer
from context_node.admin.client import AdminClient, AdminError, TlsOptions
from context_node.cli.cluster import secret_file
from context_node.cli.cluster.secret_file import SecretFileError
from context_node.cli.cluster.text import comparison_text, shard_name, status_text
from context_node.cli.remote.own_node import own_key, trusted
from context_node.health.cluster_view import ClusterView, cluster_info
from context_node.health.headline import headline, is_healthy
from context_node.placement.planner import MOVES_MAX, plan
from context_node.server.exits import WorkFailed

REBALANCE_EVERY_S = 0.3
DRAIN_POLL_EVERY_S = 0.5
POLL_EVERY_S = 0.5
"""Interval of `status --wait` and `--watch`."""

STUCK_LOOKS = 6
"""A drain reports why it is stuck after this many looks in a row without a possible step."""


@asynccontextmanager
async def connected(url: str, key: str | None) -> AsyncIterator[AdminClient]:
    """A client of the admin API."""
    try:
        async with AdminClient(url, key or own_key(url), tls=TlsOptions(trusted(url))) as admin:
            yield admin
    except AdminError as error:
        raise WorkFailed(str(error)) from error


# --- the cluster secret -----------------------------------------------------------------------


@contextmanager
def using_secret_file() -> Iterator[None]:
    try:
        yield
    except SecretFileError as error:
        raise WorkFailed(str(error)) from error


def make_secret(file: Path) -> None:
    """Write a new secret to a new file."""
    with using_secret_file():
        secret_file.create(file)
    click.echo(
        f"The cluster secret is in {file}. Start the first node:\n\n  contextstore serve "
        f"--cluster-secret-file {file} --node-name n1\n"
    )
    click.echo(
        f"Then start each other node:\n\n  contextstore serve --cluster-secret-file {file} "
        f"--node-name n2 --join HOST:4001"
    )


def begin_rotation(file: Path) -> None:
    """Add a new secret to the file."""
    with using_secret_file():
        secret_file.begin_change(file)
    click.echo(
        f"{file} now has a new secret, and the old one on the second line. Copy the file to every "
        f"node, then run:\n"
    )
    click.echo(f"  contextstore cluster secret rotate --finish {file}")


async def finish_rotation(url: str, key: str | None, file: Path, *, checked: bool) -> None:
    """Remove the old secret from the file. If `checked`, first check that every node accepts the
    new one."""
    with using_secret_file():
        new = secret_file.change_under_way(file)
        if new is None:
            click.echo(f"{file} has only one secret; there is nothing to finish.")
            return
        if checked:
            async with connected(url, key) as admin:
                view = await admin.get_cluster()
            if late := [node.name for node in view.nodes if new not in node.secrets]:
                raise WorkFailed(
                    f"These nodes are unavailable or do not have the new secret yet: "
                    f"{', '.join(late)}. Copy {file} to them first."
                )
        secret_file.end_change(file)
    click.echo(
        f"{file} now has only the new secret. Copy it to every node, so that they reject the old "
        f"one."
    )


# --- the whole cluster ------------------------------------------------------------------------


async def show_status(url: str, key: str | None, *, as_json: bool, with_shards: bool) -> bool:
    """Print the state of the cluster. Returns False if a shard is not healthy, or is restoring."""
    async with connected(url, key) as admin:
        view = await admin.get_cluster()
    value = msgspec.to_builtins(view)
    click.echo(json.dumps(value, indent=1) if as_json else status_text(view, url, with_shards))
    return view.shards_healthy >= view.shards_total and not view.is_restoring


async def wait_until_healthy(url: str, key: str | None, timeout_s: float) -> bool:
    """Wait until every node is ready and every shard has all its replicas. Prints the first
    sentence of the state when it changes. Returns False after `timeout_s`."""
    until, said = asyncio.get_running_loop().time() + timeout_s, ""
    async with connected(url, key) as admin:
        while True:
            try:
                view = await admin.get_cluster()
                is_done, sentence = is_healthy(view), headline(view)
            except AdminError as error:
                if error.status in (401, 403):
                    raise
                # The node may be starting.
                is_done, sentence = False, str(error)
            if sentence != said:
                click.echo(sentence)
                said = sentence
            if is_done:
                return True
            if asyncio.get_running_loop().time() >= until:
                click.echo(f"This is still so after {timeout_s:g} s.", err=True)
                return False
            await asyncio.sleep(POLL_EVERY_S)


async def watch_status(url: str, key: str | None, *, with_shards: bool) -> None:
    """Print the state of the cluster again whenever it changes, until cancelled."""
    shown = ""
    async with connected(url, key) as admin:
        while True:
            try:
                text = status_text(await admin.get_cluster(), url, with_shards)
            except AdminError as error:
                text = str(error)
            if text != shown:
                click.clear()  # only on a terminal
                click.echo(text)
                shown = text
            await asyncio.sleep(POLL_EVERY_S)


async def rebalance(url: str, key: str | None, moves_max: int, *, quiet: bool) -> bool:
    """Execute the planner's steps until none is left. Returns False if some are impossible."""
    async with connected(url, key) as admin:
        await admin.get_cluster()  # Raises for a wrong URL or key. Later failures may pass.
        while True:
            made = await balancer.turn(admin, moves_max, None if quiet else click.echo)
            if made is not None and not made.steps and (not made.moves_left or made.blocked):
                break
            await asyncio.sleep(REBALANCE_EVERY_S)
    for sentence in made.blocked:
        click.echo(sentence, err=True)
    click.echo("Balanced." if not made.blocked else "Balanced as far as possible; see above.")
    return not made.blocked


async def set_replication(url: str, key: str | None, factor: int) -> None:
    """Change the replication factor."""
    async with connected(url, key) as admin:
        await admin.set_replication(factor)
    click.echo(f"The replication factor is now {factor}. The shards follow.")


async def finalize(url: str, key: str | None) -> None:
    """Raise the feature level to the highest one that every node supports."""
    async with connected(url, key) as admin:
        view = await admin.get_cluster()
        before = view.feature_level
        level = min(node.revision for node in view.nodes)
        if level > before:
            await admin.raise_level(level)
        elif any(node.revision > before for node in view.nodes):
            behind = ", ".join(
                f"{node.name} ({node.version or 'unavailable'})"
                for node in view.nodes
                if node.revision <= before
            )
            raise WorkFailed(
                f"Some nodes still run the previous version: {behind}. Upgrade them first."
            )
    if level > before:
        click.echo(f"Feature level {before} → {level}.")
    else:
        click.echo(f"Nothing to do: every node supports feature level {before}, but no higher one.")


async def compare(url: str, key: str | None, shards: tuple[int, ...], *, as_json: bool) -> bool:
    """Compare the replicas of these shards, or of all. Returns False if some differ or did not
    respond."""
    async with connected(url, key) as admin:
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
    return all(one.is_equal and all(replica.digest for replica in one.replicas) for one in found)


async def transfer(url: str, key: str | None, shard: int, node: str) -> None:
    """Transfer the leadership of a shard to a node."""
    async with connected(url, key) as admin:
        view = await admin.get_cluster()
        number = find_node_number(node, view)
        if number is None:
            raise WorkFailed(
                f"There is no node {node}. Nodes: {', '.join(each.name for each in view.nodes)}."
            )
        await admin.transfer_leader(shard, number)
    click.echo(f"{node} now leads shard {shard}.")


def find_node_number(node: str, view: ClusterView) -> int | None:
    """The number of the node with this name or number, or None."""
    return next((each.number for each in view.nodes if node in (each.name, str(each.number))), None)


# --- one node ---------------------------------------------------------------------------------


async def drain(url: str, key: str | None, node: str, *, waits: bool) -> None:
    """Mark a node as draining. If `waits`, return when it has no replicas."""
    async with connected(url, key) as admin:
        await admin.mark_node(node, draining=True)
        if waits:
            await until_empty(admin, node)
    if waits:
        click.echo(f"{node} is empty. Stop it, then run: contextstore cluster remove {node}")
    else:
        click.echo(f"{node} is being drained.")


async def until_empty(admin: AdminClient, node: str) -> None:
    """Show the progress of a drain until its end."""
    view = await admin.get_cluster()
    number = find_node_number(node, view)
    total = replicas_on(number, view)
    with tqdm(total=total, unit="replica", desc=f"draining {node}", disable=None) as bar:
        stuck_looks = 0
        while left := replicas_on(number, view):
            bar.update(max(0, total - left - bar.n))
            made = plan(cluster_info(view), MOVES_MAX)
            stuck_looks = stuck_looks + 1 if not made.steps and made.blocked else 0
            if stuck_looks > STUCK_LOOKS:
                raise WorkFailed(
                    " ".join(made.blocked)
                    + " The drain continues when this is solved; `undrain` cancels it."
                )
            await asyncio.sleep(DRAIN_POLL_EVERY_S)
            view = await admin.get_cluster()
        bar.update(total - bar.n)


def replicas_on(number: int | None, view: ClusterView) -> int:
    """The number of replicas on a node, including those of the system group."""
    return sum(one.node == number for shard in view.shards for one in shard.replicas)


async def undrain(url: str, key: str | None, node: str) -> None:
    """Allow a drained node to receive replicas again."""
    async with connected(url, key) as admin:
        await admin.mark_node(node, draining=False)
    click.echo(f"{node} can receive replicas again.")


async def cordon(url: str, key: str | None, node: str) -> None:
    """Stop giving a node new replicas and leaders."""
    async with connected(url, key) as admin:
        await admin.mark_node(node, cordoned=True)
    click.echo(f"{node} gets no new replicas or leaders.")


async def uncordon(url: str, key: str | None, node: str) -> None:
    """Allow a cordoned node to receive replicas again."""
    async with connected(url, key) as admin:
        await admin.mark_node(node, cordoned=False)
    click.echo(f"{node} can receive replicas again.")


async def remove(url: str, key: str | None, node: str) -> None:
    """Remove an empty node from the cluster."""
    async with connected(url, key) as admin:
        await admin.mark_node(node, removed=True)
    click.echo(f"{node} was removed.")
