"""`make bench NAME=answers`: what a turn costs, compared with Postgres and Redis.

A turn stores a question, reads the window, and gets an answer of about 300 tokens in 50 pieces over
five seconds. Its chat has 1 to 50 earlier turns, 10 on average, and is in no server's memory. Our
side is the manual's recipe (recipe.py). The peer (peer.py) has the same features and sends text in
the same batches. Against three nodes it has two standbys, of which one must confirm each write.

Exits with 1 unless every answer was stored, and every tab has shown its answer.

    a first look, in a minute:  --nodes 1 --modes followed --warm-up-s 5 --seconds 5
    against another commit:     --ref COMMIT --no-peer --nodes 3 --idle --rounds 2
    until a node is full:       --capacity
"""

import argparse
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "cluster"))
sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "node"))
sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "peers"))
sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "report"))
sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests"))

import tables
from machine import machine
from processes import OUR_COMMAND
from runs import Run, run
from sides import Side, peer_side, store_side
from support.formats.datasets import read_conversations, tau_bench
from versions import set_up
from workload import PIECE_S, Mode, Workload, build_workload

OURS = store_side("Context Store", OUR_COMMAND)
MODES = Mode.WHOLE, Mode.STREAMED, Mode.FOLLOWED
CAPACITIES = [100, 200, 300, 400, 500, 600, 800, 1000]
WINDOW_P99_MS = 100
"""A node is full when one window in a hundred takes longer."""


def main() -> None:
    options = parse_options()
    build = partial(
        build_workload,
        read_conversations(options.data or tau_bench()),
        pieces=options.pieces,
        warm_up_s=options.warm_up_s,
        measured_s=options.seconds,
    )
    print(machine(), flush=True)
    if options.capacity is not None:
        find_capacity(build, options.capacity or CAPACITIES, options.pieces * PIECE_S)
        return
    sides = [OURS]
    if options.ref:
        sides.append(store_side(options.ref, set_up(options.ref)))
    if not options.no_peer:
        sides.append(peer_side())
    workload = build(options.modes, turns_per_s=options.turns_per_s)
    results = {
        nodes: compare(sides, nodes, workload, options.rounds, options.idle)
        for nodes in options.nodes
    }
    tables.print_costs(results, options.modes)
    if options.idle:
        tables.print_idle(results)


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("--data", type=Path, help="make passes DATA; by default tau-bench")
    add("--nodes", type=int, nargs="+", default=[1, 3], choices=(1, 3))
    add("--modes", type=Mode, nargs="+", default=MODES, choices=MODES)
    add("--seconds", type=float, default=20, help="measured time of each row")
    # A node puts writes to SQLite off for up to 30 s, so its first turns seem too cheap.
    add("--warm-up-s", type=float, default=25, help="with less, our turns seem cheaper")
    add("--turns-per-s", type=float, default=10)
    add("--pieces", type=int, default=50, help="of an answer: five words each, ten a second")
    add("--rounds", type=int, default=1, help="runs of each side, in alternating order")
    add("--ref", metavar="COMMIT", help="add the nodes and the client of this commit as a side")
    add("--no-peer", action="store_true", help="leave Postgres and Redis out")
    add("--idle", action="store_true", help="also measure idle servers; a minute for each run")
    add("--capacity", type=int, nargs="*", help="numbers of followed answers at once on one node")
    return parser.parse_args()


def compare(
    sides: list[Side], nodes: int, workload: Workload, rounds: int, with_idle: bool
) -> dict[str, list[Run]]:
    """Run one side at a time. The order alternates, so that a drift of the machine's speed affects
    all sides alike."""
    runs: dict[str, list[Run]] = {side.name: [] for side in sides}
    for number in range(rounds):
        for side in reversed(sides) if number % 2 else sides:
            print(f"round {number + 1}, {nodes} node(s): {side.name}", file=sys.stderr)
            runs[side.name].append(run(side, nodes, workload, with_idle=with_idle))
    return runs


def find_capacity(build: Callable[..., Workload], levels: list[int], answer_s: float) -> None:
    """Raise the number of followed answers until a single node is full."""
    tables.print_header(tables.CAPACITY_COLUMNS)
    for at_once in levels:
        workload = build([Mode.FOLLOWED], turns_per_s=at_once / answer_s)
        summary = tables.summarize([run(OURS, 1, workload)], Mode.FOLLOWED)
        tables.print_capacity(at_once, workload.turns_per_s, summary)
        if tables.p99(summary.windows_ms) > WINDOW_P99_MS:
            return


if __name__ == "__main__":
    main()
