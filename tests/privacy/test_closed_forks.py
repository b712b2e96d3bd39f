"""H8: a deletion makes the owner's public forks private, and a restore undoes exactly that."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from context_node.base.security.api_keys import KeyRing, create_key
from context_node.base.security.key_format import Scope
from context_node.cli.backup import creation
from context_node.control.placement.shard_ids import shard_for
from context_node.service.privacy import closings
from context_node.state.api.errors import Unavailable
from context_node.state.shard.fork_sources import ForkTask
from context_node.state.shard.index_terms import FIELDS_MAX
from contextstore import AsyncStore
from support.api.fork_calls import ANN, PUBLIC, SECRET, holders, open_links, share
from support.backups.moves import Move, command, previous_level
from support.machine.waiting import until
from support.nodes.in_process import Clock, Served, served


@pytest.fixture(autouse=True)
def no_repeats(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(closings, "FINISH_S", 1e6)


async def shared_chat(one: Served) -> None:
    await one.chat("chat", SECRET, metadata=ANN)
    await share(one, "chat", "link")


async def delete(one: Served, id: str, query: str = "") -> None:
    await one.ask("DELETE", f"/contexts/{id}{query}")


async def restore(one: Served, id: str) -> None:
    await one.ask("PUT", f"/contexts/{id}", {})


def tasks(one: Served) -> list[ForkTask]:
    return [task for each in one.node.replicas for task in each.machine.fork_tasks.values()]


def fail_at(one: Served, patch: pytest.MonkeyPatch, fork_id: str) -> None:
    async def close_fork(id: str, *arguments: Any) -> None:
        if id == fork_id:
            raise Unavailable("No leader.")
        await real(id, *arguments)

    real = one.node.service.closings.close_fork
    patch.setattr(one.node.service.closings, "close_fork", close_fork)


async def test_a_deletion_closes_the_owners_links_and_a_restore_reopens_them(move: Move) -> None:
    async def arrange(one: Served) -> None:
        await one.chat("root", SECRET, metadata=ANN | PUBLIC)
        await one.fork("root", id="chat")
        await share(one, "root", "sibling")
        await share(one, "chat", "link")
        await one.fork("chat", id="draft")
        await share(one, "draft", "deep")
        await one.fork("chat", id="eves", metadata={"user": "eve", **PUBLIC})

    async with move(arrange) as one:
        everything, links = await one.ids(), await open_links(one)
        updated_at = (await one.ask("GET", "/contexts/link"))["updated_at"]

        await delete(one, "chat")
        assert await open_links(one) == {"root", "sibling", "eves"}
        assert (await one.ask("GET", "/contexts/link"))["updated_at"] == updated_at
        await restore(one, "chat")
        assert await open_links(one) == links == {"root", "sibling", "eves", "link", "deep"}
        await one.purge("chat")
        assert await open_links(one) == {"root", "sibling", "eves"}
        assert await holders(one) == everything - {"chat"} and not tasks(one)


async def test_a_move_keeps_which_deletion_has_closed_a_link(move: Move) -> None:
    async def arrange(one: Served) -> None:
        await shared_chat(one)
        await one.chat("archived", "Hello", metadata=ANN)
        await share(one, "archived", "kept")
        await delete(one, "chat")
        await delete(one, "archived", "?keep_forks=true")

    async with move(arrange) as one:
        await command(one, "close-forks", "--prefix", "link")  # The upgrade step
        assert await open_links(one) == {"kept"}
        await restore(one, "chat")
        assert await open_links(one) == {"kept", "link"}


@pytest.mark.parametrize("purge", [False, True])
async def test_a_call_can_keep_the_links(tmp_path: Path, purge: bool) -> None:
    async with served(tmp_path) as one, AsyncStore(one.url) as store:
        await shared_chat(one)

        await store.context("chat").delete(purge=purge, keep_forks=True)

        assert await open_links(one) == {"link"}


@pytest.mark.parametrize(
    ("method", "path", "metadata", "is_open"),
    [
        ("PATCH", "/metadata", {"visibility": "private"}, False),
        ("PATCH", "/metadata", {"visibility": None}, False),
        ("PATCH", "/metadata", {"title": "Oslo"}, True),
        ("PUT", "", {"title": "Oslo"}, False),
        ("PUT", "", None, False),
    ],
)
async def test_a_link_whose_visibility_was_set_since_stays_so(
    tmp_path: Path, method: str, path: str, metadata: Any, is_open: bool
) -> None:
    async with served(tmp_path) as one:
        await shared_chat(one)
        await delete(one, "chat")
        metadata = metadata or (await one.ask("GET", "/contexts/link"))["metadata"]
        await one.ask(method, f"/contexts/link{path}", {"metadata": metadata})

        await restore(one, "chat")

        assert await open_links(one) == ({"link"} if is_open else set())


async def test_a_link_stays_closed_while_any_of_its_ancestors_is_deleted(tmp_path: Path) -> None:
    async with served(tmp_path) as one:
        await shared_chat(one)
        await share(one, "link", "deep")
        await delete(one, "chat")
        await delete(one, "link")

        await restore(one, "chat")
        assert await open_links(one) == set()
        await delete(one, "chat")
        await restore(one, "link")
        assert await open_links(one) == set()
        await restore(one, "chat")
        assert await open_links(one) == {"link", "deep"}


async def test_a_deleted_link_comes_back_closed_if_its_source_has_gone(tmp_path: Path) -> None:
    async with served(tmp_path) as one:
        await shared_chat(one)
        await delete(one, "link")
        await one.purge("chat")

        await restore(one, "link")

        assert await open_links(one) == set()


async def test_the_next_chat_with_the_id_reopens_nothing_even_if_the_clock_stands_still(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Clock, "__call__", lambda clock: clock.now_ms)
    async with served(tmp_path) as one:
        await shared_chat(one)
        await delete(one, "chat")
        await delete(one, "chat", "?purge=true&keep_forks=true")
        await one.chat("chat", "Hello", metadata=ANN)
        for _ in range(3):
            await delete(one, "chat")
            await restore(one, "chat")
        await one.ask("DELETE", "/contexts/chat/messages/1")

        assert await open_links(one) == set() and await holders(one) == {"link"}


async def test_an_erasure_reaches_the_closed_link_of_an_ownerless_chat(
    tmp_path: Path,
) -> None:
    async with served(tmp_path) as one:
        await one.chat("chat", SECRET)
        await share(one, "chat", "link")
        await delete(one, "chat")
        assert await open_links(one) == set()

        await one.ask("DELETE", "/contexts/chat/messages/1")
        await restore(one, "chat")

        assert await open_links(one) == {"link"} and await holders(one) == set()


@pytest.mark.parametrize("query", ["", "?purge=true"])
async def test_a_retry_finishes_a_deletion_that_has_failed_half_way(
    tmp_path: Path, query: str
) -> None:
    async with served(tmp_path) as one:
        await shared_chat(one)
        await share(one, "chat", "other")
        with pytest.MonkeyPatch.context() as patch:
            fail_at(one, patch, "link")
            for _ in range(2):
                assert (await one.api.call("DELETE", f"/v1/contexts/chat{query}")).status == 503
        assert await open_links(one) == {"link"} and len(tasks(one)) == 1

        retry = await one.api.call("DELETE", f"/v1/contexts/chat{query}")

        assert retry.status == (404 if query else 204) and await open_links(one) == set()


async def test_a_retry_finishes_a_restore_that_has_failed_half_way(tmp_path: Path) -> None:
    async with served(tmp_path) as one:
        await shared_chat(one)
        await delete(one, "chat")
        with pytest.MonkeyPatch.context() as patch:
            fail_at(one, patch, "link")
            assert (await one.api.call("PUT", "/v1/contexts/chat", {})).status == 503

        await restore(one, "chat")

        assert await open_links(one) == {"link"}


async def test_the_node_finishes_a_purge_that_its_client_has_given_up(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with served(tmp_path) as one:
        await shared_chat(one)
        fail_at(one, monkeypatch, "link")
        assert (await one.api.call("DELETE", "/v1/contexts/chat?purge=true")).status == 503

    monkeypatch.setattr(closings, "FINISH_S", 0.01)
    async with served(tmp_path, one.clock) as one:
        await until(lambda: not tasks(one), "the task to end")
        assert await open_links(one) == set()


async def test_a_late_restore_does_not_undo_a_later_deletion(tmp_path: Path) -> None:
    async with served(tmp_path) as one:
        await shared_chat(one)
        await delete(one, "chat")
        with pytest.MonkeyPatch.context() as patch:
            fail_at(one, patch, "link")
            await one.api.call("PUT", "/v1/contexts/chat", {})
        (late,) = tasks(one)
        await delete(one, "chat")

        uid = (await one.ask("GET", "/contexts/link"))["ancestry"]["uid"]
        await one.node.service.closings.close_fork("link", uid, late)

        assert await open_links(one) == set()


@pytest.mark.parametrize("before", ["load_rows", "finish_load"])
async def test_a_link_that_is_made_during_the_deletion_begins_closed(
    tmp_path: Path, before: str
) -> None:
    async def delete_first(*arguments: Any, **keywords: Any) -> Any:
        patch.undo()
        await delete(one, "chat")
        return await step(*arguments, **keywords)

    async with served(tmp_path) as one:
        await one.chat("chat", SECRET, metadata=ANN)
        step, patch = getattr(one.node.service.loads, before), pytest.MonkeyPatch()
        patch.setattr(one.node.service.loads, before, delete_first)

        await share(one, "chat", "link")

        assert await open_links(one) == set()
        await restore(one, "chat")
        assert await open_links(one) == {"link"}


async def test_an_expiry_closes_links_in_all_shards(tmp_path: Path) -> None:
    async with served(tmp_path) as one:
        await one.chat("chat", SECRET, metadata=ANN)
        ids = [f"link-{number}" for number in range(6)]
        for id in ids:
            await share(one, "chat", id)
        await one.chat("chat", retention="1s")
        await one.node.flush_all()
        await one.node.node.expiry.round()
        one.clock.now_ms += 5_000

        await one.node.node.expiry.round()
        await until(lambda: not tasks(one), "the task to end")

        assert {shard_for(id, 2) for id in ids} == {0, 1}
        assert await one.ids() == {*ids} and await open_links(one) == set()


@pytest.mark.parametrize("option", [(), ("--keep-forks",)])
async def test_an_erasure_by_prefix_closes_the_links_outside_it(
    tmp_path: Path, option: tuple[str, ...]
) -> None:
    async with served(tmp_path) as one:
        await shared_chat(one)

        await command(one, "erase", "--prefix", "chat", "--yes", *option)

        assert await one.ids() == {"link"}
        assert await open_links(one) == ({"link"} if option else set())


async def test_a_repeated_erasure_by_prefix_waits_for_the_links(tmp_path: Path) -> None:
    async with served(tmp_path) as one:
        await shared_chat(one)
        with pytest.MonkeyPatch.context() as patch:
            fail_at(one, patch, "link")
            assert (await one.api.call("POST", "/v1/erasures", {"prefix": "chat"})).status == 503

        assert (await one.ask("POST", "/erasures", {"prefix": "chat"}))["complete"]
        assert await open_links(one) == set()


@pytest.mark.parametrize("is_stored", [False, True])
async def test_an_older_link_with_too_many_fields_for_the_index_is_closed(
    tmp_path: Path, is_stored: bool
) -> None:
    async with served(tmp_path) as one:
        await one.chat("chat", metadata=ANN | {f"f{number}": 1 for number in range(FIELDS_MAX)})
        with previous_level():
            await share(one, "chat", "link")
        await (one.node.flush_all() if is_stored else one.chat("link", "Hello"))

        await delete(one, "chat")

        assert await open_links(one) == set()


async def test_a_visitors_stream_ends_with_the_deletion(tmp_path: Path) -> None:
    async with served(tmp_path) as one:
        await shared_chat(one)
        url = f"{one.url}/v1/contexts/link/stream?user="
        async with one.api.session.get(url, headers={"Accept-Encoding": "identity"}) as stream:
            await stream.content.readuntil(b"swordfish")

            await delete(one, "chat")
            await one.chat("link", "A later message")

            assert b"later" not in await asyncio.wait_for(stream.content.read(), 20)


async def test_a_tenants_deletion_stays_within_its_prefix(tmp_path: Path) -> None:
    file, both = tmp_path / "keys", (Scope.READ, Scope.WRITE)
    keys = [create_key(file, name, scopes=both, prefix=at).plain for name, at in _KEYS.items()]
    async with (
        served(tmp_path / "data", keyring=KeyRing(file)) as one,
        AsyncStore(one.url, keys[0]) as app,
        AsyncStore(one.url, keys[1]) as acme,
    ):
        chat = app.context("acme:chat", metadata=ANN)
        await chat.append({"role": "user", "content": SECRET})
        links = [await chat.fork(id=id, metadata=PUBLIC) for id in ("acme:link", "other:link")]

        await acme.request("DELETE", "/v1/contexts/acme:chat")

        visibilities = [(await link.info()).metadata["visibility"] for link in links]
        assert visibilities == ["private", "public"]


_KEYS = {"app": "", "acme": "acme:"}


@pytest.mark.parametrize(
    ("queries", "links"),
    [
        (["?purge=true"], set()),
        (["?purge=true&keep_forks=true"], {"link"}),
        (["", "?purge=true&keep_forks=true"], set()),
    ],
)
async def test_a_restore_that_repeats_a_purge_closes_the_links_that_were_closed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, queries: list[str], links: set[str]
) -> None:
    monkeypatch.setattr(closings, "FINISH_S", 0.05)
    monkeypatch.setattr(creation, "NICENESS", 0)
    async with served(tmp_path / "old") as old, served(tmp_path / "new", old.clock) as new:
        await shared_chat(old)
        await command(old, "backup", "create", tmp_path / "backups")
        for query in queries:
            await delete(old, "chat", query)
        await command(old, "backup", "erasures", tmp_path / "backups")

        await command(new, "backup", "restore", tmp_path / "backups")
        await until(lambda: not tasks(new), "the task to end")

        assert await new.ids() == {"link"} and await open_links(new) == links


async def test_a_restore_closes_the_links_of_a_chat_that_was_deleted_during_the_backup(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(closings, "FINISH_S", 0.05)
    monkeypatch.setattr(creation, "NICENESS", 0)
    async with served(tmp_path / "old") as old, served(tmp_path / "new", old.clock) as new:
        await shared_chat(old)
        await old.chat("archived", SECRET, metadata=ANN)
        await share(old, "archived", "kept")
        await delete(old, "archived", "?keep_forks=true")
        fail_at(old, monkeypatch, "link")
        assert (await old.api.call("DELETE", "/v1/contexts/chat")).status == 503
        await command(old, "backup", "create", tmp_path / "backups")

        await command(new, "backup", "restore", tmp_path / "backups")
        await until(lambda: not tasks(new), "the task to end")

        assert await open_links(new) == {"kept"}
        await restore(new, "chat")
        assert await open_links(new) == {"kept", "link"}


async def test_the_upgrade_step_closes_the_links_of_chats_that_were_deleted_before(
    tmp_path: Path,
) -> None:
    async with served(tmp_path) as one:
        with previous_level():
            for name in "alive", "deleted", "purged", "reused":
                await one.chat(name, SECRET, metadata=ANN)
                await share(one, await one.fork(name), f"{name}-link")
            await one.fork("deleted", id="eves", metadata={"user": "eve", **PUBLIC})
            await delete(one, "deleted")
            await one.purge("purged")
            await one.purge("reused")
            await one.chat("reused", "Hello", metadata=ANN)
        links = await open_links(one)

        assert "Would make 3 forks private" in await command(one, "close-forks", "--dry-run")
        assert await open_links(one) == links and len(links) == 5
        await command(one, "close-forks", "--only-purged")
        assert await open_links(one) == {"alive-link", "deleted-link", "eves"}
        await command(one, "close-forks")
        assert await open_links(one) == {"alive-link", "eves"}
        await restore(one, "deleted")
        assert await open_links(one) == {"alive-link", "deleted-link", "eves"}
