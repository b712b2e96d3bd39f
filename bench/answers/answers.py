"""`make bench NAME=answers`: the CPU time and the disk that a real app's turn takes.

Each side is an app with a web framework and a model's SDK, and its servers. Eight users ask at
once, and a scripted model streams 300 tokens to each in three seconds. A turn of the kind `tools`
first has five tool steps of 4 kB. The sides take turns, so compare only the figures of one run.

Fails unless every user has seen the model's answer, and the model gets it back in the next turn.

    a shorter run:             --sides agents python --sizes 200 --rounds 2
    against another commit:    --ref COMMIT --sides python python-ref typescript typescript-ref
"""

import argparse
import asyncio
import math
import sys
from collections.abc import Collection
from contextlib import AsyncExitStack
from itertools import product
from pathlib import Path

import aiohttp

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "cluster"))
sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "node"))
sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "peers"))
sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "report"))
sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests"))

import tables
from machine import machine
from runs import Run
from scripted_model import ScriptedModel
from sides import NODE_DELAY_S, Side, all_sides
from workload import TOOL_STEPS, Texts

WARM_UP_SIZE = 2
"""Other chats warm up the code of a tool step, so that the measured ones stay small."""


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("--sides", nargs="+", help=f"by default all: {', '.join(all_sides(None))}")
    add("--ref", metavar="COMMIT", help="add this commit's sides, whose names end in -ref")
    add("--sizes", type=at_least_4, nargs="+", default=[10, 200, 2000], help="messages in a chat")
    add("--kinds", nargs="+", default=[*TOOL_STEPS], choices=TOOL_STEPS)
    add("--rounds", type=int, default=3, choices=range(1, 10), help="waves for each figure")
    add("--users", type=int, default=8, choices=range(1, 41), metavar="USERS")
    options = parser.parse_args()
    sides = all_sides(options.ref)
    if unknown := set(options.sides or ()) - set(sides):
        parser.error(f"unknown sides: {', '.join(unknown)}; choose from {', '.join(sides)}")
    print(machine(), flush=True)
    asyncio.run(compare({name: sides[name] for name in options.sides or sides}, options))


def at_least_4(text: str) -> int:
    if int(text) < 4:
        raise argparse.ArgumentTypeError("a chat needs at least 4 messages")
    return int(text)


async def compare(sides: dict[str, Side], options: argparse.Namespace) -> None:
    texts = Texts()
    model = ScriptedModel(texts.results)
    async with AsyncExitStack() as stack:
        environment = await stack.enter_async_context(model.serving())
        runs = {}
        for name, side in sides.items():
            print(f"starting {name}", file=sys.stderr)
            servers = stack.enter_context(side.servers())
            urls = " ".join(servers.urls)
            app = stack.enter_context(side.app({**environment, "SERVER_URLS": urls}))
            runs[name] = Run(side, app, servers, texts, model)
        # A tab's first event is one line with 50 messages.
        async with aiohttp.ClientSession(raise_for_status=True, read_bufsize=2**22) as http:
            for name, run in runs.items():
                print(f"filling {name}", file=sys.stderr)
                await prepare(run, http, options)
            await settle(runs.values(), "filling")
            # The plain turns come first, because tool results soon fill a small chat's window.
            for kind in (kind for kind in TOOL_STEPS if kind in options.kinds):
                await take_turns(runs.values(), kind, options)
                await asyncio.gather(*(run.measure_idle() for run in runs.values()))
                tables.print_cpu(runs, kind, options.sizes)
                tables.print_details(runs, kind)
            tables.print_idle(runs)
            for run, size in product(runs.values(), options.sizes):
                await run.hold_quickly("plain", size)  # This checks the last measured answers.


async def prepare(run: Run, http: aiohttp.ClientSession, options: argparse.Namespace) -> None:
    """Fill the chats, and hold a turn in each, so that caches and compilers are warm."""
    for size in options.sizes:
        await run.fill(http, size, options.users)
        await run.hold_quickly("plain", size)
    await run.fill(http, WARM_UP_SIZE, options.users)
    await run.hold_quickly("tools", WARM_UP_SIZE)


async def take_turns(runs: Collection[Run], kind: str, options: argparse.Namespace) -> None:
    """Run one side at a time, so that a drift of the machine's speed affects all alike."""
    for number, size in product(range(options.rounds), options.sizes):
        print(f"{kind}, round {number + 1}, {size} messages", file=sys.stderr)
        for run in runs:
            await run.measure(kind, size)
            end_settled_waves(runs)
    await settle(runs, kind)


async def settle(runs: Collection[Run], kind: str) -> None:
    for _ in range(math.ceil(NODE_DELAY_S)):
        await asyncio.sleep(1)
        end_settled_waves(runs)
    for run in runs:
        await run.end_kind(kind)


def end_settled_waves(runs: Collection[Run]) -> None:
    """Call this between waves, because reading the CPU times would delay a model's tokens."""
    for run in runs:
        run.end_settled_wave()


if __name__ == "__main__":
    main()
