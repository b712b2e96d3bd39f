"""Which messages a writer's guard gets, and what its model reads until then."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from context_node.state.shard.screening import RANGES_MAX, Pending
from support.api.turn_calls import MODEL, Talk
from support.backups.moves import after_restore, in_place, previous_level
from support.nodes.in_process import Served, served
from support.turns.outputs import Json

READ: Json = {"window": {"format": "openai"}}
GUARD: Json = {"guard": True, **READ}
SEARCH: Json = {"passages": True, "searches": True, **READ}


@asynccontextmanager
async def talking(folder: Path) -> AsyncIterator[Talk]:
    async with served(folder) as one:
        yield Talk(one)


def listed(told: Json) -> list[str]:
    assert not (told.get("unchecked") and "window" in told)
    return [each["text"] for each in told.get("unchecked", ())]


def read(told: Json) -> list[str]:
    return [each["content"] for each in told["window"]["messages"] if each["role"] == "user"]


async def check(talk: Talk, token: str, told: Json, **fields: Any) -> Json:
    """Reject the listed messages that are "bad", pass the others, and ask for the window."""
    passed = []
    for each in told["unchecked"]:
        if "bad" in each["text"]:
            await talk.write(token, reject={"key": each["key"], "reason": "No."})
        else:
            passed.append(each["key"])
    return await talk.write(token, passed=passed, **READ, **fields)


async def reject_own(talk: Talk, token: str, told: Json) -> None:
    body = {"reject": {"key": told["unchecked"][0]["key"], "reason": "No."}}
    ended = await talk.one.api.call("POST", f"/v1/contexts/chat/turns/{token}/messages", body)
    assert ended.json["error"] == "turn_ended"


async def answer(talk: Talk, text: str) -> list[str]:
    """Ask with a guard, and answer. Returns what the guard has got."""
    told = await talk.ask(text, **GUARD)
    await check(talk, told["token"], told)
    await talk.write(told["token"], MODEL.answer("Fine."))
    return listed(told)


async def poll(talk: Talk, name: str, **fields: Any) -> Json:
    return await talk.call("POST", "/turns", question=name, token=name, retry=False, **fields)


async def append_as_user(talk: Talk, text: str, **fields: Any) -> None:
    message = {"role": "user", "content": text, **fields}
    await talk.call("POST", "/messages?user=ann", message=message)


async def stop_a_waiting_question(talk: Talk, text: str, **fields: Any) -> None:
    await check(talk, "A", await talk.ask("A", **GUARD))
    await talk.ask(text, **fields)
    await talk.call("POST", "/stop")


@pytest.mark.parametrize("text", ["B bad", "B make it vegan"])
async def test_a_stopped_question_meets_the_next_guard(tmp_path: Path, text: str) -> None:
    async with talking(tmp_path) as talk:
        await stop_a_waiting_question(talk, text, **GUARD)

        begun = await talk.ask("C go on", **GUARD)
        told = await check(talk, "C", begun)

        assert listed(begun) == [text, "C go on"]
        assert read(told) == ["A", *[text] * ("bad" not in text), "C go on"]
        assert (await talk.write("C", MODEL.answer("Fine.")))["state"] == "completed"
        assert await answer(talk, "D") == ["D"]


@pytest.mark.parametrize("by_guard", [True, False])
async def test_a_page_has_the_reason_for_a_message_without_an_answer(
    tmp_path: Path, by_guard: bool
) -> None:
    async with talking(tmp_path) as talk:
        await answer(talk, "A")
        await append_as_user(talk, "B bad", id="B")
        if not by_guard:
            await talk.withdraw("B")
        await answer(talk, "C")
        await talk.withdraw("A")

        shown = (await talk.call("GET", "/ui/messages"))["messages"]
        assert await talk.page() == ["A", "[No.]", "[No.]", "C", "Fine."]
        assert (shown[2]["role"], shown[2]["parts"][0]["text"]) == ("user", "B bad")


@pytest.mark.parametrize("bad", ["", "B", "C", "D"])
async def test_quick_questions_share_a_turn_once_each_has_passed(tmp_path: Path, bad: str) -> None:
    texts = {name: f"{name} bad" if name == bad else name for name in "BCD"}
    async with talking(tmp_path) as talk:
        await check(talk, "A", await talk.ask("A", **GUARD))
        for text in texts.values():
            await talk.ask(text, **GUARD)
        await talk.write("A", MODEL.answer("Fine."))
        assert (await poll(talk, "D", **GUARD))["state"] == "waiting"

        if bad == "B":
            await reject_own(talk, "B", await poll(talk, "B", **GUARD))
        token = "C" if bad == "B" else "B"
        told = await check(talk, token, await poll(talk, token, **GUARD), steer=False)
        await talk.write(token, MODEL.answer("For all."))

        assert read(told) == ["A", *[name for name in texts if name != bad]]
        for name in texts:
            result = await poll(talk, name)
            expected = ("", "No.") if name == bad else ("For all.", None)
            assert (result["answer"], result.get("withdrawn")) == expected


@pytest.mark.parametrize("text", ["B", "B bad"])
@pytest.mark.parametrize("how", ["asked", "appended"])
async def test_a_follow_up_is_checked_before_the_next_step(
    tmp_path: Path, how: str, text: str
) -> None:
    async with talking(tmp_path) as talk:
        await check(talk, "A", await talk.ask("A", **GUARD))
        await talk.write("A", MODEL.calls("One moment.", ["a"]))
        await (append_as_user(talk, text) if how == "appended" else talk.ask(text, **GUARD))

        step = await talk.write("A", MODEL.results({"a": "Paid"}), **READ)
        told = await check(talk, "A", step)

        assert listed(step) == [text]
        assert read(told) == ["A", *[text] * (text == "B")]
        assert (await talk.write("A", MODEL.answer("Done.")))["answer"] == "Done."
        assert "One moment." in " ".join(await talk.page())


async def test_a_writer_without_a_guard_takes_in_no_question_that_has_one(tmp_path: Path) -> None:
    async with talking(tmp_path) as talk:
        await talk.ask("A")
        await talk.write("A", MODEL.calls("", ["a"]))
        await talk.ask("B", **GUARD)

        assert read(await talk.write("A", MODEL.results({"a": "Paid"}), **READ)) == ["A"]


async def test_the_guard_gets_only_what_users_have_sent(tmp_path: Path) -> None:
    async with talking(tmp_path) as talk:
        with previous_level():
            await talk.talk("Old", "Fine.")
        await talk.talk("Unguarded", "Fine.")
        await talk.append({"role": "user", "content": "Imported"})
        await append_as_user(talk, "Note", metadata={"audience": "model"})
        await append_as_user(talk, "Appended")
        await talk.call("PATCH", "/messages/7/metadata", metadata={"passed": True})

        assert await answer(talk, "New") == ["Unguarded", "Appended", "New"]


async def test_a_guard_is_refused_until_the_upgrade_is_finalized(tmp_path: Path) -> None:
    async with talking(tmp_path) as talk:
        with previous_level():
            body = {"message": {"id": "A", "role": "user", "content": "A"}, **GUARD}
            told = await talk.one.api.call("POST", "/v1/contexts/chat/turns?create=true", body)

    assert (told.status, "finalized" in told.json["message"]) == (422, True)


async def test_a_guard_that_fails_passes_nothing(tmp_path: Path) -> None:
    async with talking(tmp_path) as talk:
        await talk.ask("A", **GUARD)
        await talk.write("A", ending="failed")

        assert listed(await talk.ask("A", token="again", **GUARD)) == ["A"]


async def test_a_copy_has_the_state_of_its_origin_and_an_edit_has_none(tmp_path: Path) -> None:
    async with talking(tmp_path) as talk:
        await answer(talk, "A")
        await append_as_user(talk, "Behind")
        again = {"question": "A", "regenerate": "again", "token": "again", **GUARD}
        assert read(await talk.call("POST", "/turns", **again)) == ["A"]
        await talk.write("again", MODEL.answer("Better."))

        assert await answer(talk, "B") == ["Behind", "B"]
        assert listed(await talk.ask("C", replaces="B", **GUARD)) == ["C"]


async def test_a_pass_counts_only_for_the_text_that_was_checked(tmp_path: Path) -> None:
    async with talking(tmp_path) as talk:
        await answer(talk, "A")
        await append_as_user(talk, "So far", id="voice", open=True)
        begun = await talk.ask("B", **GUARD)
        await talk.append({"id": "voice", "role": "user", "content": "So far, bad", "open": True})

        assert listed(await check(talk, "B", begun)) == ["So far, bad"]


@pytest.mark.parametrize("move", [in_place, after_restore])
async def test_the_record_survives_forks_and_backups(tmp_path: Path, move: Any) -> None:
    async def arrange(old: Served) -> None:
        await stop_a_waiting_question(Talk(old), "B", **GUARD)
        await Talk(old).write("A", ending="stopped")

    async with move(tmp_path, arrange) as one:
        fork = await Talk(one).call("POST", "/fork", prefix="fork-")

        assert await answer(Talk(one, fork["id"]), "C") == ["B", "C"]
        assert await answer(Talk(one), "C") == ["B", "C"]


@pytest.mark.parametrize("route", ["/messages?branch=visible", "/search?q=zebra&scope=true"])
async def test_no_history_tool_finds_an_unchecked_question(tmp_path: Path, route: str) -> None:
    async with talking(tmp_path) as talk:
        await check(talk, "A", await talk.ask("A zebra", **GUARD))
        await talk.ask("B zebra bad", **GUARD)

        found = str(await talk.call("GET", route))

    assert ("A zebra" in found, "bad" in found) == (True, False)


@pytest.mark.slow
async def test_a_long_chat_without_a_guard_has_one_range_and_is_checked_in_pieces(
    tmp_path: Path,
) -> None:
    texts, got = [f"Q{number}" for number in range(34)], list[str]()
    async with talking(tmp_path) as talk:

        def pending() -> tuple[object, ...]:
            context = talk.one.node.service.writes.shards.replica_for("chat").context("chat")
            return context.meta.history.screening.pending.guard

        for text in texts:
            await talk.talk(text, "Fine.")
        assert len(pending()) == 1

        told = await talk.ask("Z", **GUARD)
        while listed(told):
            got += listed(told)
            told = await check(talk, "Z", told)

        assert got == [*texts[:32], "Z", *texts[32:]]
        assert pending() == ()


def test_too_many_ranges_merge_so_that_nothing_passes_unchecked() -> None:
    pending, seqs = Pending(), range(1, 4 * (RANGES_MAX + 9), 4)
    for seq in seqs:
        pending = pending.with_question("guard", seq, previous_seq=seq - 2)

    assert len(pending.guard) == RANGES_MAX
    assert all(seq in pending.of("guard") for seq in seqs)


@pytest.mark.parametrize(("asked", "expected"), [(SEARCH, ["B"]), ({"passages": True}, [])])
async def test_a_search_gets_an_earlier_question_only_if_that_has_missed_its_own(
    tmp_path: Path, asked: Json, expected: list[str]
) -> None:
    async with talking(tmp_path) as talk:
        await talk.ask("A", **SEARCH)
        await talk.write("A", passages=[])
        await talk.ask("B", **asked)
        await talk.call("POST", "/stop")

        told = await talk.ask("C", **SEARCH)

        assert (listed(told), told["query"]) == (expected, "C")


async def test_a_rejection_counts_after_the_next_question_has_stopped_the_turn(
    tmp_path: Path,
) -> None:
    async with talking(tmp_path) as talk:
        first = await talk.ask("A bad", **GUARD)
        second = await talk.ask("B", if_busy="stop", **GUARD)

        await reject_own(talk, "A", first)

        assert read(await talk.write("B", passed=[second["unchecked"][1]["key"]], **READ)) == ["B"]
        assert (await talk.page())[:2] == ["A bad", "[No.]"]


async def test_a_writer_withdraws_its_answer_after_the_chat_has_gone_on(tmp_path: Path) -> None:
    async with talking(tmp_path) as talk:
        await talk.talk("A", "Rude.")
        await talk.talk("B", "Fine.")

        await talk.write("A", ending="failed", error="No.", withdraw="answer", withdraw_seq=2)

        assert await talk.page() == ["A", "[No.]", "B", "Fine."]


@pytest.mark.parametrize("name", ["A", 2])
async def test_a_question_that_is_sent_again_reports_the_withdrawal(
    tmp_path: Path, name: str | int
) -> None:
    async with talking(tmp_path) as talk:
        await talk.talk("A", "Rude.")
        await talk.withdraw(name)

        told = await talk.ask("A", token="again")

    assert (told["state"], told["answer"], told["withdrawn"]) == ("failed", "", "No.")


@pytest.mark.parametrize("when", ["before the stop", "after the stop"])
async def test_h10_no_turn_answers_across_another_persons_stopped_question(
    tmp_path: Path, when: str
) -> None:
    async with talking(tmp_path) as talk:
        await talk.ask("A")
        await talk.invite("bob")
        await talk.ask("B")
        await talk.ask("X", user="bob")
        if when == "before the stop":
            await talk.ask("C")
        await talk.call("POST", "/stop?user=bob")
        await talk.ask("C")
        await talk.write("A", MODEL.answer("Fine."))

        await poll(talk, "B")

        assert [text.splitlines()[1] for text in read(await talk.write("B", **READ))] == ["A", "B"]
