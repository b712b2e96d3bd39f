"""Searches in messages that only the archive has."""

import asyncio
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest

from context_node._native import hash_words
from context_node.state.api.requests import PutContext
from context_node.state.api.searches import bare_hit
from support.api.service_calls import append
from support.archive.archived_nodes import archived_node
from support.archive.postgres import PostgresServer, postgres_server
from support.disks.stored_text import files_with
from support.nodes.in_process import http_api, life
from support.nodes.processes import run_command

pytestmark = pytest.mark.slow

TEXTS = ["My locker is ZEBRAQUOKKA", "A locker?", *[f"message {number}" for number in range(60)]]
SMALL = msgspec.convert({"token_budget": 200, "policy": {"strategy": "last_n"}}, PutContext)


@pytest.fixture
def own() -> Iterator[PostgresServer]:
    with postgres_server() as running:
        yield running


async def test_trimmed_messages_are_found_without_the_archive_and_after_a_restore(
    own: PostgresServer, tmp_path: Path
) -> None:
    async with archived_node(tmp_path / "old", own.dsn, tail_keep=0, cache_bytes=0) as old:
        service = old.service
        await service.writes.put_context("chat", SMALL)
        await append(service, "chat", *TEXTS)
        before = await service.searches.search("chat", "zebraquokka locker", 10)
        await old.archived()
        await old.life.flush_all()
        assert old.life.node.shards.replica_for("chat").store.messages(1, [(1, 2)]) == []
        assert await service.searches.search("chat", "zebraquokka locker", 10) == before

        new = await life(tmp_path / "new").start()
        async with http_api(new.service) as api:
            words = "archive", "restore", "--url", api.server.url
            await asyncio.to_thread(run_command, *words, CONTEXTSTORE_ARCHIVE_POSTGRES=own.dsn)
        await new.flush_all()
        assert await new.service.searches.search("chat", "zebraquokka locker", 10) == before
        await new.stop()

        own.stop()
        bare = [bare_hit("chat", hit.seq, hit.score) for hit in before.results]
        assert (await service.searches.search("chat", "zebraquokka locker", 10)).results == bare
        indexed = hash_words(["zebraquokka"])[1]
        assert len(bare) == 2 and files_with(tmp_path / "old", indexed)
        await service.erasures.erase_message("chat", 1)
        await old.life.vacuum()
        assert files_with(tmp_path / "old", indexed) == []
