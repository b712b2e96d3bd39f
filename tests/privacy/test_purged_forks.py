"""H8: the purge of a fork of release 0.6 does not cut its own forks off from its source."""

from pathlib import Path

import pytest

from context_node.cli.backup import creation
from context_node.service.privacy import closings
from support.api.fork_calls import ANN, SECRET, holders, open_links, say, share
from support.backups.moves import Move, command, previous_level
from support.machine.waiting import until
from support.nodes.in_process import Served, served


@pytest.fixture(autouse=True)
def no_repeats(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(closings, "FINISH_S", 1e6)


async def older_family(one: Served) -> None:
    """The forks "first" and "second" lie between "chat" and the others."""
    with previous_level():
        await one.chat("chat", SECRET, metadata=ANN)
        await one.fork("chat", id="first")
        await say(one, "first", "I like herring.")
        await one.fork("first", id="second")
        await share(one, "second", "link")
        await one.fork("link", id="old-copy")
    await say(one, "chat", "A later message.")
    for name in "a", "b":
        await one.fork("second", id=f"new-{name}")
        await one.fork(f"new-{name}", id=f"copy-{name}")


async def purge(one: Served, *ids: str) -> None:
    """This leaves its tasks unfinished."""
    for id in ids:
        await one.ask("DELETE", f"/contexts/{id}?purge=true&keep_forks=true")


async def finish_tasks(one: Served) -> None:
    await one.node.service.closings.finish_under("")
    assert not any(replica.machine.fork_tasks for replica in one.node.replicas)


@pytest.mark.parametrize("finished", ["never", "each", "last"])
@pytest.mark.parametrize("order", [("first", "second", "new-a"), ("new-a", "second", "first")])
async def test_an_erasure_and_a_deletion_reach_the_forks_of_purged_forks(
    tmp_path: Path, order: tuple[str, ...], finished: str
) -> None:
    async with served(tmp_path) as one:
        await older_family(one)
        for id in order:
            await purge(one, id)
            if finished == "each" or (finished, id) == ("last", order[-1]):
                await finish_tasks(one)

        await one.ask("DELETE", "/contexts/chat/messages/2")
        assert await holders(one, "herring") == await one.ids() - {"chat"}
        await one.ask("DELETE", "/contexts/chat/messages/1")
        assert await holders(one) == set() and await open_links(one) == {"link"}
        await one.ask("DELETE", "/contexts/chat")
        assert await open_links(one) == set()


async def test_the_record_moves_with_the_forks(move: Move, request: pytest.FixtureRequest) -> None:
    async def arrange(one: Served) -> None:
        await older_family(one)
        await purge(one, "first", "second")
        await finish_tasks(one)

    if "[upgrade]" in request.node.name:
        pytest.skip("Release 0.6 writes no record.")
    async with move(arrange) as one:
        await one.ask("DELETE", "/contexts/chat/messages/1")

        assert await holders(one) == set()


async def test_a_new_chat_with_the_sources_id_reaches_none_of_them(tmp_path: Path) -> None:
    async with served(tmp_path) as one:
        await older_family(one)
        await purge(one, "first", "chat")
        await finish_tasks(one)
        await one.chat("chat", "Hello", metadata=ANN)

        assert (await one.ask("DELETE", "/contexts/chat/messages/1"))["forks"] == []


async def test_a_restore_that_repeats_the_purges_writes_the_record_too(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(closings, "FINISH_S", 0.05)
    monkeypatch.setattr(creation, "NICENESS", 0)
    async with served(tmp_path / "old") as old, served(tmp_path / "new", old.clock) as new:
        await older_family(old)
        await command(old, "backup", "create", tmp_path / "backups")
        await purge(old, "first", "second")
        await command(old, "backup", "erasures", tmp_path / "backups")
        await command(new, "backup", "restore", tmp_path / "backups")
        replicas = new.node.replicas
        await until(lambda: not any(at.machine.fork_tasks for at in replicas), "the tasks to end")

        await new.ask("DELETE", "/contexts/chat/messages/1")

        assert await holders(new) == set()
