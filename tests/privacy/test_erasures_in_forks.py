"""H8: an erasure reaches the owner's forks by their ancestry, and travels nowhere else."""

from pathlib import Path
from typing import Any

import pytest

from context_node.control.placement.shard_ids import shard_for
from context_node.state.api import ancestry
from context_node.state.api.errors import MessageNotFound, Unavailable
from context_node.state.api.requests import Fork
from support.api.fork_calls import ANN, SECRET, holders, say, share
from support.backups.moves import Move, command, previous_level
from support.nodes.in_process import Served, served


async def erase(one: Served, id: str, seq: int = 1) -> Any:
    return await one.ask("DELETE", f"/contexts/{id}/messages/{seq}")


async def test_a_fork_of_another_branch_does_not_keep_an_erasure_from_the_first_link(
    move: Move,
) -> None:
    async def arrange(one: Served) -> None:
        await one.chat("chat", SECRET, metadata=ANN)
        await share(one, "chat", "link-2")
        await say(one, "chat", "I cannot log in.", replaces=1)
        await share(one, "chat", "link-1")

    async with move(arrange) as one:
        erased = await erase(one, "chat")

        assert (erased["forks"], erased["forks_complete"]) == ([], True)
        assert await holders(one) == set()
        assert await holders(one, "log in") == {"chat", "link-1"}


async def test_an_erasure_takes_only_what_the_owners_forks_have_inherited(
    move: Move,
) -> None:
    async def arrange(one: Served) -> None:
        await one.chat("root", "Hello", SECRET, metadata=ANN)
        await one.fork("root", id="chat")
        await one.fork("root", id="sibling")
        await one.fork("chat", id="child")
        await one.fork("child", id="grandchild")
        await one.fork("child", id="eves", metadata={"user": "eve"})
        await one.fork("chat", id="early", seq=1)
        await say(one, "early", "Its own second message")
        await one.fork("early", id="later")
        await one.ask("DELETE", "/contexts/child")

    async with move(arrange) as one:
        erased = await erase(one, "chat", 2)

        assert erased["forks"] == ["eves"]
        assert await holders(one) == {"root", "sibling", "eves"}
        assert await holders(one, "Its own") == {"early", "later"}


async def test_the_record_outlives_a_purged_fork_and_the_apps_metadata(
    move: Move,
    request: pytest.FixtureRequest,
) -> None:
    async def arrange(one: Served) -> None:
        await one.chat("chat", SECRET, metadata=ANN)
        await one.fork("chat", id="purged")
        await one.fork("purged", id="orphan")
        await one.fork("chat", id="renamed")
        await one.purge("purged")
        await one.chat("renamed", metadata={"forked_from": None, "forked_at_seq": 0})

    async with move(arrange) as one:
        await erase(one, "chat")

        has_no_records = "[upgrade]" in request.node.name
        assert await holders(one) == ({"orphan", "renamed"} if has_no_records else set())


async def test_a_new_chat_does_not_reach_the_forks_of_an_earlier_one_with_its_id(
    move: Move,
) -> None:
    async def arrange(one: Served) -> None:
        await one.chat("chat", SECRET, metadata=ANN)
        await one.fork("chat", id="fork")
        await one.purge("chat")
        await one.chat("chat", "Hello", metadata=ANN)

    async with move(arrange) as one:
        assert (await erase(one, "chat"))["forks"] == []
        assert await holders(one) == {"fork"}


async def test_an_erased_member_leaves_a_fork_made_after_a_withdrawal_and_a_regeneration(
    move: Move,
) -> None:
    async def answer(one: Served, text: str, **begin: Any) -> None:
        turn = await one.ask("POST", "/contexts/chat/turns?user=bob", begin)
        body = {"messages": [{"role": "assistant", "content": text}]}
        await one.ask("POST", f"/contexts/chat/turns/{turn['token']}/messages", body)

    async def arrange(one: Served) -> None:
        question = {"id": "q", "role": "user", "parts": [{"type": "text", "text": SECRET}]}
        await one.chat("chat", metadata=ANN)
        await one.ask("PUT", "/contexts/chat/members", {"add": ["bob"]})
        await answer(one, "So it is swordfish.", message=question)
        later = {"message": {"role": "user", "content": "Yes, swordfish."}}
        await one.ask("POST", "/contexts/chat/messages?user=bob", later)
        await one.ask("POST", "/contexts/chat/withdraw", {"message": 2, "reason": "Unsafe"})
        again = {"message": question, "trigger": "regenerate-message"}
        await answer(one, "Change swordfish.", request=again)
        await one.fork("chat", id="fork")

    async with move(arrange) as one:
        receipt = await one.ask("POST", "/erasures", {"metadata": {"user": "bob"}})

        assert receipt["complete"] and receipt["shared"] == ["chat", "fork"]
        assert await holders(one) == set()


async def test_an_erased_member_leaves_a_fork_that_has_lost_their_field(tmp_path: Path) -> None:
    async with served(tmp_path) as one:
        await one.chat("chat", metadata=ANN)
        await one.ask("PUT", "/contexts/chat/members", {"add": ["bob"]})
        body = {"message": {"role": "user", "content": SECRET}}
        await one.ask("POST", "/contexts/chat/messages?user=bob", body)
        await one.fork("chat", id="fork", metadata={"user": "eve", "~member:bob": None})

        receipt = await one.ask("POST", "/erasures", {"metadata": {"user": "bob"}})

        assert receipt["shared"] == ["chat", "fork"] and await holders(one) == set()


async def test_a_chain_of_older_and_newer_forks_is_followed(tmp_path: Path) -> None:
    async with served(tmp_path) as one:
        await one.chat("chat", SECRET, metadata=ANN)
        with previous_level():
            await one.fork("chat", id="old")
        await one.fork("old", id="new")
        await one.fork("new", id="newer")
        with previous_level():
            await one.fork("newer", id="old-again")
        await one.fork("old-again", id="last")
        await one.purge("new")

        reach = await one.node.service.descendants.find("chat", "")
        await erase(one, "chat")

        assert [fork.id for fork in reach.forks] == ["old", "newer", "old-again", "last"]
        assert await holders(one) == set()


async def test_an_erasure_reaches_the_forks_before_the_upgrade_is_finalized(tmp_path: Path) -> None:
    with previous_level():
        async with served(tmp_path) as one:
            await one.chat("chat", SECRET, metadata=ANN, ancestry={"uid": "imported"})
            await one.fork(await one.fork("chat"))

            await erase(one, "chat")

            assert await holders(one) == set()
            for id in await one.ids():
                context = one.node.node.shards.replica_for(id).context(id)
                assert context is not None and context.meta.ancestry == ancestry.NO_ANCESTRY


async def test_a_chain_that_is_longer_than_a_record_is_followed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ancestry, "ANCESTORS_MAX", 3)
    async with served(tmp_path) as one:
        await one.chat("c0", SECRET, metadata=ANN)
        for number in range(6):
            await one.fork(f"c{number}", id=f"c{number + 1}")
        await one.purge("c3")

        await erase(one, "c1")

        ancestors = (await one.ask("GET", "/contexts/c6"))["ancestry"]["ancestors"]
        assert [each["id"] for each in ancestors] == ["c0", "c4", "c5"]
        assert await holders(one) == {"c0"}


async def test_an_app_cannot_change_a_forks_ancestry(tmp_path: Path) -> None:
    async with served(tmp_path) as one:
        await one.chat("chat", SECRET, metadata=ANN)
        await one.chat("other", "Hello", metadata=ANN)
        await share(one, "chat", "fork")
        await one.chat("fork", ancestry={"uid": "new"})
        await one.ask("PATCH", "/contexts/fork/metadata", {"metadata": {"forked_from": "other"}})

        await erase(one, "other")
        assert await holders(one) == {"chat", "fork"}
        await erase(one, "chat")
        assert await holders(one) == set()
        assert "ancestry" not in await one.ask("GET", "/contexts/fork?visitor=true")


@pytest.mark.parametrize("gaps", [[[1, 1]], [[2, 2]], [[2, 9]], [[3, 2]]])
async def test_only_an_abandoned_tombstone_can_become_a_gap(tmp_path: Path, gaps: Any) -> None:
    async with served(tmp_path) as one:
        await one.chat("chat", SECRET, "Erased", "Hello")
        await erase(one, "chat", 2)

        response = await one.api.call("PUT", "/v1/contexts/chat", {"gaps": gaps})

        assert response.status in (400, 422) and response.json["details"] == {"field": "gaps"}


async def test_an_imported_copy_reaches_its_own_forks_and_not_the_originals(tmp_path: Path) -> None:
    async with served(tmp_path / "data") as one:
        await one.chat("chat", SECRET, metadata=ANN)
        await one.fork("chat", id="fork")
        await command(one, "export", tmp_path / "all.jsonl")
        await command(one, "import", tmp_path / "all.jsonl", "--prefix", "copy:")
        await one.purge("chat")
        await command(one, "import", tmp_path / "all.jsonl")

        await erase(one, "copy:chat")
        assert await holders(one) == {"chat", "fork"}
        await erase(one, "chat")
        assert await holders(one) == {"fork"}


async def test_a_fork_that_is_imported_again_stays_a_fork_of_its_source(tmp_path: Path) -> None:
    async with served(tmp_path / "data") as one:
        await one.chat("chat", SECRET, metadata=ANN)
        await one.fork("chat", id="fork")
        await command(one, "export", tmp_path / "fork.jsonl", "--prefix", "fork")
        await one.purge("fork")
        await command(one, "import", tmp_path / "fork.jsonl")

        await erase(one, "chat")

        assert await holders(one) == set()


@pytest.mark.parametrize("failing", ["chat", "a"])
async def test_a_place_that_fails_does_not_end_the_erasure_for_the_others(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, failing: str
) -> None:
    async def erase_message(id: str, *arguments: Any) -> Any:
        if id in (failing, "gap"):
            raise MessageNotFound("A gap.") if id == "gap" else Unavailable("No leader.")
        return await real(id, *arguments)

    async with served(tmp_path) as one:
        await one.chat("chat", SECRET, metadata=ANN)
        for source, id in ("chat", "a"), ("a", "below"), ("chat", "gap"), ("chat", "z"):
            await one.fork(source, id=id)
        real = one.node.service.erasures.erase_message
        monkeypatch.setattr(one.node.service.erasures, "erase_message", erase_message)

        assert (await one.api.call("DELETE", "/v1/contexts/chat/messages/1")).status == 503
        assert await holders(one) == {failing, "gap"}
        failing = ""
        await erase(one, "chat")
        assert await holders(one) == {"gap"}


async def test_a_shard_that_is_down_does_not_end_the_erasure_for_the_others(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def read_index(shard: int) -> int:
        if shard != shard_for("chat", 2):
            raise Unavailable("No leader.")
        return await real(shard)

    async with served(tmp_path, shards=2) as one:
        await one.chat("chat", SECRET, metadata=ANN)
        ids = [await one.fork("chat", id=f"fork-{number}") for number in range(8)]
        real = one.node.service.lists.read_index
        with monkeypatch.context() as patch:
            patch.setattr(one.node.service.lists, "read_index", read_index)
            assert (await one.api.call("DELETE", "/v1/contexts/chat/messages/1")).status == 503

        assert await holders(one) == {id for id in ids if shard_for(id, 2) != shard_for("chat", 2)}


async def test_a_fork_that_is_forked_before_the_erasure_arrives_passes_nothing_on(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def fork_first(id: str, *arguments: Any) -> Any:
        if id in ("fork", "forks"):
            await one.node.service.forks.fork_context(id, Fork(), f"{id}s")
        return await real(id, *arguments)

    async with served(tmp_path) as one:
        await one.chat("chat", SECRET, metadata=ANN)
        await one.fork("chat", id="fork")
        real = one.node.service.erasures.erase_message
        monkeypatch.setattr(one.node.service.erasures, "erase_message", fork_first)

        await erase(one, "chat")

        assert len(await one.ids()) == 4 and await holders(one) == set()


@pytest.mark.parametrize("before", ["load_rows", "finish_load"])
async def test_a_copy_in_progress_starts_over_when_a_message_is_hidden(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, before: str
) -> None:
    async def hide_first(*arguments: Any, **keywords: Any) -> Any:
        monkeypatch.undo()
        await service.writes.hide("chat", 1, True)
        assert (await service.descendants.find("chat", "")).forks == []
        return await step(*arguments, **keywords)

    async with served(tmp_path) as one:
        await one.chat("chat", SECRET, "Hello", metadata=ANN)
        service = one.node.service
        step = getattr(service.loads, before)
        monkeypatch.setattr(service.loads, before, hide_first)

        await one.fork("chat", id="fork")

        assert "swordfish" not in str(await one.ask("GET", "/contexts/fork/context"))
