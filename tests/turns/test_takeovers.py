"""Another worker of an app takes over a turn whose own has gone, within bounds."""

import asyncio
from typing import Any

import pytest

from context_node.service.answers.beginning.takeovers import BACKLOG_PER_S, CLAIMS_MAX
from context_node.service.answers.shared.orphans import HANDOVER_GRACE_S
from context_node.state.api.answers import LEASE_S
from support.api.memory_http import MemoryHttp
from support.turns.outputs import AiSdk, Json, ModelCall
from support.turns.stories import MODEL, Chat, in_virtual_time

APP = {"app": "shop", "user": "ann", "data": {"thread": 7}, "safe_tools": ["search"]}
OWN: Json = {"recovery": APP, "hold_calls": True, "retry": True}
READ = {"window": {"format": "openai"}}


def calling(name: str, id: str = "c1") -> list[Json]:
    call = {"id": id, "type": "function", "function": {"name": name, "arguments": "{}"}}
    return [{"role": "assistant", "tool_calls": [call]}]


async def claim(chat: Chat, wait_s: float = 20, **fields: Any) -> list[Json]:
    body = {"app": "shop", "wait_s": wait_s, **fields}
    status, told = await chat.http.send("POST", "/v1/takeovers", body, None)
    assert status == 200, told
    return list(told["takeovers"])


async def take(chat: Chat, token: str, offer: Json | None = None) -> Any:
    offer = offer or (await claim(chat))[0]
    fields = {**OWN, **READ, "question": offer["question_seq"], "takeover": True}
    return await chat.call("POST", "/turns", token=token, **fields)


async def state(chat: Chat) -> str:
    return str((await chat.call("GET", ""))["turn"]["state"])


def bad_endings(chat: Chat) -> int:
    endings = chat.node.service.answers.endings
    return endings["abandoned"] + endings["failed"]


@in_virtual_time
async def test_h12_an_answer_goes_on_after_its_last_finished_step(chat: Chat) -> None:
    await chat.ask("A", **OWN)
    await chat.write("A", calling("pay"), start=["c1"])
    await chat.write("A", MODEL.results({"c1": "Paid"}))
    await chat.write("A", MODEL.answer("It is p"), open=True)

    (offer,) = await claim(chat)
    told = await take(chat, "B", offer)

    assert (offer["user"], offer["data"]) == ("ann", {"thread": 7})
    assert told["window"]["messages"][-1]["content"] == "Paid" and "calls" not in told
    assert (await chat.write("A", MODEL.answer("Late")))["error"] == "turn_ended"
    await chat.write("B", MODEL.answer("It is paid."))
    assert await chat.page() == ["A", "It is paid."] and not bad_endings(chat)


@in_virtual_time
async def test_h12_a_call_of_unknown_outcome_is_left_to_the_user_unless_it_is_safe(
    chat: Chat,
) -> None:
    chats = {name: Chat(chat.http, chat.node, name) for name in ("pay", "search", "unstarted")}
    for name, each in chats.items():
        await each.ask("A", **OWN)
        await each.write("A", calling(name), start=[] if name == "unstarted" else ["c1"])

    await asyncio.sleep(LEASE_S + 3)
    offers = {each["context_id"]: each for each in await claim(chat)}

    assert offers.keys() == {"search", "unstarted"} and await state(chats["pay"]) == "abandoned"
    told = await take(chats["search"], "B", offers["search"])
    assert "unknown" in told["window"]["messages"][-1]["content"]
    told = await take(chats["unstarted"], "B", offers["unstarted"])
    assert [call["id"] for call in told["calls"]] == ["c1"]
    assert "token" not in await take(chats["pay"], "B", {"question_seq": 1})


@in_virtual_time
async def test_a_framework_may_have_started_any_call_that_it_has_stored(chat: Chat) -> None:
    part = {"type": "tool-pay", "toolCallId": "c1", "state": "input-available", "input": {}}
    await chat.ask("A", recovery=APP)
    await chat.write(
        "A", [{"role": "assistant", "parts": [{"type": "step-start"}, part]}], open=True
    )

    assert not await claim(chat, 60)


@in_virtual_time
async def test_h11_a_takeover_hands_out_no_call_that_its_writer_got_unasked(chat: Chat) -> None:
    await chat.ask("A", recovery=APP)
    assert [call["id"] for call in (await chat.write("A", calling("search")))["calls"]] == ["c1"]

    told = await take(chat, "B")

    assert "calls" not in told and "unknown" in told["window"]["messages"][-1]["content"]


@in_virtual_time
async def test_an_offer_outlasts_any_number_of_workers_that_shut_down(chat: Chat) -> None:
    await chat.ask("A", **OWN)
    await chat.write("A", hand_over=True)
    for _ in range(CLAIMS_MAX + 1):
        assert await claim(chat, 2)
        await chat.call("DELETE", "/takeovers/1?for_others=true")

    assert "token" in await take(chat, "B")


@in_virtual_time
async def test_h12_a_turn_that_kills_its_workers_is_tried_twice_more(chat: Chat) -> None:
    await chat.ask("A", **OWN)
    assert "token" in await take(chat, "B") and "token" in await take(chat, "C")

    assert not await claim(chat, 60)
    assert await chat.page() == ["A", "[failed]"]
    assert "token" in await chat.ask("A", token="D", **OWN), "its user can still retry"


@in_virtual_time
async def test_a_handover_is_no_try_and_no_bad_ending(chat: Chat) -> None:
    await chat.ask("A", token="0", **OWN)
    for number in range(5):
        await chat.write(f"{number}", hand_over=True)
        assert await state(chat) == "running"
        (offer,) = await claim(chat, 2)
        assert "token" in await take(chat, f"{number + 1}", offer)

    assert not bad_endings(chat) and "token" in await take(chat, "after-a-crash")


@in_virtual_time
async def test_an_orphan_that_nobody_takes_is_abandoned_and_can_be_taken_later(chat: Chat) -> None:
    await chat.ask("A", **OWN)
    await chat.write("A", hand_over=True)
    await asyncio.sleep(HANDOVER_GRACE_S + 3)
    assert await chat.page() == ["A", "[abandoned]"]

    await chat.node.kill()
    await chat.node.start()
    chat.http = MemoryHttp(chat.node.service)
    await take(chat, "B")
    await chat.write("B", MODEL.answer("Done"))
    assert await chat.page() == ["A", "Done"]


@pytest.mark.slow
@in_virtual_time
async def test_h12_old_turns_stay_as_they_are(chat: Chat) -> None:
    await chat.ask("A", **OWN)
    await asyncio.sleep(1_000)
    assert not await claim(chat)
    assert await claim(chat, age_max_s=3_600)

    await asyncio.sleep(3_000)
    assert not await claim(chat, age_max_s=3_600) and not chat.node.service.answers.contexts


@in_virtual_time
async def test_h12_a_stop_a_pause_and_an_erasure_are_never_undone(chat: Chat) -> None:
    names = "stop", "late-stop", "pause", "erase", "clear", "delete", "next"
    chats = {name: Chat(chat.http, chat.node, name) for name in names}
    for each in chats.values():
        await each.ask("A", **OWN)
    await chats["pause"].write("A", calling("search"), pause=["c1"])
    await asyncio.sleep(LEASE_S + 2)
    offers = await claim(chat)
    await chats["stop"].call("POST", "/stop")
    await asyncio.sleep(10)
    await chats["late-stop"].call("POST", "/stop")
    await chats["erase"].call("DELETE", "/messages/1")
    await chats["clear"].call("PUT", "/cleared", through=2)
    await chats["delete"].call("DELETE", "")
    await chats["next"].talk("B", "Answer")

    assert len(offers) == len(names) - 1
    for name, each in chats.items():
        assert "token" not in await take(each, "T", {"question_seq": 1}), name
    assert not await claim(chat, 60)


@in_virtual_time
async def test_h12_an_app_takes_only_its_own_turns(chat: Chat) -> None:
    await chat.ask("A", **OWN | {"recovery": {"app": "other"}})
    await Chat(chat.http, chat.node, "no-app").ask("A")

    assert not await claim(chat)
    assert "token" not in await take(chat, "B", {"question_seq": 1})
    assert not await claim(chat, 1, app="other", prefix="acme:")
    assert await claim(chat, 1, app="other")


@pytest.mark.slow
@in_virtual_time
async def test_h12_a_backlog_is_handed_out_slowly(chat: Chat) -> None:
    for number in range(30):
        await Chat(chat.http, chat.node, f"c{number}").ask("A", **OWN)
    await asyncio.sleep(300)

    at_once = await asyncio.gather(*[claim(chat, 0, limit=100) for _ in range(20)])
    assert sum(map(len, at_once)) == BACKLOG_PER_S

    done = 0
    while offers := await claim(chat, 10):
        for offer in offers:
            own = Chat(chat.http, chat.node, offer["context_id"])
            await take(own, "B", offer)
            done += (await own.write("B", MODEL.answer("Done")))["state"] == "completed"
    assert done == 30


@in_virtual_time
async def test_a_declined_or_ignored_offer_is_left_to_the_user(chat: Chat) -> None:
    await chat.ask("A", **OWN)
    await claim(chat)
    await chat.call("DELETE", "/takeovers/1")
    assert await chat.page() == ["A", "[abandoned]"] and not await claim(chat)

    await chat.ask("B", **OWN)
    assert [len(await claim(chat)) for _ in range(4)] == [1, 1, 1, 0]


@in_virtual_time
async def test_only_one_of_two_workers_gets_the_turn_and_none_if_its_writer_is_back(
    chat: Chat,
) -> None:
    await chat.ask("A", **OWN)
    (offer,) = await claim(chat)
    await chat.write("A", **READ)
    assert "token" not in await take(chat, "B", offer)

    (offer,) = await claim(chat)
    told = await asyncio.gather(take(chat, "B", offer), take(chat, "C", offer))
    assert sorted("token" in each for each in told) == [False, True]


@in_virtual_time
async def test_each_takeover_has_the_user_and_settings_of_its_own_request(chat: Chat) -> None:
    def asking(user: str) -> Json:
        small = {"model": "gpt-5.2" if user == "ann" else "gpt-4o"}
        recovery = {**APP, "user": user, "settings": small}
        settings = {**small, "instructions": f"Serve {user}.", "tools": [{"name": user}]}
        return {**OWN, "recovery": recovery, "settings": settings}

    await chat.ask("A", **asking("ann"))
    assert (await chat.ask("B", **asking("bob")))["state"] == "waiting"
    await chat.call("POST", "/context", settings={"instructions": "Write a title."})

    for user, token in ("ann", "1"), ("bob", "2"):
        (offer,) = await claim(chat)
        assert (offer["user"], offer["settings"]) == (user, asking(user)["settings"])
        await take(chat, token, offer)
        await chat.write(token, MODEL.answer(f"For {user}"))
    assert await chat.page() == ["A", "For ann", "B", "For bob"]


@in_virtual_time
async def test_a_worker_with_newer_settings_gets_the_turn_that_it_was_offered(chat: Chat) -> None:
    await chat.ask("A", **OWN, settings={"instructions": "Be brief."})
    (offer,) = await claim(chat)

    fields = {**OWN, **READ, "question": offer["question_seq"], "takeover": True}
    told = await chat.call("POST", "/turns", **fields, settings={"instructions": "Be kind."})

    assert "token" in told and told["window"]["messages"][0]["content"] == "Be kind."


@in_virtual_time
async def test_the_live_text_of_a_worker_that_has_gone_is_not_continued(chat: Chat) -> None:
    async def report(token: str, text: str) -> None:
        turn = {"context_id": chat.id, "token": token, "text": text, "offset": 0}
        await chat.http.send("POST", "/v1/live", {"turns": [turn]}, None)

    await chat.ask("A", **OWN)
    await report("A", "It is on")
    await chat.call("POST", "/turns/A/messages", hand_over=True)
    await take(chat, "B")

    await report("B", "Sorry, we have lost it.")

    await chat.call("POST", "/stop")
    assert await chat.page() == ["A", "Sorry, we have lost it.", "[stopped]"]


@in_virtual_time
async def test_h12_a_late_takeover_of_a_regeneration_keeps_its_name(chat: Chat) -> None:
    await chat.talk("A", "One.")
    await chat.ask("A", token="dead", regenerate="r", **OWN)
    await asyncio.sleep(60)
    assert await state(chat) == "abandoned"
    await take(chat, "B")
    await chat.write("B", MODEL.answer("Two."))

    again = await chat.ask("A", token="C", regenerate="r")

    assert (again["state"], again["answer"]) == ("completed", "Two.")


@in_virtual_time
async def test_h11_a_takeover_gets_no_call_whose_need_was_stored_since(chat: Chat) -> None:
    await chat.ask("A", **OWN)
    await chat.write("A", calling("pay"))
    await chat.write("A", hand_over=True)
    await chat.call("PUT", "", needs_approval=["pay"])

    told = await take(chat, "B")

    assert (told["state"], "calls" in told) == ("paused", False)


@in_virtual_time
async def test_h12_a_takeover_keeps_the_tool_parts_that_may_have_had_an_effect(chat: Chat) -> None:
    answer = AiSdk("answer")
    await chat.ask("A", answer=answer.first_form(), **OWN)
    calls = [ModelCall("a", "pay"), ModelCall("b", "search"), ModelCall("c", "pay")]
    await chat.write("A", answer.tool_step("", calls), start=["a", "b"])
    await chat.write("A", answer.results({"a": "Paid"}))

    told = await take(chat, "B")

    found = [(part["toolCallId"], part["state"]) for part in told["draft"]["parts"][2:]]
    assert found == [("a", "output-available"), ("b", "output-error")]


@in_virtual_time
async def test_h12_a_tool_part_that_may_be_running_is_left_to_the_user(chat: Chat) -> None:
    answer = AiSdk("answer")
    await chat.ask("A", answer=answer.first_form(), **OWN)
    await chat.write("A", answer.tool_step("", [ModelCall("a", "pay")]), start=["a"])

    assert (await claim(chat), await state(chat)) == ([], "abandoned")


@in_virtual_time
async def test_h12_an_unknown_outcome_counts_until_an_answer_has_ended_by_itself(
    chat: Chat,
) -> None:
    offers = []
    for ending in "failed", "stopped":
        each = Chat(chat.http, chat.node, ending)
        await each.ask("A")
        await each.write("A", calling("pay"))
        await each.write("A", ending=ending)
        await each.ask("B", **OWN)
        offers += await claim(each)

    assert [offer["context_id"] for offer in offers] == ["stopped"]


@in_virtual_time
async def test_h12_the_limit_on_tries_also_holds_for_late_takeovers(chat: Chat) -> None:
    await chat.ask("A", **OWN)
    for token in "BC":
        await asyncio.sleep(40)
        assert (await take(chat, token))["token"] == token

    await asyncio.sleep(40)

    assert await claim(chat) == []


@in_virtual_time
async def test_a_takeover_may_be_repeated_and_leaves_its_own_request(chat: Chat) -> None:
    await chat.ask("A", **OWN)
    await chat.write("A", hand_over=True)
    (offer,) = await claim(chat)
    own = {**OWN, "recovery": {**APP, "data": "next"}, "question": 1, "takeover": True}
    await chat.call("POST", "/turns", token="B", **own)

    again, other = await take(chat, "B", offer), await take(chat, "C", offer)

    assert (again["token"], other["state"], "token" in other) == ("B", "running", False)
    await take(chat, "D", offer := (await claim(chat))[0])
    counts = chat.node.service.answers.takeovers
    assert (offer["data"], counts["after_handover"], counts["after_crash"]) == ("next", 1, 1)
