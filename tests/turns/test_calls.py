"""What the node does with tool calls when writers and pages send them in unusual ways."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from support.nodes.in_process import Served, served

Json = dict[str, Any]


@dataclass
class HttpChat:
    node: Served

    async def begin(self, token: str, **body: Any) -> Any:
        fields = {"token": token, "hold_calls": True, "retry": True, **body}
        return await self.node.ask("POST", "/contexts/c/turns?create=true", fields)

    async def ask(self, text: str, **body: Any) -> Any:
        """Send a question whose text is also its id and its token."""
        return await self.begin(text, message={"id": text, "role": "user", "content": text}, **body)

    async def write(self, token: str, **body: Any) -> Any:
        return await self.node.ask("POST", f"/contexts/c/turns/{token}/messages", body)

    async def status_of(self, path: str, **body: Any) -> int:
        return (await self.node.api.call("POST", f"/v1/contexts/c{path}", body)).status

    async def messages(self, query: str = "") -> list[Json]:
        return list((await self.node.ask("GET", f"/contexts/c/messages{query}"))["messages"])


@asynccontextmanager
async def new_chat(folder: Path) -> AsyncIterator[HttpChat]:
    async with served(folder, shards=1) as node:
        yield HttpChat(node)


def calling(*ids: str, **arguments: Any) -> list[Json]:
    call = {"type": "tool_call", "name": "pay", "input": arguments}
    return [{"role": "assistant", "parts": [{**call, "tool_call_id": id} for id in ids]}]


def result(id: str, text: str = "Paid") -> list[Json]:
    return [{"role": "tool", "tool_call_id": id, "content": text}]


def approval(id: str) -> list[Json]:
    return [{"call_id": id, "approved": True}]


@pytest.mark.parametrize("pause", [["call_0"], True], ids=["named", "unnamed"])
async def test_h11_a_second_click_does_not_approve_the_next_call_with_that_id(
    tmp_path: Path, pause: object
) -> None:
    async with new_chat(tmp_path) as chat:
        await chat.ask("A")
        await chat.write("A", messages=calling("call_0", euros=5), pause=pause)
        await chat.begin("click", decisions=approval("call_0"))
        await chat.write("click", messages=result("call_0"))
        await chat.write("click", messages=calling("call_0", euros=9000), pause=pause)

        again = await chat.begin("again", decisions=approval("call_0"))

        assert (again["state"], "token" in again) == ("paused", False)
        (id,) = (await chat.node.ask("GET", "/contexts/c"))["turn"]["undecided"]
        (call,) = (await chat.begin("next", decisions=approval(id)))["calls"]
        assert (call["arguments"], call["approved"]) == ({"euros": 9000}, True)


@pytest.mark.parametrize("regenerates", [False, True], ids=["question", "regeneration"])
async def test_h11_a_late_decision_does_not_approve_a_call_of_a_later_turn(
    tmp_path: Path, regenerates: bool
) -> None:
    async with new_chat(tmp_path) as chat:
        await chat.ask("A")
        await chat.write("A", messages=calling("call_0", euros=5), pause=["call_0"])
        await (chat.begin("B", question="A", regenerate="r") if regenerates else chat.ask("B"))
        await chat.write("B", messages=calling("call_0", euros=9000), pause=["call_0"])

        assert await chat.status_of("/turns", decisions=approval("call_0")) == 409


@pytest.mark.parametrize("pause", [["b"], True], ids=["named", "unnamed"])
async def test_h11_a_turn_cannot_pause_while_a_call_is_running(
    tmp_path: Path, pause: object
) -> None:
    async with new_chat(tmp_path) as chat:
        await chat.ask("A")
        await chat.write("A", messages=calling("a", "b"), start=["a"])

        assert await chat.status_of("/turns/A/messages", pause=pause) == 422

        await chat.write("A", messages=result("a"), pause=pause)
        resumed = await chat.begin("click", decisions=approval("b"))
        assert [call["id"] for call in resumed["calls"]] == ["b"]


def ui_answer(id: str, *parts: Json) -> Json:
    return {"id": id, "role": "assistant", "parts": [{"type": "step-start"}, *parts]}


PAID = {
    "type": "tool-pay",
    "toolCallId": "a",
    "state": "output-available",
    "input": {"card": "secret"},
    "output": "Paid",
}


@pytest.mark.parametrize("erased_seq", [2, 3], ids=["original", "copy"])
@pytest.mark.parametrize("way", ["retry", "revival", "revival-of-text"])
async def test_h8_an_erasure_takes_both_attempts_at_an_answer_that_has_gone_on(
    tmp_path: Path, way: str, erased_seq: int
) -> None:
    begun = ui_answer("m", PAID)
    whole = ui_answer("m", PAID, {"type": "text", "text": "Done."})
    if way == "revival-of-text":
        begun = {"role": "assistant", "content": "It is secret"}
        whole = {"role": "assistant", "content": "It is secret, sorry."}
    async with new_chat(tmp_path) as chat:
        await chat.ask("A")
        await chat.write("A", messages=[begun], open=True)
        await chat.write("A", ending="abandoned")
        if way == "retry":
            await chat.begin("again", question="A", answer=ui_answer("other"))
        await chat.write("again" if way == "retry" else "A", messages=[whole])
        assert str(await chat.messages("?branch=all")).count("secret") == 2

        await chat.node.ask("DELETE", f"/contexts/c/messages/{erased_seq}")

        assert "secret" not in str(await chat.messages("?branch=all"))


@pytest.mark.parametrize("regenerate", [None, "r"], ids=["retry", "regeneration"])
async def test_h8_an_erasure_leaves_an_attempt_that_has_begun_afresh(
    tmp_path: Path, regenerate: str | None
) -> None:
    text = "Well, it is cold." if regenerate else "Cold."
    async with new_chat(tmp_path) as chat:
        await chat.ask("A")
        await chat.write("A", messages=[{"role": "assistant", "content": "Well"}], ending="failed")
        await chat.begin("again", question="A", regenerate=regenerate)
        await chat.write("again", messages=[{"role": "assistant", "content": text}])

        await chat.node.ask("DELETE", "/contexts/c/messages/2")

        assert text in str(await chat.messages())


@pytest.mark.parametrize("erased_seq", [4, 7], ids=["original", "copy"])
async def test_h8_an_erasure_takes_the_result_that_an_edit_has_copied(
    tmp_path: Path, erased_seq: int
) -> None:
    async with new_chat(tmp_path) as chat:
        await chat.ask("A")
        await chat.write("A", messages=calling("a"), start=["a"])
        await chat.ask("B")
        await chat.write("A", messages=result("a", "secret"))
        await chat.ask("C", replaces="B")
        stored = await chat.messages("?branch=all")
        assert [each["seq"] for each in stored if "secret" in str(each)] == [4, 7]

        await chat.node.ask("DELETE", f"/contexts/c/messages/{erased_seq}")

        assert "secret" not in str(await chat.messages("?branch=all"))


@pytest.mark.parametrize("regenerated", ["A", "B"])
async def test_h10_a_regeneration_keeps_a_question_that_waits_behind_stopped_ones(
    tmp_path: Path, regenerated: str
) -> None:
    async with new_chat(tmp_path) as chat:
        await chat.ask("A")
        for text in "BC":
            await chat.ask(text)
            await chat.node.ask("POST", "/contexts/c/stop", {"turn": text})
        await chat.ask("D")

        await chat.begin("again", question=regenerated, regenerate="r")
        await chat.write("again", messages=[{"role": "assistant", "content": "One."}])

        asked = [
            each["parts"][0]["text"] for each in await chat.messages() if each["role"] == "user"
        ]
        assert asked == [*"ABCD"]
        assert (await chat.ask("C"))["state"] == "stopped"
        assert (await chat.ask("D"))["token"] == "D"


@pytest.mark.parametrize("message_id", [None, "m"], ids=["retry", "regeneration"])
async def test_h11_a_pages_retry_keeps_the_calls_of_a_turn_that_is_still_running(
    tmp_path: Path, message_id: str | None
) -> None:
    """A page shows an error as soon as its server dies, long before the node gives the turn up."""
    question = {"id": "q", "role": "user", "parts": [{"type": "text", "text": "Pay it."}]}
    async with new_chat(tmp_path) as chat:
        await chat.begin("dead", request={"message": question})
        await chat.write("dead", messages=[ui_answer("m", PAID)], open=True)

        posted = {"message": question, "trigger": "regenerate-message", "message_id": message_id}
        again = await chat.begin("again", request=posted)

        is_afresh = message_id is not None
        assert (again["state"], "token" in again) == ("running", is_afresh)
        assert ("Paid" in str(await chat.messages())) is not is_afresh


def two_steps_with_one_id(state: str) -> Json:
    """A UI message whose second step has a call without a result, under the id of the first."""
    second = {"type": "tool-pay", "toolCallId": "a", "state": state, "input": {"card": "other"}}
    return ui_answer("m", PAID, {"type": "step-start"}, second)


def tool_outputs(message: Json) -> list[Any]:
    return [part.get("output") for part in message["parts"] if "toolCallId" in part]


@pytest.mark.parametrize("state", ["input-streaming", "input-available"])
async def test_h11_a_retry_keeps_a_finished_tool_part_whose_id_came_again(
    tmp_path: Path, state: str
) -> None:
    async with new_chat(tmp_path) as chat:
        await chat.ask("A")
        await chat.write("A", messages=[two_steps_with_one_id(state)], open=True)
        await chat.write("A", ending="failed")

        await chat.begin("again", question="A", answer=ui_answer("other"))

        assert tool_outputs((await chat.messages())[1]) == ["Paid"]


async def test_h11_a_late_result_leaves_the_earlier_tool_part_with_its_id(tmp_path: Path) -> None:
    async with new_chat(tmp_path) as chat:
        await chat.ask("A")
        answer = two_steps_with_one_id("input-available")
        await chat.write("A", messages=[answer], open=True, start=["a"])
        await chat.node.ask("POST", "/contexts/c/stop", {})

        await chat.write("A", messages=result("a", "Declined"))

        assert tool_outputs((await chat.messages())[1]) == ["Paid", "Declined"]


async def test_h11_a_revival_does_not_reopen_the_earlier_tool_part_with_an_id(
    tmp_path: Path,
) -> None:
    async with new_chat(tmp_path) as chat:
        await chat.ask("A")
        await chat.write("A", messages=[two_steps_with_one_id("input-available")], open=True)
        await chat.write("A", ending="abandoned")

        await chat.write("A", start=["a"])

        states = [part["state"] for part in (await chat.messages())[1]["parts"] if "state" in part]
        assert states == ["output-available", "input-available"]


async def test_h11_a_late_result_is_kept_if_it_comes_in_a_save_of_its_message(
    tmp_path: Path,
) -> None:
    running = {"type": "tool-pay", "toolCallId": "a", "state": "input-available", "input": {}}
    async with new_chat(tmp_path) as chat:
        await chat.ask("A")
        await chat.write("A", messages=[ui_answer("m", running)], open=True, start=["a"])
        await chat.write("A", ending="abandoned")
        await chat.ask("B")

        saved = ui_answer("m", PAID, {"type": "text", "text": "Too late."})
        assert await chat.status_of("/turns/A/messages", messages=[saved], open=True) == 409

        answer = (await chat.messages())[1]
        assert tool_outputs(answer) == ["Paid"]
        assert "Too late." not in str(answer)


async def test_h10_a_question_stopped_inside_another_answer_is_not_regenerated(
    tmp_path: Path,
) -> None:
    """Its branch would lose the rest of that answer, and the question that waits."""
    async with new_chat(tmp_path) as chat:
        await chat.ask("A")
        await chat.ask("B")
        await chat.node.ask("POST", "/contexts/c/stop", {"turn": "B"})
        await chat.ask("C")
        await chat.write("A", messages=calling("a"), start=["a"])
        await chat.write("A", messages=result("a"))
        page = await chat.messages()

        assert await chat.status_of("/turns", question="B", regenerate="r") == 409

        assert await chat.messages() == page
