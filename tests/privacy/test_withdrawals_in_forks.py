"""A withdrawal reaches the owner's forks, and travels nowhere else."""

from pathlib import Path

from context_node.state.api.errors import Unavailable
from support.api.fork_calls import holders, open_links, share
from support.api.turn_calls import MODEL, Talk
from support.backups.moves import Move, previous_level
from support.nodes.in_process import Served, served


async def rude_answer(one: Served) -> None:
    chat = Talk(one)
    await chat.ask("Q")
    await chat.use_tool("Q", "Paid")
    await chat.write("Q", MODEL.answer("Rude."))


async def showing(one: Served, text: str = "Rude.") -> set[str]:
    """Return the chats whose page or window has this text."""
    chats = [Talk(one, id) for id in await one.ids()]
    return {at.id for at in chats if text in await at.page() or text in await at.window()}


async def test_a_withdrawn_answer_leaves_the_owners_forks_and_keeps_its_calls(move: Move) -> None:
    async def arrange(one: Served) -> None:
        await rude_answer(one)
        await share(one, "chat", "link")
        await one.fork("link", id="later")
        await one.fork("chat", id="eves", metadata={"user": "eve"})
        await one.fork("chat", id="early", seq=1)
        await Talk(one, "early").talk("Q", "Its own answer.")
        await Talk(one).talk("Q", "Another answer.", token="again", regenerate="again")
        await one.fork("chat", id="other-branch")

    async with move(arrange) as one:
        await Talk(one).withdraw(4)

        assert await showing(one) == {"eves"}
        assert "Rude" not in str(await Talk(one, "link").call("GET", "/messages?user="))
        assert (await Talk(one, "later").window()).count("Paid") == 1
        assert await Talk(one, "early").page() == ["Q", "Its own answer."]
        assert await Talk(one, "other-branch").page() == ["Q", "Another answer."]


async def test_a_withdrawal_in_a_fork_leaves_its_source_alone(tmp_path: Path) -> None:
    async with served(tmp_path) as one:
        await rude_answer(one)
        await share(one, "chat", "link")

        await Talk(one, "link").withdraw(4)

        assert await showing(one) == {"chat"}


async def test_a_writers_rejection_reaches_a_fork_of_its_unfinished_answer(tmp_path: Path) -> None:
    async with served(tmp_path) as one:
        chat = Talk(one)
        await chat.ask("Q is bad")
        await chat.write("Q", [{"id": "a", "role": "assistant", "content": "Rude.", "open": True}])
        await share(one, "chat", "link")

        await chat.write("Q", ending="failed", error="No.", withdraw="question")

        assert await showing(one) == set()
        assert "is bad" not in await Talk(one, "link").window()


async def test_a_deleted_fork_comes_back_without_the_answer_but_with_its_calls(
    tmp_path: Path,
) -> None:
    async with served(tmp_path) as one:
        await rude_answer(one)
        await share(one, "chat", "link")
        link = Talk(one, "link")
        await link.talk("Next", "Fine.")
        await link.call("DELETE", "")

        await Talk(one).withdraw(4)

        await one.chat("link")
        assert await showing(one) == set()
        await link.ask("Last")
        assert (await link.window()).count("Paid") == 1


async def test_a_deleted_fork_does_not_fail_a_withdrawal_during_the_upgrade(tmp_path: Path) -> None:
    async with served(tmp_path) as one:
        with previous_level():
            await rude_answer(one)
            await share(one, "chat", "deleted")
            await share(one, "chat", "link")
            await Talk(one, "deleted").call("DELETE", "")

            assert await Talk(one).withdraw(4) == [2, 3, 4]

            assert await Talk(one, "link").page() == ["Q", "[No.]"]


async def test_a_fork_that_fails_is_reported_and_does_not_spare_the_others(
    tmp_path: Path, monkeypatch
) -> None:
    async with served(tmp_path) as one:
        await rude_answer(one)
        for id in "away", "link":
            await share(one, "chat", id)
        writes = one.node.service.writes
        patch = writes.patch_message_metadata

        async def patch_unless_away(id: str, *more: object) -> bytes:
            if id == "away":
                raise Unavailable("Its shard has no leader.")
            return await patch(id, *more)

        with monkeypatch.context() as patched:
            patched.setattr(writes, "patch_message_metadata", patch_unless_away)
            body = {"message": 4, "reason": "No."}
            failed = await one.api.call("POST", "/v1/contexts/chat/withdraw", body)

        assert (failed.status, await showing(one)) == (503, {"away"})
        await Talk(one).withdraw(4)
        assert await showing(one) == set()


async def test_a_deleted_chat_that_has_kept_its_link_takes_a_withdrawal(tmp_path: Path) -> None:
    async with served(tmp_path) as one:
        await rude_answer(one)
        await share(one, "chat", "link")
        await Talk(one).call("DELETE", "?keep_forks=true")

        await Talk(one).withdraw(4)

        assert await showing(one) == set()


async def test_a_link_from_before_the_chat_had_an_owner_is_the_owners(tmp_path: Path) -> None:
    async with served(tmp_path) as one:
        await one.chat("chat", "swordfish", "Hello")
        await share(one, "chat", "link")
        await Talk(one).call("PATCH", "/metadata", metadata={"user": "ann"})

        await Talk(one).erase(1)
        await Talk(one).call("DELETE", "")

        assert (await holders(one), await open_links(one)) == (set(), set())
