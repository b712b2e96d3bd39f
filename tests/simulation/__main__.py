"""Deterministic simulation of clusters, from the command line.

\b
python -m simulation run --seeds 150   run each seed in two interpreters and compare the traces
python -m simulation replay 4711       run one seed again and log its events
python -m simulation mutants           plant bugs and count the seeds until each is found

The result of a run depends only on the seed and the code.
"""

import json
import logging
import os
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Generator
from queue import SimpleQueue
from typing import Any

import click
from tqdm import tqdm  # type: ignore[import-untyped]

HASH_SEEDS = ("0", "4242")
"""`PYTHONHASHSEED` of the two interpreters. Sets of strings have a different order in each, so the
traces of a run that depends on such an order differ."""

EVENTS = 20_000


def worker(words: list[str], hash_seed: str) -> subprocess.Popen[str]:
    environment = {**os.environ, "PYTHONHASHSEED": hash_seed}
    command = [sys.executable, "-m", "simulation", *words]
    return subprocess.Popen(
        command,
        stdout=subprocess.PIPE,
        text=True,
        env=environment,
        cwd=os.path.dirname(os.path.dirname(__file__)),
    )


def read_lines(
    processes: list[subprocess.Popen[str]],
) -> Generator[tuple[int, dict[str, Any] | None]]:
    """Yield (index of the process in the list, parsed line), with None for its end. Kills the
    processes when the caller stops."""
    received: SimpleQueue[tuple[int, dict[str, Any] | None]] = SimpleQueue()

    def read(index: int, process: subprocess.Popen[str]) -> None:
        assert process.stdout is not None
        with process.stdout:
            for line in process.stdout:
                received.put((index, json.loads(line)))
        process.wait()
        received.put((index, None))

    readers = [
        threading.Thread(target=read, args=(index, process), daemon=True)
        for index, process in enumerate(processes)
    ]
    for reader in readers:
        reader.start()
    left = len(processes)
    try:
        while left:
            index, line = received.get()
            left -= line is None
            yield index, line
    finally:
        for process in processes:
            process.kill()
        for reader in readers:
            reader.join()


def plant_next_version(is_wanted: bool) -> None:
    """Add the next revision of the state machine to this interpreter. Runs start with the revision
    before it."""
    if is_wanted:
        from support.contexts.planted import plant as plant_it
        from support.releases.next_version import NEXT_VERSION

        plant_it(NEXT_VERSION)


@click.group(help=__doc__)
def main() -> None:
    logging.disable(logging.CRITICAL)


@main.command()
@click.option("--seeds", default=150, show_default=True, help="Number of seeds.")
@click.option("--first", default=1, show_default=True, help="First seed.")
@click.option("--events", default=EVENTS, show_default=True, help="Events in each run.")
@click.option("--once", is_flag=True, help="Run each seed once; each process takes half of them.")
@click.option(
    "--upgrade",
    is_flag=True,
    help="Use two versions: nodes are upgraded and downgraded during the run.",
)
@click.option("--turns", is_flag=True, help="Let the clients play turns over the HTTP API.")
def run(seeds: int, first: int, events: int, once: bool, upgrade: bool, turns: bool) -> None:
    """Run seeds. Exits with 1 if a run breaks a rule or raises an error, or if two runs of a seed
    differ."""
    begin = time.monotonic()
    halves = (
        [(first, seeds), (first, seeds)]
        if not once
        else [(first, seeds // 2), (first + seeds // 2, seeds - seeds // 2)]
    )
    flags = ["--upgrade"] * upgrade + ["--turns"] * turns
    processes = [
        worker(["work", str(start), str(count), str(events), *flags], hash_seed)
        for (start, count), hash_seed in zip(halves, HASH_SEEDS, strict=True)
    ]
    totals, marks, bad = Counter[str](), Counter[str](), list[str]()
    traces: dict[int, tuple[int, int]] = {}
    ended = 0
    with tqdm(
        total=sum(count for _, count in halves), unit="run", disable=not sys.stderr.isatty()
    ) as bar:
        for _, line in read_lines(processes):
            if line is None:
                continue
            bar.update()
            ended += 1
            seed, trace = line["seed"], (line["trace"], line["events"])
            if line["failure"]:
                bad.append(f"seed {seed}: {line['failure']}")
            if traces.setdefault(seed, trace) != trace:
                bad.append(f"seed {seed}: its two runs differ")
            if once or line["hash_seed"] == HASH_SEEDS[0]:
                marks.update(line["marks"])
                totals.update(
                    {name: line[name] for name in ("events", "operations", "acknowledged")}
                )
    if ended != sum(count for _, count in halves):
        bad.append(f"{ended} runs of {sum(count for _, count in halves)} ended: a process died")
    for name, count in sorted(marks.items()):
        click.echo(f"{count:>9,}  {name}")
    click.echo(
        f"{len(traces):,} seeds{'' if once else ', each twice with equal traces'}:"
        f" {totals['events']:,} events, {totals['operations']:,} operations,"
        f" {totals['acknowledged']:,} acknowledged writes, {len(marks)} kinds of rare situations,"
        f" {len(bad)} violations, {time.monotonic() - begin:.0f} s"
    )
    for each in sorted(set(bad)):
        again = " ".join([each.split()[1].rstrip(":"), "--events", str(events), *flags])
        click.echo(f"VIOLATION {each}\n  to replay: python -m simulation replay {again}")
    sys.exit(1 if bad else 0)


@main.command(hidden=True)
@click.argument("first", type=int)
@click.argument("count", type=int)
@click.argument("events", type=int)
@click.option("--upgrade", is_flag=True)
@click.option("--turns", is_flag=True)
def work(first: int, count: int, events: int, upgrade: bool, turns: bool) -> None:
    """One process's share of `run`. Prints a JSON line for each seed."""
    plant_next_version(upgrade)
    from simulation.run import simulate

    for seed in range(first, first + count):
        line: dict[str, Any] = {
            "seed": seed,
            "hash_seed": os.environ.get("PYTHONHASHSEED", ""),
            "failure": "",
        }
        try:
            seen = simulate(seed, events, turns=turns)
        except Exception as error:
            line.update(
                events=0,
                trace=0,
                operations=0,
                acknowledged=0,
                marks={},
                failure=f"raised {error!r}",
            )
        else:
            line.update(
                events=seen.events,
                trace=seen.trace,
                operations=seen.operations,
                acknowledged=seen.acknowledged,
                marks=seen.marks,
            )
            line["failure"] = str(seen.violation) if seen.violation is not None else ""
        click.echo(json.dumps(line))


@main.command()
@click.argument("seed", type=int)
@click.option("--events", default=EVENTS, show_default=True)
@click.option("--upgrade", is_flag=True, help="Use two versions, as `run --upgrade` does.")
@click.option("--turns", is_flag=True, help="Play turns, as `run --turns` does.")
def replay(seed: int, events: int, upgrade: bool, turns: bool) -> None:
    """Run one seed again, and log its faults and rare situations in order."""
    plant_next_version(upgrade)
    from simulation.run import simulate

    seen = simulate(seed, events, log=click.echo, turns=turns)
    click.echo(
        f"{seen.events:,} events, {seen.simulated_s:.1f} simulated s, {seen.operations:,}"
        f" operations, trace {seen.trace:08x}"
    )
    click.echo(
        f"VIOLATION {seen.violation}" if seen.violation is not None else "no rule was violated"
    )
    sys.exit(seen.violation is not None)


@main.command()
@click.argument("names", nargs=-1)
@click.option(
    "--seeds",
    default=100,
    show_default=True,
    help="Seeds to try before a bug counts as not found.",
)
@click.option("--events", default=EVENTS, show_default=True)
def mutants(names: tuple[str, ...], seeds: int, events: int) -> None:
    """Plant each bug in its own interpreter, and run seeds until a rule finds it. Exits with 1 if
    a bug is not found."""
    from simulation.mutants import MUTANTS

    chosen = [
        index
        for index, mutant in enumerate(MUTANTS)
        if not names or any(name in mutant.name for name in names)
    ]
    halves = [chosen[0::2], chosen[1::2]]
    alive, tries = 0, list[int]()
    processes = [
        worker(["plant", str(seeds), str(events), *map(str, half)], hash_seed)
        for half, hash_seed in zip(halves, HASH_SEEDS, strict=True)
        if half
    ]
    for _, line in read_lines(processes):
        if line is None:
            continue
        mutant = MUTANTS[line["index"]]
        if line["rule"]:
            tries.append(line["seeds"])
            click.echo(
                f"{line['seeds']:>4} seeds  {line['rule']:<9}  {mutant.name}  ({mutant.cites})"
            )
        else:
            alive += 1
            click.echo(
                f"   NOT FOUND in {line['seeds']} seeds  {mutant.name}"
                f"  ({mutant.cites}){line['raised']}"
            )
    if tries:
        click.echo(
            f"seeds until a bug was found: median {sorted(tries)[len(tries) // 2]}, maximum"
            f" {max(tries)}"
        )
    click.echo(f"{len(tries)} of {len(chosen)} planted bugs were found by a rule")
    sys.exit(1 if alive or len(tries) != len(chosen) else 0)


@main.command(hidden=True)
@click.argument("seeds", type=int)
@click.argument("events", type=int)
@click.argument("indexes", type=int, nargs=-1)
def plant(seeds: int, events: int, indexes: tuple[int, ...]) -> None:
    """One process's share of `mutants`. Runs `hunt` in a new process for each bug."""
    for index in indexes:
        subprocess.run(
            [sys.executable, "-m", "simulation", "hunt", str(seeds), str(events), str(index)],
            check=False,
        )


@main.command(hidden=True)
@click.argument("seeds", type=int)
@click.argument("events", type=int)
@click.argument("index", type=int)
def hunt(seeds: int, events: int, index: int) -> None:
    """Plant one bug, and run seeds until a rule finds it. An exception does not count as found.
    Prints one JSON line."""
    from simulation.mutants import MUTANTS
    from simulation.mutants import plant as plant_it

    plant_it(MUTANTS[index])
    from simulation.run import simulate

    line: dict[str, Any] = {"index": index, "seeds": seeds, "rule": "", "raised": ""}
    raised = 0
    needs_turns = "H10" in MUTANTS[index].cites
    for seed in range(1, seeds + 1):
        try:
            violation = simulate(seed, events, turns=needs_turns).violation
        except Exception as error:
            raised += 1
            line["raised"] = f"; {raised} runs raised an error, the last was {error!r}"
            continue
        if violation is not None:
            line.update(seeds=seed, rule=violation.rule)
            break
    click.echo(json.dumps(line))


if __name__ == "__main__":
    main()
