"""The apps and the servers that `make bench NAME=answers` compares.

Each side has its own app and servers, and syncs a message to disk before it goes on. All apps of a
language run on the same locked packages.
"""

import re
import shutil
import subprocess
import tempfile
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

import aiohttp
import asyncpg  # type: ignore[import-untyped]

from context_node.base.config.settings import MaintenanceLimits
from peer_builds import install, install_npm
from processes import OUR_COMMAND, Server, free_port, node_server, server
from stacks import POSTGRES_SETTINGS
from support.archive.postgres import postgres_server
from support.machine.project_tools import tool
from systems import our_nodes, started, until_ready
from versions import set_up

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]
TSC = ROOT / "clients/typescript/node_modules/.bin/tsc"

NODE_SETTINGS = "--scrub-interval-s", "0", "--log-level", "error"
"""The daily scrub begins 30 s after a start, so it would count for some of the turns."""
PEER_SETTINGS = *POSTGRES_SETTINGS, "autovacuum=off", "checkpoint_timeout=1d"
"""Analyzing the chats that were just loaded takes seconds, and would count for some turns too. A
timed checkpoint begins five minutes after the start, and spreads their pages over the next four. It
would pass for idling, and so be subtracted from the earlier turns, which never had it."""
NODE_DELAY_S = MaintenanceLimits().dirty_age_s_max + 1
"""A node puts its writes to SQLite off for this long."""
POSTGRES_DELAY_S = 1.0
"""By then, a standby has replayed the last commit."""
UVICORN = "-m", "uvicorn", "--log-level", "warning", "--timeout-keep-alive", "3600"

SHARD_BYTES = re.compile(r"^contextstore_shard_size_bytes\S* (\S+)", re.MULTILINE)
TABLE_BYTES = "SELECT sum(pg_total_relation_size(relid)) FROM pg_stat_user_tables"


@dataclass(frozen=True, slots=True)
class Servers:
    """The running servers of a side."""

    urls: list[str]
    pids: list[int]
    """Without their children."""
    disk_bytes: Callable[[], Awaitable[float]]
    """Measures one copy of the data with its indexes, but without the log."""
    delay_s: float
    """For how long after a request they may still work on it."""


@dataclass(frozen=True, slots=True)
class Side:
    """A row of the table."""

    title: str
    app: Callable[[Mapping[str, str]], AbstractContextManager[Server]]
    """Runs the app with these environment variables."""
    servers: Callable[[], AbstractContextManager[Servers]]
    rival: str = ""
    """The side by whose CPU time this one's is divided."""
    has_tabs: bool = True
    """Whether a tab can follow a chat. Otherwise the user sees only the response to the POST."""


def all_sides(ref: str | None) -> dict[str, Side]:
    """Return the sides by their names. `ref` adds the nodes and the clients of a commit."""

    def ours(title: str, rival: str, command: Path = OUR_COMMAND, **settings: str) -> Side:
        app = partial(_python_app, "recipe_app", command, settings)
        return Side(title, app, partial(_nodes, command), rival)

    def agents(title: str, rival: str, api: str) -> Side:
        app = partial(_python_app, "agents_app", OUR_COMMAND, {"API": api})
        return Side(title, app, _postgres, rival, has_tabs=False)

    tuned = partial(_python_app, "tuned_app", OUR_COMMAND, {})
    recipe, ai_sdk = partial(_node_app, "recipe_app.mjs"), partial(_node_app, "ai_sdk_app.mjs")
    cluster = partial(_nodes, OUR_COMMAND, 3)
    sides = {
        "agents": agents("OpenAI's Agents SDK on Postgres", "", "responses"),
        "agents-chat": agents("the same with Chat Completions", "agents", "chat_completions"),
        "python": ours("Python, one node", "agents"),
        "cluster": replace(ours("Python, three nodes", "agents"), servers=cluster),
        "tuned": Side("hand-tuned, on Postgres and Redis", tuned, _postgres_and_redis, "agents"),
        "standbys": replace(
            agents("the Agents SDK, with two standbys", "agents", "responses"), servers=_replicated
        ),
        "tuned-standbys": Side(
            "hand-tuned, with two standbys",
            tuned,
            partial(_postgres_and_redis, _replicated),
            "agents",
        ),
        "ai-sdk": Side("the AI SDK, Postgres and Redis", ai_sdk, _postgres_and_redis, "", False),
        "ai-sdk-joined": Side(
            "the AI SDK's stack with our joining of text",
            partial(ai_sdk, JOINS_TEXT="1"),
            _postgres_and_redis,
            "ai-sdk",
            has_tabs=False,
        ),
        "typescript": Side("TypeScript, one node", recipe, partial(_nodes, OUR_COMMAND), "ai-sdk"),
        "typescript-openai": Side(
            "TypeScript with OpenAI's SDK, one node",
            partial(_node_app, "openai_app.mjs"),
            partial(_nodes, OUR_COMMAND),
            "ai-sdk",
        ),
        "parsed": ours("Anthropic's SDK parses each chunk", "", SDK="anthropic", IS_WRAPPED="1"),
        "anthropic": ours("Anthropic's SDK, by the recipe", "parsed", SDK="anthropic"),
    }
    if ref:
        command = set_up(ref)
        sides["python-ref"] = ours(f"{ref} in Python, one node", "agents", command)
        title = f"{ref} with Anthropic's SDK"
        sides["anthropic-ref"] = ours(title, "anthropic", command, SDK="anthropic")
        app, nodes = partial(recipe, checkout=command.parents[2]), partial(_nodes, command)
        sides["typescript-ref"] = Side(f"{ref} in TypeScript, one node", app, nodes, "ai-sdk")
    return sides


def _python_app(
    module: str, command: Path, settings: Mapping[str, str], environment: Mapping[str, str]
) -> AbstractContextManager[Server]:
    """`command` is the `contextstore` of the build whose Python and client the app uses."""
    # The hand-tuned app shares its SQL with `make bench NAME=step`.
    path = f"{HERE}:{install('answers')}:{HERE.parent / 'report'}"
    line = [str(command.with_name("python")), *UVICORN, f"{module}:app"]
    line += ["--timeout-graceful-shutdown", "1"]
    return server(line, "/docs", {**environment, **settings, "PYTHONPATH": path})


@contextmanager
def _node_app(
    script: str, environment: Mapping[str, str], checkout: Path = ROOT, **settings: str
) -> Iterator[Server]:
    with (
        node_program(script, checkout) as words,
        server(words, "/", {**environment, **settings}) as app,
    ):
        yield app


@contextmanager
def node_program(script: str, checkout: Path = ROOT) -> Iterator[list[str]]:
    """Yield the command that runs a script of a checkout with that checkout's client. Both are
    copied into a folder below the locked packages, so that all scripts import one `ai`."""
    node = tool("programs").install("node") / "node"  # The machine's may be too old for `ai`.
    client = checkout / "clients/typescript"
    with tempfile.TemporaryDirectory(dir=install_npm("answers")) as folder:
        installed = Path(folder, "node_modules/contextstore-client")
        # Another commit lacks the packages that its types need.
        build = [node, TSC, "--noCheck", "-p", client, "--outDir", installed / "dist/esm"]
        subprocess.run(build, check=True)
        shutil.copy(client / "package.json", installed)
        for file in checkout.glob("bench/answers/*.mjs"):
            shutil.copy(file, folder)
        yield [str(node), f"{folder}/{script}"]


@contextmanager
def _nodes(command: Path, nodes: int = 1) -> Iterator[Servers]:
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        if nodes == 1:
            node = stack.enter_context(node_server(folder, *NODE_SETTINGS, command=command))
            urls, processes = [node.url], [node.process]
        else:
            cluster = our_nodes(folder, *NODE_SETTINGS, command=command, nodes=nodes)
            ports, processes = stack.enter_context(cluster)
            urls = [f"http://127.0.0.1:{port}" for port in ports]
        pids = [each.pid for each in processes]
        yield Servers(urls, pids, partial(_node_bytes, urls[0]), NODE_DELAY_S)


async def _node_bytes(url: str) -> float:
    async with aiohttp.request("GET", f"{url}/metrics", raise_for_status=True) as response:
        return sum(map(float, SHARD_BYTES.findall(await response.text())))


@contextmanager
def _postgres() -> Iterator[Servers]:
    with postgres_server(*PEER_SETTINGS) as postgres:
        disk_bytes = partial(_table_bytes, postgres.dsn)
        yield Servers([postgres.dsn], [postgres.pid], disk_bytes, POSTGRES_DELAY_S)


@contextmanager
def _replicated() -> Iterator[Servers]:
    """Run Postgres with two synchronous standbys. As on three of our nodes, a commit waits until
    two of the three servers have it on disk."""
    with (
        postgres_server(*PEER_SETTINGS, "synchronous_standby_names=ANY 1 (*)") as primary,
        postgres_server(*PEER_SETTINGS) as first,
        postgres_server(*PEER_SETTINGS) as second,
    ):
        first.follow(primary)
        second.follow(primary)
        pids = [primary.pid, first.pid, second.pid]
        yield Servers([primary.dsn], pids, partial(_table_bytes, primary.dsn), POSTGRES_DELAY_S)


async def _table_bytes(dsn: str) -> float:
    connection = await asyncpg.connect(dsn)
    size = await connection.fetchval(TABLE_BYTES)
    await connection.close()
    return float(size)


@contextmanager
def _postgres_and_redis(
    database: Callable[[], AbstractContextManager[Servers]] = _postgres,
) -> Iterator[Servers]:
    """Redis has no file, because our nodes keep live text only in memory too."""
    port = free_port()
    command = ["redis-server", "--bind", "127.0.0.1", "--port", str(port), "--save", ""]
    with (
        database() as postgres,
        tempfile.TemporaryDirectory() as folder,
        started([command], Path(folder), "redis") as (redis,),
    ):
        log = Path(folder, "redis0.log")
        until_ready(lambda: "Ready to accept" in log.read_text(), "Redis")
        urls = [*postgres.urls, f"redis://127.0.0.1:{port}"]
        yield replace(postgres, urls=urls, pids=[*postgres.pids, redis.pid])
