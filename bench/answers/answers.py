"""`make bench NAME=answers`: what a streamed answer costs, and how many a node carries at once.

Each turn is held in a cold chat of 1 to 50 turns, 10 on average: the servers restart after the
chats are written. A turn stores its question, reads the window, and gets an answer of about 300
tokens in 50 pieces over five seconds. Every fourth turn also reads a page. The text is that of
tau-bench. The CPU time of the servers includes what they use while idle.
"""

import argparse
import asyncio
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from itertools import count, cycle, islice, product
from pathlib import Path
from random import Random
from statistics import mean, median, quantiles
from typing import Any, NamedTuple

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "cluster"))
sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "node"))
sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "report"))
sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests"))

import asyncpg  # type: ignore[import-untyped]
import httpx

from systems import our_nodes, started, until_ready  # isort: split

import postgres_table
from context_windows import tokens
from contextstore import Store
from peer_builds import install
from processes import OUR_COMMAND, cpu_of_tree_s, free_port, node_server, server
from support.archive.postgres import postgres_server
from support.clients.typescript_client import CLIENT, build_client
from support.formats.datasets import read_conversations, tau_bench
from support.releases.builds import PREVIOUS, python_of, typescript_of

Json = dict[str, Any]
HERE = Path(__file__).resolve().parent
MODEL, BUDGET = "gpt-5.2", 32_000
PIECES, PIECE_S = 50, 0.1
WARM_UP_TURNS = 4
MODES = "saved whole", "streamed", "followed"
PEERS = "bare", "fair"
FAIR_SCHEMA = """;
ALTER TABLE chats ADD draft text;
CREATE INDEX ON messages USING gin (to_tsvector('english', message ->> 'content'))
"""
SETTINGS = "--scrub-interval-s", "0", "--log-level", "error"
SETTLE_S, IDLE_S = 35, 20
"""A node writes its changes to SQLite within 30 seconds, and is at rest only afterwards."""
CAPACITY_S = 40
"""For how long turns begin at each load."""
CAPACITIES = [50, 100, 150, 200, 300, 400, 500, 600, 800, 1000, 1200, 1400, 1600, 2000]
WINDOW_P99_S = 0.1
"""A node is full when one window in a hundred takes longer."""


class AppFailed(SystemExit):
    """The app has ended without its figures."""


class Build(NamedTuple):
    """The programs of one release."""

    python: str
    client: Path

    @property
    def command(self) -> Path:
        return Path(self.python).with_name(OUR_COMMAND.name)


class Servers(NamedTuple):
    urls: list[str]
    pids: list[int]

    def cpu_s(self) -> float:
        return sum(map(cpu_of_tree_s, self.pids))


class Chats:
    """Makes chats from real text. `answer_words` is the length of their next answer."""

    def __init__(self, data: Path, answer_words: int, pieces: int) -> None:
        messages = (one for each in read_conversations(data) for one in each["messages"])
        said = (
            one.get("content") or "" for one in messages if one["role"] in ("user", "assistant")
        )
        self._words, self._numbers, self._random = cycle(" ".join(said).split()), count(), Random(1)
        self._piece_words, self._pieces = max(1, answer_words // pieces), pieces

    def text(self, words: int) -> str:
        return " ".join(islice(self._words, words)) + " "

    def history(self, turns: int) -> list[Json]:
        roles = [("user", 25), ("assistant", 250)] * turns
        return [{"role": role, "content": self.text(words)} for role, words in roles]

    def take(self, number: int) -> list[Json]:
        """So many chats, after those for the warm-up."""
        chats = []
        for at in range(WARM_UP_TURNS + number):
            history = self.history(min(50, 1 + int(self._random.expovariate(1 / 9.5))))
            pieces = range(5 if at < WARM_UP_TURNS else self._pieces)
            chat = {"id": f"chat-{next(self._numbers)}", "history": history}
            turn = {
                "question": self.text(25),
                "pieces": [self.text(self._piece_words) for _ in pieces],
            }
            chats.append({**chat, **turn, "last_seq": len(history)})
        return chats


def main() -> None:
    ways = "python", "typescript", *PEERS, "gateway"
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--data", type=Path, help="make passes DATA; by default tau-bench")
    parser.add_argument("--nodes", type=int, nargs="+", default=[1, 3], choices=(1, 3))
    parser.add_argument("--ways", nargs="+", default=ways, choices=(*ways, "aiohttp"))
    parser.add_argument("--modes", nargs="+", default=MODES, choices=MODES)
    parser.add_argument("--turns", type=int, default=600, help="for each row")
    parser.add_argument("--turns-per-s", type=float, default=10)
    parser.add_argument("--words", type=int, default=250, help="of an answer")
    parser.add_argument("--pieces", type=int, default=PIECES, help="of an answer, ten a second")
    parser.add_argument("--capacity", type=int, nargs="*", help="numbers of answers at once")
    options = parser.parse_args()
    chats = Chats(options.data or tau_bench(), options.words, options.pieces)
    ours = Build(sys.executable, CLIENT)
    if missing := build_client():
        raise SystemExit(missing)
    builds = [Build(python_of(PREVIOUS), typescript_of(PREVIOUS)), ours]
    if options.capacity is not None:
        return find_capacity(builds, chats, options.capacity or CAPACITIES)
    print(f"CPU ms of a turn: {PREVIOUS} -> now (share)")
    fair_ms = {}
    for peer, mode in product([each for each in PEERS if each in options.ways], options.modes):
        load = chats.take(options.turns)
        with table_and_redis(load, FAIR_SCHEMA if peer == "fair" else "") as servers:
            got = run_app(ours, servers, peer, mode, load, options.turns_per_s)
        costs = f"app {got['app_ms']:.1f}, servers {got['servers_ms']:.1f}"
        print(f"{peer} Postgres and Redis, {mode}: {costs}{quality(got)}", flush=True)
        if peer == "fair":
            fair_ms[1, "python", mode] = got["app_ms"] + got["servers_ms"]
    for nodes in options.nodes:
        compare(builds, nodes, chats, options, fair_ms)


def compare(
    builds: list[Build],
    nodes: int,
    chats: Chats,
    options: argparse.Namespace,
    fair_ms: dict[tuple[int, str, str], float],
) -> None:
    for way, mode in product(options.ways, options.modes):
        if way in (*PEERS, "gateway") or (way, mode) == ("typescript", "saved whole"):
            continue
        load, row = chats.take(options.turns), f"{nodes} node(s), {way}, {mode}"
        try:
            old, new = (on_nodes(at, nodes, way, mode, load, options.turns_per_s) for at in builds)
        except AppFailed:
            print(f"{row}: the app has failed. If it is overloaded, lower --turns-per-s.")
            continue
        app, servers = (share(old[name], new[name]) for name in ("app_ms", "servers_ms"))
        print(f"{row}: app {app}, nodes {servers}{quality(new)}", flush=True)
        if new["window_s"]:
            times_ms = [1000 * median(each["window_s"]) for each in (old, new)]
            print(f"    ms from the question to the window: {share(*times_ms)}")
        if peer_ms := fair_ms.get((nodes, way, mode)):
            print(f"    times the fair peer: {(new['app_ms'] + new['servers_ms']) / peer_ms:.2f}")
    with ExitStack() as stack:
        sides = [(each, stack.enter_context(cold_nodes(each, nodes, []))) for each in builds]
        if "gateway" in options.ways:
            histories = [chats.history(21)[:-1] for _ in range(48)]
            before, after = (record(*side, histories) for side in sides)
            first, second = map(share, before, after)
            print(f"{nodes} node(s), recording: a new chat {first}, its next turn {second}")
        time.sleep(SETTLE_S)
        began_s = [each.cpu_s() for _, each in sides]
        time.sleep(IDLE_S)
        idle_s = [each.cpu_s() - at for (_, each), at in zip(sides, began_s, strict=True)]
        idle = share(*[1000 * each / IDLE_S for each in idle_s])
        print(f"{nodes} node(s), at rest, each second: {idle}", flush=True)


def on_nodes(
    build: Build, nodes: int, way: str, mode: str, load: list[Json], turns_per_s: float
) -> Json:
    with cold_nodes(build, nodes, load) as servers:
        return run_app(build, servers, way, mode, load, turns_per_s)


def find_capacity(builds: list[Build], chats: Chats, levels: list[int]) -> None:
    """Both releases' apps use aiohttp here, so that they are not full long before their node."""
    for name, build in zip((PREVIOUS, "now"), builds, strict=True):
        for at_once in levels:
            turns_per_s = at_once / (PIECES * PIECE_S)
            load = chats.take(round(turns_per_s * CAPACITY_S))
            got = on_nodes(build, 1, "aiohttp", "followed", load, turns_per_s)
            node, app = (got[part] * turns_per_s / 1000 for part in ("servers_ms", "app_ms"))
            cores = f"cores: node {node:.2f}, app {app:.2f}"
            print(f"{name}, {at_once} followed: {cores}{quality(got)}", flush=True)
            if quantiles(got["window_s"], n=100, method="inclusive")[98] > WINDOW_P99_S:
                break


def share(old: float, new: float) -> str:
    return f"{old:.1f} -> {new:.1f} ({new / old:.2f})"


def quality(got: Json) -> str:
    text = f"; {mean(got['updates']):.1f} updates seen" if got["updates"] else ""
    for name in "window", "lag":
        if len(times := got[f"{name}_s"]) > 1:
            cuts = quantiles(times, n=100, method="inclusive")
            text += f"; {name} {1000 * cuts[49]:.1f} ms, p99 {1000 * cuts[98]:.0f} ms"
    return text


def run_app(
    build: Build, servers: Servers, way: str, mode: str, chats: list[Json], turns_per_s: float
) -> Json:
    turns = [{**chat, "history": None} for chat in chats]
    plan = {
        "way": way,
        "mode": mode,
        "urls": servers.urls,
        "client": str(build.client),
        "model": MODEL,
        "budget": BUDGET,
        "piece_s": PIECE_S,
        "turns_per_s": turns_per_s,
        "warm_up": turns[:WARM_UP_TURNS],
        "chats": turns[WARM_UP_TURNS:],
        "append_sql": postgres_table.APPEND,
        "window_sql": postgres_table.WINDOW,
    }
    program, name = (
        ("node", "chat_app.mjs") if way == "typescript" else (build.python, "chat_app.py")
    )
    environment = {**os.environ, "PYTHONPATH": str(install("redis")) if way in PEERS else ""}
    with subprocess.Popen(
        [program, HERE / name], stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=environment
    ) as app:
        assert app.stdin and app.stdout
        app.stdin.write(json.dumps(plan).encode())
        app.stdin.close()
        app.stdout.readline()
        began_s = servers.cpu_s()
        if not (line := app.stdout.readline()):
            raise AppFailed(f"the app has failed: {way}, {mode}")
        got, servers_s = json.loads(line), servers.cpu_s() - began_s
    scale = 1000 / (len(chats) - WARM_UP_TURNS)
    return {**got, "app_ms": scale * got["cpu_s"], "servers_ms": scale * servers_s}


def record(build: Build, servers: Servers, histories: list[list[Json]]) -> list[float]:
    """The nodes' CPU ms for a gateway's copy of a new chat, and for that of its next turn."""
    script = str(HERE.parent / "peers/gateways/instant_model.py")
    answer = {"role": "assistant", "content": "Your flight leaves at nine from gate four."}
    with ExitStack() as stack:
        model = stack.enter_context(server([sys.executable, script], "/health"))
        words = ["gateway", "--url", servers.urls[0], "--upstream", f"{model.url}/v1"]
        gateway = stack.enter_context(server([str(build.command), *words], "/health/live"))
        http = stack.enter_context(httpx.Client(base_url=gateway.url, timeout=60))
        recorded = count(1)

        def cost_ms(chats: list[list[Json]]) -> float:
            began_s = servers.cpu_s()
            for messages in chats:
                body = {"model": "qwen3", "messages": messages, "stream": True}
                http.post("/v1/chat/completions", json=body).raise_for_status()
                done, deadline = (
                    f'recordings_total{{outcome="ok"}} {next(recorded)}.0',
                    time.monotonic() + 60,
                )
                while done not in http.get("/metrics").text:
                    assert time.monotonic() < deadline, "a chat was not recorded"
                    time.sleep(0.01)
            return 1000 * (servers.cpu_s() - began_s) / len(chats)

        cost_ms(histories[:1])
        longer = [[*each, answer, {"role": "user", "content": "Why?"}] for each in histories[1:]]
        return [cost_ms(histories[1:]), cost_ms(longer)]


@contextmanager
def cold_nodes(build: Build, nodes: int, chats: list[Json]) -> Iterator[Servers]:
    """Nodes that have the chats on their disks, and none of them in memory."""
    with tempfile.TemporaryDirectory() as folder:
        ports = [free_port() for _ in range(2 * nodes)]
        with running(build, Path(folder), ports) as servers, Store(servers.urls) as store:
            for chat in chats:
                store.context(chat["id"], model=MODEL, budget=BUDGET).append(chat["history"])
        with running(build, Path(folder), ports) as servers, Store(servers.urls) as store:
            for number in range(64):  # Each node loads its vocabulary.
                store.context(f"warm-{number}", model=MODEL).append(
                    {"role": "user", "content": "Hi"}
                )
            yield servers


@contextmanager
def running(build: Build, folder: Path, ports: list[int]) -> Iterator[Servers]:
    if len(ports) == 2:
        with node_server(folder, *SETTINGS, command=build.command) as node:
            yield Servers([node.url], [node.process.pid])
    else:
        with our_nodes(folder, *SETTINGS, command=build.command, all_ports=ports) as (
            own,
            processes,
        ):
            yield Servers(
                [f"http://127.0.0.1:{each}" for each in own], [each.pid for each in processes]
            )


@contextmanager
def table_and_redis(chats: list[Json], more_schema: str) -> Iterator[Servers]:
    async def fill(dsn: str) -> None:
        connection = await asyncpg.connect(dsn)
        await connection.execute(postgres_table.SCHEMA + more_schema)
        for chat in chats:
            history = chat["history"]
            counts = [
                tokens.count_text(tokens.DEFAULT_TOKENIZER, one["content"]) for one in history
            ]
            await connection.execute(
                postgres_table.APPEND, chat["id"], [*map(json.dumps, history)], counts
            )
        await connection.execute("VACUUM ANALYZE")  # Otherwise that would count for the turns.
        await connection.close()

    port = free_port()
    command = ["redis-server", "--bind", "127.0.0.1", "--port", str(port), "--save", ""]
    with (
        tempfile.TemporaryDirectory() as folder,
        started([command], Path(folder), "redis") as (redis,),
        postgres_server("shared_buffers=512MB") as postgres,
    ):
        asyncio.run(fill(postgres.dsn))
        until_ready(lambda: "Ready to accept" in Path(folder, "redis0.log").read_text(), "Redis")
        yield Servers([postgres.dsn, f"redis://127.0.0.1:{port}"], [postgres.pid, redis.pid])


if __name__ == "__main__":
    main()
