"""H8: a history tool's result is erased with what it quotes, by a record that its append makes."""

import asyncio
from pathlib import Path

import pytest
from click.testing import CliRunner

from context_node.cli.backup import creation
from context_node.cli.commands import main
from context_node.service.older_data import derived as older_derived
from context_node.service.transfer import backups
from context_node.state.shard import derived
from contextstore import AsyncStore
from contextstore.async_store import AsyncContext
from support.nodes.in_process import Clock, served
from support.releases.previous_level import previous_level

ADA = {"user": "ada"}


@pytest.fixture
def without_search(monkeypatch: pytest.MonkeyPatch) -> None:
    """Fail if an erasure searches a message's text."""
    monkeypatch.delattr(older_derived, "named_sources")


async def with_results(chat: AsyncContext, *quoted: int) -> list[int]:
    """Let the model read these messages. Returns the seqs of the results."""
    seqs = []
    for seq in quoted:
        function = {"name": "read_message", "arguments": "{}"}
        call = {"id": "c", "type": "function", "function": function}
        content = await chat.run_history_tool("read_message", {"seq": seq})
        appended = await chat.append(
            {"role": "assistant", "tool_calls": [call]},
            {"role": "tool", "tool_call_id": "c", "content": content},
        )
        seqs.append(appended.seq)
    return seqs


async def begun(store: AsyncStore) -> AsyncContext:
    chat = store.context("chat", metadata=ADA)
    await chat.append([{"role": "user", "content": text} for text in ("hunter2", "Hello.")])
    return chat


async def run(*words: object) -> None:
    result = await asyncio.to_thread(CliRunner().invoke, main, [*map(str, words)])
    assert result.exit_code == 0, (result.output, result.exception)


@pytest.mark.usefixtures("without_search")
async def test_the_record_of_a_context_stays_small_and_finds_each_result(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(derived, "RANGES_MAX", 3)
    async with served(tmp_path) as node, AsyncStore(node.url) as store:
        chat = await begun(store)
        results = await with_results(chat, *[1, 2] * 6)
        await chat.append({"role": "user", "content": "[history: #1 user: is no tool's result"})

        assert (await chat.erase_message(1)).also_erased == (*results[::2],)

        replica = node.node.service.erasures.shards.replica_for("chat")
        assert len(replica.context("chat").meta.history.derived.ranges) == 3


@pytest.mark.usefixtures("without_search")
async def test_in_a_fork_a_result_names_the_forks_own_message(tmp_path: Path) -> None:
    async with served(tmp_path) as node, AsyncStore(node.url) as store:
        chat = await begun(store)
        first, _ = await with_results(chat, 1, 2)
        fork = await chat.fork()

        assert (await fork.erase_message(1)).also_erased == (first,)
        assert (await chat.page()).erased == []


async def test_results_from_before_and_after_the_upgrade_are_erased_alike(tmp_path: Path) -> None:
    async with served(tmp_path) as node, AsyncStore(node.url) as store:
        chat = await begun(store)
        results = await with_results(chat, 1, 2)
        with previous_level(node.node.service):
            results += await with_results(chat, 1, 2)
        results += await with_results(chat, 1, 2)

        assert (await chat.erase_message(1)).also_erased == (*results[::2],)


@pytest.mark.slow
@pytest.mark.usefixtures("without_search")
async def test_the_records_survive_a_backup_and_an_export(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(backups, "PAUSE_FACTOR", 0.0)
    monkeypatch.setattr(creation, "NICENESS", 0)
    folder, file, clock = tmp_path / "backups", tmp_path / "chat.jsonl", Clock()
    async with served(tmp_path / "old", clock) as node, AsyncStore(node.url) as store:
        first, _ = await with_results(await begun(store), 1, 2)
        await run("backup", "create", folder, "--url", node.url)
        await run("export", file, "--url", node.url)

    async with served(tmp_path / "new", clock) as node, AsyncStore(node.url) as store:
        await run("backup", "restore", folder, "--url", node.url)
        await run("import", file, "--url", node.url, "--prefix", "new-")

        for context_id in ("chat", "new-chat"):
            assert (await store.context(context_id).erase_message(1)).also_erased == (first,)
