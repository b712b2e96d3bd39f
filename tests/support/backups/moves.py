"""The ways in which stored chats reach the node that a test then works on.

    async def test_it(move: Move) -> None:
        async with move(arrange) as one:   # `arrange(old)` has made the chats on another node
            await one.ask("DELETE", "/contexts/chat/messages/1")

The fixture `move` runs a test once for each way, and once without any. A folder's `conftest.py`
imports it together with `postgres`.
"""

import asyncio
import itertools
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager, contextmanager
from functools import partial
from pathlib import Path

import asyncpg
import pytest
from click.testing import CliRunner

from context_node.cli.commands import main
from context_node.server import node as node_module
from context_windows.compaction.revisions import PREVIOUS_REVISION
from support.archive.archived_nodes import ARCHIVE, archiving
from support.archive.postgres import PostgresServer, postgres_server
from support.backups.backed_up_nodes import back_up, in_memory
from support.backups.restored_nodes import restore
from support.nodes.in_process import Served, served

Arrange = Callable[[Served], Awaitable[object]]
Move = Callable[[Arrange], AbstractAsyncContextManager[Served]]

_databases = itertools.count(1)


@pytest.fixture(scope="session")
def postgres() -> Iterator[PostgresServer]:
    with postgres_server() as running:
        yield running


@pytest.fixture(
    params=["stay", "upgrade", "backup", pytest.param("archive", marks=pytest.mark.slow), "export"]
)
def move(request: pytest.FixtureRequest, tmp_path: Path) -> Move:
    if request.param == "archive":
        return partial(after_recovery, tmp_path, request.getfixturevalue("postgres"))
    ways = {"stay": in_place, "upgrade": after_upgrade, "backup": after_restore}
    return partial(ways.get(request.param, after_import), tmp_path)


@asynccontextmanager
async def in_place(folder: Path, arrange: Arrange) -> AsyncIterator[Served]:
    async with served(folder / "old") as one:
        await arrange(one)
        yield one


@asynccontextmanager
async def after_upgrade(folder: Path, arrange: Arrange) -> AsyncIterator[Served]:
    """The chats are made at the previous feature level, and then the upgrade is finalized."""
    async with served(folder / "old") as one:
        with previous_level():
            await arrange(one)
        yield one


@asynccontextmanager
async def after_restore(folder: Path, arrange: Arrange) -> AsyncIterator[Served]:
    """A backup is restored into another number of shards."""
    destination = in_memory()
    async with served(folder / "old") as old:
        await arrange(old)
        manifest = await back_up(old.node.service, destination)
    async with served(folder / "new", old.clock, shards=3) as new:
        await restore(new.node.service, destination, manifest)
        yield new


@asynccontextmanager
async def after_recovery(
    folder: Path, server: PostgresServer, arrange: Arrange
) -> AsyncIterator[Served]:
    """The cluster is lost, and restored from its archive alone."""
    dsn = await new_database(server)
    async with (
        served(folder / "old", archive=ARCHIVE) as old,
        archiving(old.node, dsn, tail_keep=None) as archived,
    ):
        await arrange(old)
        await archived.archived()
    async with served(folder / "new", old.clock, shards=3) as new:
        await command(new, "archive", "restore", CONTEXTSTORE_ARCHIVE_POSTGRES=dsn)
        yield new


@asynccontextmanager
async def after_import(folder: Path, arrange: Arrange) -> AsyncIterator[Served]:
    """All chats, also the deleted ones, are exported, and imported into another store."""
    async with served(folder / "old") as old:
        await arrange(old)
        initials = sorted({id[0] for id in await old.ids()})
        for number, initial in enumerate(initials):
            await command(old, "export", folder / f"{number}.jsonl", "--prefix", initial, "--notes")
    async with served(folder / "new", old.clock, shards=3) as new:
        for number in range(len(initials)):
            await command(new, "import", folder / f"{number}.jsonl")
        yield new


async def new_database(server: PostgresServer) -> str:
    """Create an empty database, and return its address."""
    name = f"moved_{next(_databases)}"
    connection = await asyncpg.connect(server.dsn)
    await connection.execute(f"CREATE DATABASE {name}")
    await connection.close()
    return server.dsn.replace("/postgres?", f"/{name}?")


@contextmanager
def previous_level() -> Iterator[None]:
    """Make the single nodes of this process act as if their upgrade were not finalized."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(node_module, "NEWEST", PREVIOUS_REVISION)
        yield


async def command(one: Served, *words: object, **environment: str) -> str:
    """Run the command line against a node, and return its output."""
    given = [*map(str, words), "--url", one.url]
    result = await asyncio.to_thread(CliRunner().invoke, main, given, env=environment)
    assert result.exit_code == 0, (result.output, result.exception)
    return result.output
