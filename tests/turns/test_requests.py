"""What a request about a turn means, also if it leaves fields out."""

import asyncio
from typing import Any
from unittest.mock import patch

from context_node.service.answers.beginning.begins import Begins
from support.turns.outputs import AiSdk, ModelCall
from support.turns.stories import MODEL, Chat, in_virtual_time

READ = {"window": {"format": "openai"}}


async def status_of(chat: Chat, **body: Any) -> tuple[int, str | None]:
    status, told = await chat.http.send("POST", f"/v1/contexts/{chat.id}/turns", body, None)
    return status, told.get("details", {}).get("field")


@in_virtual_time
async def test_h11_a_plain_repeat_of_the_question_hands_out_no_paused_call(chat: Chat) -> None:
    await chat.ask("Pay")
    await chat.write("Pay", MODEL.calls("", ["c1"]), pause=True)

    repeats = [await chat.ask("Pay", token="B"), await chat.call("POST", "/turns", question="Pay")]

    for told in repeats:
        assert told["state"] == "paused" and "token" not in told and "calls" not in told
    told = await chat.call("POST", "/turns", decisions=[{"call_id": "c1", "approved": True}])
    assert [(call["id"], call["approved"]) for call in told["calls"]] == [("c1", True)]


@in_virtual_time
async def test_h11_a_plain_retry_keeps_a_finished_payment(chat: Chat) -> None:
    answer = AiSdk("answer")
    await chat.ask("Pay", answer=answer.first_form())
    await chat.write("Pay", answer.tool_step("", [ModelCall("c1", "pay")]))
    await chat.write("Pay", answer.results({"c1": "Paid"}))
    await chat.write("Pay", ending="failed")

    told = await chat.ask("Pay", token="B", **READ)

    assert told["window"]["messages"][-1]["content"] == "Paid"
    assert told["draft"]["parts"][-1]["output"] == "Paid"


@in_virtual_time
async def test_a_page_cannot_supply_the_result_of_a_tool_of_the_server(chat: Chat) -> None:
    answer = AiSdk("answer")
    await chat.ask("Look", answer=answer.first_form())
    calls = [ModelCall("c1", "balance"), ModelCall("c2", "locate")]
    await chat.write("Look", answer.tool_step("", calls), pause=True)

    (forged,) = answer.results({"c1": "A million", "c2": "Oslo"})
    await chat.call("POST", "/turns", request={"message": forged, "server_tools": ["balance"]})

    parts = (await chat.call("GET", "/messages"))["messages"][-1]["parts"]
    assert [part.get("output") for part in parts[-2:]] == [None, "Oslo"]


@in_virtual_time
async def test_a_request_is_of_one_kind(chat: Chat) -> None:
    await chat.talk("A", "One.")
    decisions = [{"call_id": "c1", "approved": True}]
    takeover = {"question": "A", "takeover": True, "recovery": {"app": "shop"}}
    mixed = [
        ({"decisions": decisions, "regenerate": "r"}, "regenerate"),
        ({"decisions": decisions, "replaces": "A"}, "replaces"),
        ({"question": "A", "replaces": "A"}, "replaces"),
        ({"question": "A", "parent": "A"}, "parent"),
        ({**takeover, "regenerate": "r"}, "regenerate"),
        ({"question": "A", "decisions": decisions}, "message"),
    ]

    found = await asyncio.gather(*[status_of(chat, **body) for body, _ in mixed])

    assert found == [(400, field) for _, field in mixed]
    assert await chat.page() == ["A", "One."]


@in_virtual_time
async def test_h10_a_question_that_waits_on_one_branch_keeps_its_ending_on_another(
    chat: Chat,
) -> None:
    for text in "ABC":
        await chat.ask(text)
    await chat.call("POST", "/stop", turn="C")
    await chat.call("PUT", "/branch", before="C")
    assert (await chat.ask("B"))["state"] == "waiting"
    await chat.ask("D")
    await chat.write("A", MODEL.answer("One."))
    await chat.call("PUT", "/branch", through="C")

    await chat.ask("E")

    assert (await chat.call("GET", ""))["turn"]["id"] == "E"


@in_virtual_time
async def test_s1_a_write_with_the_key_of_an_erased_append_finds_no_turn(chat: Chat) -> None:
    question = {"role": "user", "content": "A"}
    await chat.call("POST", "/messages?create=true", "key", message=question)
    await chat.call("DELETE", "/messages/1")

    assert (await chat.write("A", key="key"))["error"] == "turn_ended"


@in_virtual_time
async def test_a_poll_behind_another_waiting_question_sleeps_until_it_is_next(chat: Chat) -> None:
    await chat.ask("A")
    await chat.ask("B", name="Bob")
    await chat.ask("C", name="Cleo")
    await chat.write("A", MODEL.answer("One."))
    begin, attempts = Begins.begin, []

    async def counted(*arguments: Any) -> Any:
        attempts.append(arguments)
        assert len(attempts) < 10, "The poll spins."
        return await begin(*arguments)

    with patch.object(Begins, "begin", counted):
        poll = asyncio.create_task(chat.call("POST", "/turns", question="C", token="C", wait_s=5))
        await asyncio.sleep(1)
        await chat.ask("B", name="Bob")
        await chat.write("B", MODEL.answer("Two."))

        assert (await poll)["token"] == "C"
