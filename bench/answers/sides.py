"""The servers that `make bench NAME=answers` compares.

A side stores the earlier messages of all chats, and then restarts. So each turn finds its chat on
the disk, and in no server's memory. Every side syncs a message to disk before it responds.
"""

import asyncio
import json
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import asyncpg  # type: ignore[import-untyped]

import postgres_table
import recipe
from context_windows.tokens.tokenizers import encoding
from contextstore import Store
from peer_builds import install
from processes import cpu_of_tree_s, free_port, node_server
from stacks import POSTGRES_SETTINGS
from support.archive.postgres import PASSWORD, USER, PostgresServer, postgres_server
from systems import our_nodes, started, until_ready
from workload import Turn, Workload

NODE_SETTINGS = "--scrub-interval-s", "0", "--log-level", "error"
"""The daily scrub begins 30 s after a start, so it would count for some of the turns."""
PEER_SETTINGS = *POSTGRES_SETTINGS, "autovacuum=off"
"""Analyzing the chats that were just loaded takes seconds, and would count for some turns too."""
CLIENT_THREADS = 4

PEER_SCHEMA = """
ALTER TABLE chats ADD owner text, ADD draft text;
CREATE INDEX ON messages USING gin (to_tsvector('english', message ->> 'content'))
"""
ALL_TEXTS = "SELECT chat_id, message ->> 'content' FROM messages ORDER BY chat_id, seq"
STANDBYS = "SELECT FROM pg_stat_replication WHERE state = 'streaming' AND sync_state = 'quorum'"


@dataclass(frozen=True, slots=True)
class Servers:
    """The running servers of a side."""

    urls: list[str]
    pids: list[int]
    """Without their children."""
    read_new_texts: Callable[[list[Turn]], list[list[str]]]
    """Returns the texts that each turn has added to its chat."""

    def cpu_s(self) -> float:
        return sum(map(cpu_of_tree_s, self.pids))


@dataclass(frozen=True, slots=True)
class Side:
    name: str
    start: Callable[[int, Workload], AbstractContextManager[Servers]]
    """Runs the servers with this number of copies of each message."""
    python: Path
    """Runs the app."""
    peer_packages: Path | None = None
    """The folder with the client of Redis. None unless this side is the peer."""


def store_side(name: str, command: Path) -> Side:
    """Context Store. `command` is the `contextstore` of a build, whose client is used too."""
    return Side(name, partial(_cold_nodes, command), command.with_name("python"))


def peer_side() -> Side:
    return Side("Postgres and Redis", _cold_peer, Path(sys.executable), install("redis"))


@contextmanager
def _cold_nodes(command: Path, nodes: int, workload: Workload) -> Iterator[Servers]:
    ports = [free_port() for _ in range(2 * nodes)]
    with tempfile.TemporaryDirectory() as folder:
        with _nodes(command, Path(folder), ports) as servers:
            _fill_nodes(servers.urls, workload, opens_chats=not _checks_owner(command))
        with _nodes(command, Path(folder), ports) as servers:
            yield servers


@contextmanager
def _nodes(command: Path, folder: Path, ports: list[int]) -> Iterator[Servers]:
    """Run a node for every two ports."""
    with ExitStack() as stack:
        if len(ports) == 2:
            node = stack.enter_context(node_server(folder, *NODE_SETTINGS, command=command))
            urls, processes = [node.url], [node.process]
        else:
            cluster = our_nodes(folder, *NODE_SETTINGS, command=command, all_ports=ports)
            http_ports, processes = stack.enter_context(cluster)
            urls = [f"http://127.0.0.1:{port}" for port in http_ports]
        yield Servers(urls, [each.pid for each in processes], partial(_read_nodes, urls))


def _checks_owner(command: Path) -> bool:
    """Whether the client of a build passes the owner to `respond`, as from 0.5 on."""
    code = "import contextstore; exit(hasattr(contextstore.Context, 'sse'))"
    return subprocess.run([command.with_name("python"), "-c", code], check=False).returncode == 0


def _fill_nodes(urls: list[str], workload: Workload, opens_chats: bool) -> None:
    """Leave each chat with the settings that the side's recipe sends, as its earlier turns would.
    Otherwise each measured turn would change them, which costs a request and a log entry."""

    def fill(turn: Turn) -> None:
        # Not `open_chat`, whose check the nodes of an older commit do not know.
        chat = store.context(turn.chat_id, metadata={"user": turn.user}, **recipe.SETTINGS)
        chat.append(workload.histories[turn.chat_id])
        if not opens_chats:
            store.context(turn.chat_id, **recipe.SETTINGS).window("openai")

    with Store(urls) as store, ThreadPoolExecutor(CLIENT_THREADS) as threads:
        list(threads.map(fill, workload.turns))


def _read_nodes(urls: list[str], turns: list[Turn]) -> list[list[str]]:
    def read(turn: Turn) -> list[str]:
        page = store.context(turn.chat_id).page(after_seq=turn.last_seq)
        # A draft would have the whole text too, from the leader's memory.
        stored = [each for each in page.messages if not each["metadata"].get("unfinished")]
        return [part["text"] for message in stored for part in message["parts"]]

    with Store(urls) as store, ThreadPoolExecutor(CLIENT_THREADS) as threads:
        return list(threads.map(read, turns))


@contextmanager
def _cold_peer(copies: int, workload: Workload) -> Iterator[Servers]:
    """Run Postgres with a standby for each further copy. Redis has no replica and no file, because
    our nodes keep live text only in one node's memory too."""
    with ExitStack() as stack:
        primary = stack.enter_context(postgres_server(*PEER_SETTINGS))
        asyncio.run(_fill_table(primary.dsn, workload))
        if copies > 1:
            # As on three nodes, a write waits until two of the three copies are on disk.
            _query(primary.dsn, "ALTER SYSTEM SET synchronous_standby_names = 'ANY 1 (*)'")
        primary.stop()
        standbys = [stack.enter_context(_standby(primary)) for _ in range(copies - 1)]
        primary.start()
        until_ready(lambda: len(_query(primary.dsn, STANDBYS)) == len(standbys), "A standby")
        redis_url, redis_pid = stack.enter_context(_redis())
        pids = [primary.pid, *(each.pid for each in standbys), redis_pid]
        yield Servers([primary.dsn, redis_url], pids, partial(_read_table, primary.dsn))


async def _fill_table(dsn: str, workload: Workload) -> None:
    tokenizer = encoding("o200k_base")
    connection = await asyncpg.connect(dsn)
    await connection.execute(postgres_table.SCHEMA)
    await connection.execute(PEER_SCHEMA)
    for turn in workload.turns:
        history = workload.histories[turn.chat_id]
        messages = [json.dumps(message) for message in history]
        tokens = [len(tokenizer.encode_ordinary(message["content"])) for message in history]
        await connection.execute("INSERT INTO chats VALUES ($1, 0, $2)", turn.chat_id, turn.user)
        await connection.execute(postgres_table.APPEND, turn.chat_id, messages, tokens)
    await connection.execute("VACUUM ANALYZE")
    await connection.close()


@contextmanager
def _standby(primary: PostgresServer) -> Iterator[PostgresServer]:
    """Run a standby on a copy of the primary's files. The primary must be stopped."""
    source = f"host=127.0.0.1 port={primary.port} user={USER} password='{PASSWORD}'"
    with postgres_server(*PEER_SETTINGS, f"primary_conninfo={source}") as standby:
        standby.stop()
        shutil.rmtree(standby.data)
        # Unlike shutil, cp keeps the owner, whom Postgres checks.
        subprocess.run(["cp", "-a", primary.data, standby.data], check=True)
        (standby.data / "standby.signal").touch()
        yield standby.start()


@contextmanager
def _redis() -> Iterator[tuple[str, int]]:
    """Run Redis. Yields its URL and its process id."""
    port = free_port()
    command = ["redis-server", "--bind", "127.0.0.1", "--port", str(port), "--save", ""]
    with (
        tempfile.TemporaryDirectory() as folder,
        started([command], Path(folder), "redis") as (process,),
    ):
        log = Path(folder, "redis0.log")
        until_ready(lambda: "Ready to accept" in log.read_text(), "Redis")
        yield f"redis://127.0.0.1:{port}", process.pid


def _read_table(dsn: str, turns: list[Turn]) -> list[list[str]]:
    texts: dict[str, list[str]] = {turn.chat_id: [] for turn in turns}
    for chat_id, text in _query(dsn, ALL_TEXTS):
        texts[chat_id].append(text)
    return [texts[turn.chat_id][turn.last_seq :] for turn in turns]


def _query(dsn: str, query: str) -> list[Any]:
    async def fetch() -> list[Any]:
        connection = await asyncpg.connect(dsn)
        rows: list[Any] = await connection.fetch(query)
        await connection.close()
        return rows

    return asyncio.run(fetch())
