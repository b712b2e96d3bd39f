"""`make bench NAME=scaling`: how many more steps of agents more nodes take.

    scaling.py [--data FILE] [--plot FILE] [--cores 0.15] [--agents 16] [--quick]

A step appends a message and reads the window in OpenAI's format. Clusters of 1, 3, 5 and 9 nodes
take turns. All run on this machine, so a cgroup gives each node the same small share of a core, and
agents without pauses saturate it. That needs root.

A core is slower while its other hyperthread works, as it would more often for a large cluster. So
loops of the lowest priority keep all cores busy.

Every shard has the same number of chats, as it nearly has among many thousands.
"""

import argparse
import asyncio
import contextlib
import itertools
import json
import os
import random
import sys
import tempfile
import time
import uuid
from collections.abc import Awaitable, Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from operator import sub
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests"))
sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "node"))
sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "report"))

import aiohttp

import systems
from context_node.control.placement.shard_ids import shard_for
from processes import threads_cpu_s
from results import Spread, spread
from scaling_plot import plot
from support.formats.datasets import SAMPLE, read_conversations
from support.machine.cgroups import NoCgroup, cpu_limited

ANY_NODE, LEADERS = "requests to any node", "requests to the leaders"
BUDGET_TOKENS = 9_300
"""A window is half full after a compaction, so it has 7k tokens on average."""
FILLED_CHARACTERS = (20_000, 40_000)
"""Chats begin with different sizes, so that their compactions are spread over the turns."""
CHATS_MIN = 280
TURN_S = 5
BUSY_LOOP = "import os; os.nice(19)\nwhile True: pass"

Message = dict[str, Any]
Step = Callable[[str, Message], Awaitable[None]]


@dataclass(frozen=True, slots=True)
class Cluster:
    urls: list[str]
    pids: list[int]
    chats: dict[str, Iterator[Message]]
    """By id: the messages that follow."""

    def cpu_s(self) -> list[float]:
        """For each node."""
        return [threads_cpu_s(pid) for pid in self.pids]


class Turn(NamedTuple):
    """Steps a second, and the cores that each node has used on average."""

    rate: float
    cores: list[float]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--data", type=Path, default=SAMPLE, help="conversations, as JSON Lines")
    parser.add_argument("--nodes", type=int, nargs="+", default=[1, 3, 5, 9])
    parser.add_argument("--cores", type=float, default=0.15, help="the CPU quota of a node")
    parser.add_argument("--agents", type=int, default=16, help="for each node")
    parser.add_argument("--shards", help="instead of the default")
    parser.add_argument("--plot", type=Path, default=Path("build/scaling.svg"))
    parser.add_argument("--quick", action="store_true", help="two turns, with 3 and 9 nodes")
    arguments = parser.parse_args()
    sizes = [3, 9] if arguments.quick else sorted({3, *arguments.nodes})
    settings = ["--shards", arguments.shards] if arguments.shards else []
    conversations = read_conversations(arguments.data)
    with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as stack:

        def start(size: int) -> Cluster:
            return stack.enter_context(started(Path(folder), size, settings, conversations))

        with ThreadPoolExecutor(len(sizes)) as threads:
            clusters = dict(zip(sizes, threads.map(start, sizes), strict=True))
        count = 2 if arguments.quick else 6
        try:
            turns = asyncio.run(measure(clusters, arguments.agents, arguments.cores, count))
        except NoCgroup as error:
            raise SystemExit(f"This benchmark {error}.") from error
    gains = {way: report(way, by_size, arguments.cores) for way, by_size in turns.items()}
    arguments.plot.parent.mkdir(parents=True, exist_ok=True)
    arguments.plot.write_text(plot(gains), "utf-8")
    print(f"\nThe plot is in {arguments.plot}.")


@contextlib.contextmanager
def started(
    folder: Path,
    size: int,
    settings: Sequence[str],
    conversations: Sequence[dict[str, Any]],
    command: Path = systems.OUR_COMMAND,
) -> Iterator[Cluster]:
    """A balanced cluster without contexts. `command` is the `contextstore` of another version."""
    (folder := folder / str(size)).mkdir(parents=True)
    with systems.our_nodes(folder, *settings, command=command, nodes=size) as (ports, processes):
        urls = [f"http://127.0.0.1:{port}" for port in ports]
        shards = systems.ask(f"{urls[0]}/v1/shards")[0]["shards"]
        chats = {id: dialogue(conversations, number) for number, id in enumerate(chat_ids(shards))}
        yield Cluster(urls, [process.pid for process in processes], chats)


def chat_ids(shards: int) -> Iterator[str]:
    """One of each shard, in turn."""
    ids = map("chat-{}".format, itertools.count())
    for _ in range(-(-CHATS_MIN // shards)):
        for shard in range(shards):
            yield next(id for id in ids if shard_for(id, shards) == shard)


def dialogue(conversations: Sequence[dict[str, Any]], number: int) -> Iterator[Message]:
    """One system prompt, then all other messages without an end, from conversation `number` on."""
    yield from (each for each in conversations[0]["messages"] if each["role"] == "system")
    for position in itertools.count(number):
        messages = conversations[position % len(conversations)]["messages"]
        yield from (each for each in messages if each["role"] != "system")


async def measure(
    clusters: dict[int, Cluster], agents: int, cores: float, count: int
) -> dict[str, dict[int, list[Turn]]]:
    """The turns, by way and by size of the cluster."""
    turns: dict[str, dict[int, list[Turn]]] = {ANY_NODE: {}, LEADERS: {}}
    async with await open_session() as http, contextlib.AsyncExitStack() as stack:
        steps: dict[tuple[str, int], Step] = {}
        for size, cluster in clusters.items():
            await fill(http, cluster)
            steps[ANY_NODE, size] = to_any_node(http, cluster.urls)
            steps[LEADERS, size] = await to_leaders(http, cluster)
            for pid in cluster.pids:
                stack.enter_context(cpu_limited(pid, cores))
        for _ in range(os.cpu_count() or 1):
            loop = await asyncio.create_subprocess_exec(sys.executable, "-c", BUSY_LOOP)
            stack.push_async_callback(loop.wait)
            stack.callback(loop.kill)
        for _ in range(count):
            for (way, size), step in steps.items():
                ids = list(clusters[size].chats)
                own = [ids[first :: agents * size] for first in range(min(len(ids), agents * size))]
                done = await turn(clusters[size], step, own, TURN_S)
                turns[way].setdefault(size, []).append(done)
    return turns


async def open_session() -> aiohttp.ClientSession:
    return aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0), raise_for_status=check)


class Refused(Exception):
    """A saturated node has answered with 503. The step does not count."""


async def check(response: aiohttp.ClientResponse) -> None:
    if response.status == 503:
        await asyncio.sleep(1)
        raise Refused
    response.raise_for_status()


async def fill(http: aiohttp.ClientSession, cluster: Cluster) -> None:
    sizes = random.Random(1)
    for id, messages in cluster.chats.items():
        url, batch, left = (
            f"{cluster.urls[0]}/v1/contexts/{id}",
            [],
            sizes.randint(*FILLED_CHARACTERS),
        )
        while left > 0:
            batch.append(next(messages))
            left -= len(json.dumps(batch[-1]))
        await call(http, "PUT", url, {"token_budget": BUDGET_TOKENS, "trigger_ratio": 1})
        await call(http, "POST", f"{url}/messages", {"messages": batch})

    async def read_all(node: str) -> None:
        for id in cluster.chats:
            await call(http, "GET", f"{node}/v1/contexts/{id}/context?format=openai")

    # Each replica writes a window once from nothing.
    await asyncio.gather(*map(read_all, cluster.urls))


async def call(http: aiohttp.ClientSession, method: str, url: str, body: object = None) -> None:
    async with http.request(
        method, url, json=body, headers={"Accept-Encoding": "identity"}
    ) as response:
        await response.read()


def to_any_node(http: aiohttp.ClientSession, urls: Sequence[str]) -> Step:
    """Two plain requests, each to the next node, as behind a load balancer."""
    nodes = itertools.cycle(urls)

    async def step(id: str, message: Message) -> None:
        await call(http, "POST", f"{next(nodes)}/v1/contexts/{id}/messages", {"message": message})
        await call(http, "GET", f"{next(nodes)}/v1/contexts/{id}/context?format=openai")

    return step


async def to_leaders(http: aiohttp.ClientSession, cluster: Cluster) -> Step:
    """The requests of our client without its own work. It gets only what is new in each window."""
    urls, leaders = cluster.urls, dict[str, str]()
    bases: dict[str, str] = {}

    async def step(id: str, message: Message) -> None:
        async with http.post(
            f"{leaders.get(id, urls[0])}/v1/contexts/{id}/messages",
            json={
                "message": message,
                "window": {"format": "openai", "base": bases.get(id, "none")},
            },
            headers={"Accept-Encoding": "identity", "Idempotency-Key": uuid.uuid4().hex},
        ) as response:
            bases[id] = (await response.json())["window"]["base"]
            if len(urls) > 1:
                leaders[id] = urls[int(response.headers["X-Context-Leader"].removeprefix("n"))]

    for id, messages in cluster.chats.items():
        await step(id, next(messages))
    return step


async def turn(
    cluster: Cluster, step: Step, agents: Sequence[Sequence[str]], seconds: int, pause_s: float = 0
) -> Turn:
    """Let each agent take steps in its chats, one chat after the other."""

    async def work(ids: Sequence[str]) -> int:
        count = 0
        while time.monotonic() < begun + seconds:
            id = ids[count % len(ids)]
            with contextlib.suppress(Refused):
                await step(id, next(cluster.chats[id]))
                count += 1
            await asyncio.sleep(pause_s)
        return count

    before, begun = cluster.cpu_s(), time.monotonic()
    steps = sum(await asyncio.gather(*map(work, agents)))
    took_s = time.monotonic() - begun
    return Turn(
        steps / took_s, [used / took_s for used in map(sub, cluster.cpu_s(), before, strict=False)]
    )


def report(way: str, turns: dict[int, list[Turn]], cores: float) -> dict[int, Spread]:
    """Print a table. Returns by size of the cluster how many times the steps of three it takes."""
    print(f"\n{way}\nnodes  steps/s  quota used: busiest  average  CPU ms per step  3 nodes = 1")
    gains = {}
    for size, each in turns.items():
        gain = gains[size] = spread([a.rate / b.rate for a, b in zip(each, turns[3], strict=True)])
        print(
            f"{size:5} {median(one.rate for one in each):8.0f}"
            f" {median(max(one.cores) for one in each) / cores:20.0%}"
            f" {median(sum(one.cores) for one in each) / cores / size:8.0%}"
            f" {median(sum(one.cores) / one.rate for one in each) * 1000:16.2f}"
            f"  {gain.median:.2f} ({gain.least:.2f} to {gain.most:.2f})"
        )
    return gains


if __name__ == "__main__":
    main()
