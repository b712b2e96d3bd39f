"""H8: erasing a member takes the answers to their questions, and no answer to anybody else."""

from pathlib import Path

import pytest

from support.api.fork_calls import holders
from support.api.turn_calls import MODEL, Talk
from support.backups.moves import Move
from support.nodes.in_process import Served, served
from support.turns.outputs import Anthropic


async def team(one: Served) -> Talk:
    chat = Talk(one)
    await chat.talk("Hello", "Hi.")
    await chat.invite("bob")
    return chat


async def say(chat: Talk, user: str, text: str) -> int:
    """Append a question without a turn, and return the version of its window."""
    message = {"role": "user", "content": text}
    return (await chat.call("POST", f"/messages?user={user}", message=message))["version"]


async def erase_bob(one: Served) -> None:
    assert (await one.ask("POST", "/erasures", {"metadata": {"user": "bob"}}))["complete"]


async def test_erasing_a_member_after_a_withdrawal_and_a_regeneration_reaches_the_fork(
    move: Move,
) -> None:
    async def arrange(one: Served) -> None:
        chat = Talk(one)
        await chat.ask("Ann asks")
        await chat.use_tool("Ann", "Paid for Ann")
        await chat.write("Ann", MODEL.answer("Rude."))
        await chat.invite("bob")
        await chat.ask("Bob says swordfish", "bob")
        await chat.use_tool("Bob", "swordfish", "b")
        await chat.write("Bob", MODEL.answer("Rude swordfish."))
        await chat.withdraw(8)
        await chat.withdraw(2)
        await chat.talk("Bob says swordfish", "swordfish", user="bob", token="b", regenerate="b")
        await one.fork("chat", id="fork")

    async with move(arrange) as one:
        receipt = await one.ask("POST", "/erasures", {"metadata": {"user": "bob"}})

        assert (receipt["complete"], await holders(one)) == (True, set())
        assert await holders(one, "Paid for Ann") == {"chat", "fork"}


async def bob_erases_his_question(one: Served) -> None:
    chat = await team(one)
    await chat.ask("Q", "bob")
    await chat.use_tool("Q", "swordfish")
    await chat.write("Q", MODEL.answer("It is swordfish."))
    await one.fork("chat", id="fork")
    await chat.call("DELETE", "/messages/3?user=bob")


async def test_the_answer_to_a_question_that_was_erased_before_goes_too(
    move: Move, request: pytest.FixtureRequest
) -> None:
    async with move(bob_erases_his_question) as one:
        await erase_bob(one)

        # Before 0.7, only the question said who had asked.
        is_older = request.node.callspec.params["move"] == "upgrade"
        assert bool(await holders(one)) == is_older
        assert "bob" not in str(await Talk(one).stored())


async def test_a_member_can_erase_that_answer_too(tmp_path: Path) -> None:
    async with served(tmp_path) as one:
        await bob_erases_his_question(one)

        await Talk(one).call("DELETE", "/messages/by-id/seq-4?user=bob")

        assert await holders(one) == set()


async def test_a_result_in_the_role_of_the_user_is_a_step(tmp_path: Path) -> None:
    async with served(tmp_path) as one:
        chat, claude = await team(one), Anthropic("answer")
        await say(chat, "bob", "Q")
        await chat.append(*claude.calls("", ["a"]), *claude.results({"a": "swordfish"}))
        await chat.append(*claude.answer("It is swordfish."))

        await erase_bob(one)

        assert await holders(one) == set()


@pytest.mark.parametrize("users", [("ann", "bob"), ("bob", "ann")])
async def test_a_late_answer_belongs_to_the_question_of_its_window(tmp_path: Path, users) -> None:
    async with served(tmp_path) as one:
        chat = await team(one)
        versions = [await say(chat, user, f"I am {user}.") for user in users]
        for user, version in zip(users, versions, strict=True):
            answer = MODEL.answer(f"For {user}.")
            await chat.call("POST", "/messages", messages=answer, window_version=version)

        await erase_bob(one)

        assert await chat.page() == ["Hello", "Hi.", "I am ann.", "For ann."]
