"""Measures what the search index costs: appends, disk, and the latency of other requests.

    bench/node/search.py [--messages 100000] [--seconds 7] [--rounds 3]

Two nodes, one without the index, take turns under load; the other is stopped in that time, so its
flushes count for itself. Then one context gets all `--messages`, and a client reads another
context's window, with and without a second client that searches without a pause.

Messages have 40 words on average, from 30,000 made-up ones with Zipf's distribution. Queries have
8, so nearly each has a word that most messages have.
"""

import argparse
import asyncio
import contextlib
import itertools
import json
import random
import re
import statistics
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import quote

import uvloop

from context_node.storage.state.state_store import StateStore
from processes import Server, node_server, stopped
from sidebar import Api

APPENDS_MIN = 0.85
OPTIONS = "--log-level", "warning"
BODIES, CONNECTIONS, BATCH = 5_000, 64, 500
CONTEXTS = 512

REQUEST = (
    b"POST /v1/contexts/bench-%d/messages?create=true HTTP/1.1\r\nHost: localhost\r\n"
    b"Content-Type: application/json\r\nContent-Length: %d\r\n\r\n%b"
)
LENGTH = re.compile(rb"(?i)content-length: (\d+)")


class Texts:
    """The same texts in each run."""

    def __init__(self) -> None:
        self._rng = rng = random.Random(1)
        self._words = [
            "".join(
                rng.choices("etaoinshrdlucmfwypvbgk", k=rng.randint(2, 3 + rank.bit_length() // 2))
            )
            for rank in range(30_000)
        ]
        self._sums = list(itertools.accumulate(1 / rank for rank in range(1, 30_001)))

    def words(self, count: int) -> str:
        return " ".join(self._rng.choices(self._words, cum_weights=self._sums, k=count))

    def message(self) -> str:
        return self.words(self._rng.randint(5, 75))


async def appends_per_s(url: str, requests: Iterator[bytes], seconds: int) -> float:
    """Send requests that are ready as bytes, so that the client takes little of the machine."""

    async def send() -> int:
        reader, writer = await asyncio.open_connection(*url.removeprefix("http://").split(":"))
        count = 0
        with contextlib.closing(writer):
            while time.monotonic() < started + seconds:
                writer.write(next(requests))
                head = await reader.readuntil(b"\r\n\r\n")
                if not head.startswith(b"HTTP/1.1 201") or not (length := LENGTH.search(head)):
                    raise RuntimeError(f"an append failed: {head!r}")
                await reader.readexactly(int(length[1]))
                count += 1
        return count

    started = time.monotonic()
    counts = await asyncio.gather(*[send() for _ in range(CONNECTIONS)])
    return sum(counts) / (time.monotonic() - started)


def compare_appends(folder: Path, texts: Texts, seconds: int, rounds: int) -> float:
    """Returns the median ratio of the appends a second with the index to those without."""
    messages = ({"role": "user", "content": texts.message()} for _ in range(BODIES))
    bodies = [json.dumps({"message": message}).encode() for message in messages]
    requests = itertools.cycle(
        [REQUEST % (number % CONTEXTS, len(body), body) for number, body in enumerate(bodies)]
    )
    with (
        node_server(folder / "on", *OPTIONS) as on,
        node_server(folder / "off", *OPTIONS, "--no-search-index") as off,
    ):

        def rate(server: Server, other: Server, seconds: int) -> float:
            with stopped(other.process.pid):
                return uvloop.run(appends_per_s(server.url, requests, seconds))

        ratios = []
        for number in range(rounds + 1):  # The first one warms the nodes up.
            length = seconds if number else 2
            with_index, without = rate(on, off, length), rate(off, on, length)
            if number:
                print(f"appends a second: {with_index:,.0f} with the index, {without:,.0f} without")
                ratios.append(with_index / without)
    return statistics.median(ratios)


def fill(api: Api, texts: Texts, context_id: str, count: int) -> None:
    for done in range(0, count, BATCH):
        batch = [
            {"role": "user", "content": texts.message()} for _ in range(min(BATCH, count - done))
        ]
        api.call("POST", f"/contexts/{context_id}/messages?create=true", {"messages": batch})


def timed_ms(api: Api, path: str) -> float:
    started = time.perf_counter()
    api.call("GET", path)
    return (time.perf_counter() - started) * 1000


def report(name: str, times_ms: list[float]) -> None:
    ordered = sorted(times_ms)
    p50, p99 = (ordered[int(share * len(ordered))] for share in (0.5, 0.99))
    print(f"{name}: p50 {p50:.1f} ms, p99 {p99:.1f} ms, at most {ordered[-1]:.1f} ms")


def measure_searches(folder: Path, texts: Texts, messages: int, seconds: int) -> None:
    with node_server(folder, *OPTIONS, "--constant=maintenance.dirty_age_s_max=0.5") as server:
        api, done = Api(server.url), threading.Event()
        fill(api, texts, "short", 600)
        for number in range(100):
            fill(api, texts, f"user:{number}", 50)
        fill(api, texts, "long", messages)

        def search(client: Api, path: str) -> float:
            return timed_ms(client, f"{path}limit=10&q={quote(texts.words(8))}")

        def probe() -> list[float]:
            found, until = [], time.monotonic() + seconds
            while time.monotonic() < until:
                found.append(timed_ms(api, "/contexts/user:0/context"))
                time.sleep(0.002)
            return found

        def keep_searching() -> None:
            client = Api(server.url)
            while not done.is_set():
                long_ms.append(search(client, "/contexts/long/search?"))

        report("another request, alone", probe())
        long_ms: list[float] = []
        searching = threading.Thread(target=keep_searching)
        searching.start()
        try:
            report(f"another request, during searches in {messages:,} messages", probe())
        finally:
            done.set()
            searching.join()
        report(f"a search in {messages:,} messages", long_ms)
        report("a search in 600", [search(api, "/contexts/short/search?") for _ in range(200)])
        report("in 100 contexts of 50", [search(api, "/search?prefix=user:&") for _ in range(30)])


def report_bytes(folder: Path) -> None:
    index = rows = count = 0
    for path in folder.glob("state/*.db"):
        with contextlib.closing(StateStore(str(path), int(path.name.partition("-")[0]))) as store:
            sizes = dict(store.query("SELECT name, pgsize FROM dbstat WHERE aggregate=TRUE"))
            index += sum(size for name, size in sizes.items() if name.startswith("search_"))
            rows += sizes["messages"]
            count += store.shard_totals.messages
    print(f"bytes a message: {index / count:.0f} in the index, {rows / count:.0f} in its own row")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--messages", type=int, default=100_000)
    parser.add_argument("--seconds", type=int, default=7)
    parser.add_argument("--rounds", type=int, default=3)
    arguments, texts = parser.parse_args(), Texts()
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        ratio = compare_appends(folder, texts, arguments.seconds, arguments.rounds)
        print(f"appends with the index: {ratio:.2f} × those without; the goal is {APPENDS_MIN}")
        measure_searches(folder / "searched", texts, arguments.messages, arguments.seconds)
        report_bytes(folder / "searched")
    return int(ratio < APPENDS_MIN)


if __name__ == "__main__":
    sys.exit(main())
