"""`make bench NAME=accounts`: what accounts and limits cost, and what a limit does in a failover.

turns     Four nodes take the same turns by rounds: plain ones, with an account, and with one and
          two limits. Each figure is the median of the rounds, with the write to the databases.
month     One node has a month of an account, in which each of 10,000 users has asked on ten days.
failover  Three nodes in this process get 20 questions at once for a limit of 5, and the node with
          the account's gate is killed during each such burst.
"""

import argparse
import asyncio
import logging
import statistics
import sys
import tempfile
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from datetime import UTC, datetime, timedelta
from functools import partial
from itertools import batched
from pathlib import Path
from random import Random
from typing import Any
from uuid import uuid4

import httpx
import msgspec

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "report"))
sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests"))

from context_node.control.placement.shard_ids import shard_for
from context_node.jobs.backup.usage_rows import PART_ROWS
from context_node.state.shard.accounts import DAY_QUARTERS, QUARTER_MS, Counts, UsageRow
from machine import machine
from processes import cpu_of_tree_s, node_server
from support.api.limit_bursts import ALLOWED, burst, counted, kill_gate
from support.api.memory_http import MemoryHttp
from support.nodes.clusters import TestCluster, spread_leaders
from support.nodes.in_process import Clock

TURNS, USERS, ACTIVE_DAYS, DAYS, READS = 100, 10_000, 10, 30, 5
PRICES = {"model": {"input": 1.25, "output": 10}}
TEXT = Path(__file__).resolve().parents[2].joinpath("README.md").read_text("utf-8")


class Node(msgspec.Struct):
    http: httpx.Client
    pid: int

    def cpu_ms(self, work: Callable[[], object]) -> float:
        before_s = cpu_of_tree_s(self.pid)
        work()
        return 1000 * (cpu_of_tree_s(self.pid) - before_s)

    def entries(self) -> int:
        return sum(shard["applied"] for shard in self.http.get("/cluster").json()["shards"])


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("parts", nargs="*", choices=("turns", "month", "failover"))
    parser.add_argument("--rounds", type=int, default=15, help="of 100 turns on each node")
    parser.add_argument("--kills", type=int, default=20)
    options = parser.parse_args()
    parts = options.parts or ("turns", "month", "failover")
    print(machine())
    if "turns" in parts:
        compare_turns(options.rounds)
    if "month" in parts:
        read_month()
    if "failover" in parts:
        logging.disable(logging.WARNING)
        asyncio.run(fail_over(options.kills))


@contextmanager
def new_node() -> Iterator[Node]:
    with (
        tempfile.TemporaryDirectory() as folder,
        node_server(Path(folder), "--log-level", "warning") as server,
        httpx.Client(base_url=f"{server.url}/v1", timeout=None) as http,
    ):
        http.event_hooks["response"] = [httpx.Response.raise_for_status]
        yield Node(http, server.process.pid)


def days_ago(days: int) -> str:
    return (datetime.now(UTC) - timedelta(days)).isoformat()


def compare_turns(rounds: int) -> None:
    daily = {"answers": 10**6, "since": days_ago(1)}
    monthly = {"cost": 1e9, "since": days_ago(DAYS), "shared": True}
    kinds: dict[str, dict[str, Any]] = {
        "plain": {},
        "an account": {"account": "acme"},
        "a limit": {"account": "acme", "limits": [daily]},
        "two limits": {"account": "acme", "limits": [daily, monthly], "prices": PRICES},
    }
    with ExitStack() as stack:
        nodes = {kind: stack.enter_context(new_node()) for kind in kinds}
        times = defaultdict[str, list[float]](list)
        for node in nodes.values():
            play_turns(node.http, {})  # The first turns load the tokenizer.
        before = {kind: node.entries() for kind, node in nodes.items()}
        for _ in range(rounds):
            for kind, node in nodes.items():
                times[kind].append(node.cpu_ms(partial(play_turns, node.http, kinds[kind])) / TURNS)
        print("| a turn | CPU, ms | against plain | log entries |\n| --- | --- | --- | --- |")
        for kind, node in nodes.items():
            pairs = zip(times[kind], times["plain"], strict=True)
            ratio = statistics.median(own / plain for own, plain in pairs)
            entries = (node.entries() - before[kind]) / rounds / TURNS
            print(
                f"| {kind} | {statistics.median(times[kind]):.2f} | {ratio:.3f} | {entries:.2f} |"
            )


def play_turns(http: httpx.Client, terms: dict[str, Any]) -> None:
    usage = {"input_tokens": 900, "output_tokens": 150, "model": "model"}
    for number in range(TURNS):
        path, token = f"/contexts/chat-{number}/turns", uuid4().hex
        question = {"id": token, "role": "user", "content": TEXT[number : number + 120]}
        body = {"token": token, "message": question, "window": {"format": "openai"}, **terms}
        http.post(path, params={"create": "true", "user": f"user-{number}"}, json=body)
        answer = {"role": "assistant", "content": TEXT[number : number + 700], "usage": usage}
        http.post(f"{path}/{token}/messages", json={"messages": [answer]})
    # A search for a user makes each shard write what it has in memory.
    http.post("/erasures", json={"prefix": "nobody", "dry_run": True})


def read_month() -> None:
    with new_node() as node:
        answers = store_month(node.http)
        month = {"account": "acme", "since": days_ago(DAYS + 1), "prices": PRICES}
        print("| a month of one account | CPU, ms |\n| --- | --- |")
        for name, more in {
            "its total": {},
            "by day": {"by": "day"},
            "by model": {"by": "model"},
            "one user": {"user": "user-7"},
            "its 100 heaviest users": {"by": "user"},
        }.items():
            read = partial(node.http.post, "/accounts/usage", json=month | more)
            expected = ACTIVE_DAYS if "user" in more else answers
            assert read().json()["total"]["answers"] == expected
            print(f"| {name} | {statistics.median(node.cpu_ms(read) for _ in range(READS)):.1f} |")


def store_month(http: httpx.Client) -> int:
    """Store the sums as a restore does, because turns would take too long. Returns the answers."""
    random, shards = Random(1), http.get("/cluster/backup").json()["shards"]
    now = int(time.time() * 1000) // QUARTER_MS
    keys = defaultdict[int, Counter[tuple[int, str, int]]](Counter)
    for user in range(USERS):
        for day in random.sample(range(DAYS), ACTIVE_DAYS):
            quarter = now - day * DAY_QUARTERS - random.randrange(DAY_QUARTERS)
            keys[random.randrange(shards)].update([(0, f"user-{user}", quarter), (1, "", quarter)])
    for shard, counts in keys.items():
        rows = [
            UsageRow(is_total, 1, "", user, "acme", quarter, "model", Counts(n, 900 * n, 150 * n))
            for (is_total, user, quarter), n in counts.items()
        ]
        for part in batched(rows, PART_ROWS, strict=False):
            body, headers = (shard, part, False), {"Content-Type": "application/msgpack"}
            http.post(
                "/cluster/restore/usage", content=msgspec.msgpack.encode(body), headers=headers
            )
    return USERS * ACTIVE_DAYS


async def fail_over(kills: int) -> None:
    random, shards, passed, waits_s = Random(1), 6, Counter[int](), list[float]()
    with tempfile.TemporaryDirectory() as folder:
        cluster = TestCluster(Path(folder), clock=Clock(), raft_tick_s=0.1, shards=shards)
        await cluster.start(3)
        for number in range(kills):
            await spread_leaders(cluster)
            account = f"org{number}"
            victim = await cluster.leader(shard_for(f" {account}", shards))
            nodes = [MemoryHttp(node.service) for node in cluster.nodes if node is not victim]
            asking = asyncio.create_task(burst(nodes, account))
            await kill_gate(victim, asking, after_s=random.random() * 0.02)
            killed_s = time.monotonic()
            passed[count := await asking] += 1
            waits_s.append(time.monotonic() - killed_s)
            assert await counted(nodes[0], account) == count
            await victim.start()
        await cluster.stop()
    counts = ", ".join(f"{count} in {times}" for count, times in sorted(passed.items()))
    print(f"A limit of {ALLOWED} let pass {counts} of {kills} bursts. All of those were counted.")
    median_s, longest_s = statistics.median(waits_s), max(waits_s)
    print(
        f"A burst ended {median_s:.1f} s after the kill (median), and {longest_s:.1f} s at worst."
    )


if __name__ == "__main__":
    main()
