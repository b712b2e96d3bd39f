"""The fault tests that run clusters of real processes. Each command exits with 1 if a promise was
broken.

    bench/faults/clusters.py chaos --nodes 5 --seconds 180 --seed 1 [FAULT ...]
"""

import asyncio
import inspect
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import click
from click.core import ParameterSource

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests"))

from support.archive.postgres import postgres_server
from support.fault_runs.archive_run import ArchiveRun
from support.fault_runs.behind_run import BehindRun
from support.fault_runs.chaos_run import ChaosRun
from support.fault_runs.grow_run import GrowRun
from support.fault_runs.largest_run import HEADING, LargestRun, folder_on_disk
from support.fault_runs.machines import logs_on_error
from support.gateway.largest_run import CASES, gateway_rows
from support.machine.cgroups import NoCgroup
from support.machine.netns import NEEDED, Hosts, can_make_hosts

main = click.Group(help=__doc__, context_settings={"show_default": True})


@main.command()
@click.argument("faults", nargs=-1)
@click.option(
    "--scenario",
    type=click.Choice(["faults", "grow", "behind", "archive"]),
    default="faults",
    help="What happens to the cluster.",
)
@click.option("--nodes", default=5, help="faults: number of nodes.")
@click.option("--seconds", default=30.0, help="faults: seconds for each fault.")
@click.option("--loopback", is_flag=True, help="faults: leave out network cuts and full disks.")
@click.option("--messages", default=500_000, help="behind: messages that the node misses.")
@click.option("--kills", default=50, help="archive: number of kills.")
@click.option("--tail-keep", type=int, help="archive: messages of a context that the nodes keep.")
@click.option("--seed", default=1, help="Seed of the random choices.")
@click.pass_context
def chaos(context: click.Context, /, scenario: str, **options: Any) -> None:
    """Put a cluster under load, and check the result of every operation.

    \b
    faults   injects FAULTS, by default all
    grow     grows a development node to 3 and 5 nodes, and shrinks it to 3
    behind   lets a node miss many writes, and catch up by snapshots
    archive  kills the nodes that archive, and looks for gaps in Postgres
    """
    run = SCENARIOS[scenario]
    own = inspect.signature(run).parameters
    for name in options.keys() - own.keys():
        if context.get_parameter_source(name) is ParameterSource.COMMANDLINE:
            raise click.UsageError(f"the scenario {scenario} does not take {name}; see --help")
    run(**{name: options[name] for name in own})


def inject_faults(
    faults: tuple[str, ...], nodes: int, seconds: float, loopback: bool, seed: int
) -> None:
    """Prints how often each fault was injected, the number of operations, and all violations."""

    async def inject(folder: Path, hosts: Hosts | None) -> bool:
        run = ChaosRun(folder, nodes=nodes, seed=seed, hosts=hosts)
        if unknown := ", ".join(sorted(set(faults) - set(run.faults))):
            raise click.UsageError(f"unknown faults: {unknown}; use {', '.join(run.faults)}")
        report = await run.run(list(faults or run.faults), seconds, click.echo)
        show(report, report.violations)
        return report.is_clean

    with ExitStack() as stack:
        hosts = None
        if loopback or not can_make_hosts():
            print(f"nodes on loopback, without network cuts and full disks ({NEEDED})")
        else:
            hosts = stack.enter_context(closing(Hosts(nodes)))
            hosts.enter_router()  # This process must reach every node.
        is_clean = asyncio.run(inject(stack.enter_context(nodes_folder()), hosts))
    sys.exit(not is_clean)


def kill_archivers(kills: int, tail_keep: int | None, seed: int) -> None:
    """Repeatedly kill the node that leads most shards of a cluster with an archive, under load,
    while a checker looks for gaps in Postgres.

    At the end the rows are compared with the exports byte for byte. Every acknowledged message must
    be there once.
    """
    with nodes_folder() as folder, postgres_server() as postgres:
        run = ArchiveRun(folder, postgres.dsn, seed=seed, tail_keep=tail_keep)
        report = asyncio.run(run.inject_faults(kills, click.echo))
    show(report, report.violations)
    sys.exit(bool(report.violations))


def grow(seed: int) -> None:
    """Grow a `contextstore dev` directory into a cluster under load, and shrink it again: 1 → 3 →
    5 → 3 nodes. Check the result of every operation.

    Prints for each phase the number of moved replicas, its possible minimum, and the latency of
    writes before, during and after the phase.
    """
    with nodes_folder() as folder:
        report = asyncio.run(GrowRun(folder, seed=seed).grow(click.echo))
    summary = (
        f"{report.operations:,} operations, {report.acknowledged:,} appends acknowledged, "
        f"{report.unknown:,} without a response (retried); {len(report.violations)} violations"
    )
    show(summary, report.violations)
    sys.exit(bool(report.violations))


def behind(messages: int) -> None:
    """Stop one of three nodes during many writes, and measure how it catches up by snapshots while
    writes continue."""
    with nodes_folder() as folder:
        report = asyncio.run(BehindRun(folder, messages=messages).fall_behind(click.echo))
    print(report)
    sys.exit(bool(report.differing or not report.snapshots))


SCENARIOS: dict[str, Callable[..., None]] = {
    "faults": inject_faults,
    "grow": grow,
    "behind": behind,
    "archive": kill_archivers,
}


@main.command()
@click.argument("names", nargs=-1)
@click.option("--nodes", default=3, help="Number of nodes.")
@click.option("--limit", default=512, help="Memory limit of each node, in MiB.")
@click.option("--at-once", default=50, help="Number of requests at once.")
def largest(names: tuple[str, ...], nodes: int, limit: int, at_once: int) -> None:
    """Send the largest legal form of every route to nodes in cgroups, alone and many at once.

    NAMES select rows: a route (getWindow), one of its forms (getWindow:wide), or all that work on a
    state (:wide). Prints the statuses, the peak memory of a node, and the longest CPU time for
    which a small request of another key has waited: on the event loop, and in other threads.
    """

    async def send(folder: Path) -> bool:
        run = LargestRun(folder, nodes=nodes, limit_bytes=limit << 20, at_once=at_once)
        if unknown := [name for name in names if not run.cases([name])]:
            raise click.UsageError(f"unknown names: {', '.join(unknown)}")
        click.echo(HEADING)
        is_clean = True
        async for row in run.run(run.cases(names)):
            click.echo(row)
            is_clean &= row.is_clean
        return is_clean

    try:
        with folder_on_disk() as folder:
            sys.exit(not asyncio.run(send(folder)))
    except NoCgroup as error:
        raise click.ClickException(f"This test {error}.") from None


@main.command()
@click.argument("names", nargs=-1)
@click.option("--limit", default=256, help="Memory limit of the gateway, in MiB.")
@click.option("--at-once", default=50, help="Number of requests at once.")
@click.option(
    "--answers",
    type=click.IntRange(min=1),
    help="Once so many of them are answered, the others disconnect. By default all of them wait.",
)
def gateway(names: tuple[str, ...], limit: int, at_once: int, answers: int | None) -> None:
    """Send the largest legal requests to a gateway in a cgroup, alone and many at once.

    NAMES select the rows that contain one of them, such as emoji or chat:history. The columns are
    those of `largest`. One gateway serves all rows, so each meets what the earlier ones have left.
    """
    if unknown := [name for name in names if not any(name in case for case in CASES)]:
        raise click.UsageError(f"unknown names: {', '.join(unknown)}")

    async def send(folder: Path) -> bool:
        cases = [case for case in CASES if any(name in case for name in names or [""])]
        click.echo(HEADING)
        is_clean = True
        async for row in gateway_rows(folder, cases, limit << 20, at_once, answers):
            click.echo(row)
            is_clean &= row.is_clean
        return is_clean

    try:
        with folder_on_disk() as folder:
            sys.exit(not asyncio.run(send(folder)))
    except NoCgroup as error:
        raise click.ClickException(f"This test {error}.") from None


@contextmanager
def nodes_folder() -> Iterator[Path]:
    """A temporary folder for the nodes. An error shows the ends of their logs."""
    with TemporaryDirectory(prefix="faults-") as name, logs_on_error(Path(name)):
        yield Path(name)


def show(report: object, violations: Sequence[object]) -> None:
    print(report)
    for violation in violations[:20]:
        print(f"  {violation}")


if __name__ == "__main__":
    main()
