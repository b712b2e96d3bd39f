"""Kills and rolls the workers of an app under answers with tools, and measures their idle cost."""

import argparse
import asyncio
import sys
import tempfile
from contextlib import AsyncExitStack
from pathlib import Path
from statistics import median

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests"))
sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "node"))

from contextstore import AsyncStore
from processes import cpu_of_tree_s
from support.fault_runs.deploy_run import WAYS, DeployRun
from support.nodes.processes import PlainNode, plain_cluster

IDLE_WORKERS = 20


async def idle_cpu_s(nodes: list[PlainNode], workers: int, seconds: float) -> float:
    """Return the nodes' CPU time while so many workers wait for a turn to take over."""

    async def decline(_takeover: object) -> None:
        pass

    def used_s() -> float:
        return sum(cpu_of_tree_s(node.process.process.pid) for node in nodes)

    async with AsyncExitStack() as stack:
        for number in range(workers):
            store = await stack.enter_async_context(AsyncStore(nodes[number % 3].url, app="idle"))
            store.keep_taking_over(decline)
        await asyncio.sleep(10)  # The requests of the last round end, and these begin.
        before_s = used_s()
        await asyncio.sleep(seconds)
        return used_s() - before_s


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--answers", type=int, default=200, help="before each fault; 0 for none")
    parser.add_argument("--ways", nargs="+", choices=[*WAYS], default=["async", "sync"])
    parser.add_argument("--idle-seconds", type=float, default=40, help="of each round; 0 for none")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as name, plain_cluster(Path(name)) as nodes:
        if options.idle_seconds:
            counts = 0, IDLE_WORKERS, IDLE_WORKERS, 0
            used = [asyncio.run(idle_cpu_s(nodes, at, options.idle_seconds)) for at in counts]
            ratio = (used[1] + used[2]) / (used[0] + used[3])
            print(f"{IDLE_WORKERS} idle workers: {ratio:.2f} times the CPU time of idle nodes")
        if options.answers:
            run = DeployRun(Path(name), [node.url for node in nodes], options.ways)
            report = run.play(options.answers)
            for outcome, count in report.outcomes.most_common():
                print(f"{count:5} {outcome}")
            for how, times in report.resumed_s.items():
                spread = f"median {median(times):.1f} s, at most {max(times):.1f} s"
                print(f"resumed after a {how}, from the signal on: {len(times)} times, {spread}")


if __name__ == "__main__":
    main()
