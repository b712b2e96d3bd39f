"""What a request of `useChat` means, and what it may store."""

from typing import Any

import pytest

from context_node.service.answers.beginning import browser
from context_node.service.answers.shared.intents import PageTools
from context_node.state.api.errors import InvalidRequest
from support.turns.outputs import AiSdk, Json, ModelCall, with_decisions
from support.turns.stories import MODEL, Chat, in_virtual_time

STEP = {"type": "step-start"}
RETRY = {"trigger": "regenerate-message"}


def question(id: str, text: str = "") -> Json:
    return {"id": id, "role": "user", "parts": [{"type": "text", "text": text or id}]}


def tool(state: str, id: str = "c", **fields: Any) -> Json:
    return {"type": "tool-pay", "toolCallId": id, "state": state, "input": {}, **fields}


async def post(chat: Chat, token: str, message: Json, **request: Any) -> Any:
    """Returns the response, or the status of a refusal."""
    body = {"token": token, "hold_calls": True, "request": {"message": message, **request}}
    path = f"/v1/contexts/{chat.id}/turns?create=true"
    status, told = await chat.http.send("POST", path, body, None)
    return told if status < 300 else status


async def shown(chat: Chat) -> Any:
    return (await chat.call("GET", "/ui/messages"))["messages"][-1]


async def decided(chat: Chat, **decisions: bool) -> Json:
    answer = await shown(chat)
    return {**answer, "parts": with_decisions(answer["parts"], decisions)}


async def pause_in_ui(chat: Chat, *ids: str, token: str = "A") -> None:
    answer = AiSdk(f"answer-{token}")
    await chat.ask(token, answer=answer.first_form(), hold_calls=True)
    calls = [ModelCall(id, "pay", needs_approval=True) for id in ids]
    await chat.write(token, answer.tool_step("", calls), pause=ids)


@in_virtual_time
async def test_an_edit_begins_a_branch_and_its_repeat_gets_the_same_answer(chat: Chat) -> None:
    await chat.talk("A", "One.")

    await post(chat, "edit", question("A", "B"), message_id="A")
    await chat.write("edit", MODEL.answer("Two."))

    assert (await post(chat, "again", question("A", "B"), message_id="A"))["answer"] == "Two."
    assert await chat.page() == ["B", "Two."]


@in_virtual_time
async def test_a_page_with_the_old_words_regenerates_on_its_own_branch(chat: Chat) -> None:
    await chat.talk("A", "One.")
    await post(chat, "edit", question("A", "B"), message_id="A")
    await chat.ask("C")

    await post(chat, "old", question("A"), **RETRY)
    await chat.write("old", MODEL.answer("Again."))

    assert await chat.page() == ["A", "Again."]
    assert (await chat.write("edit", MODEL.answer("Two.")))["error"] == "turn_ended"
    assert (await chat.ask("C"))["state"] == "stopped"


@in_virtual_time
async def test_h8_only_an_edit_stores_the_words_of_an_erased_question_again(chat: Chat) -> None:
    await chat.talk("A", "One.")
    await chat.call("DELETE", "/messages/1")

    assert await post(chat, "B", question("A"), **RETRY) == 409
    assert (await post(chat, "C", question("A"), message_id="A"))["token"] == "C"


@in_virtual_time
async def test_a_page_cannot_edit_an_answer_or_regenerate_a_hidden_question(chat: Chat) -> None:
    await chat.talk("A", "One.")
    answer_id = (await shown(chat))["id"]
    assert await post(chat, "B", question(answer_id), message_id=answer_id) == 400

    await chat.call("PUT", "/messages/1/hidden")

    assert await post(chat, "C", question("A"), **RETRY) == 409
    await chat.call("DELETE", "/messages/1/hidden")
    assert await chat.page() == ["A", "One."]


@in_virtual_time
async def test_h11_a_pages_retry_keeps_the_steps_of_a_broken_answer(chat: Chat) -> None:
    found = {}
    for ending in "failed", "abandoned", "step_limit", "stopped":
        for message_id in None, "seq-2":
            each = Chat(chat.http, chat.node, f"{ending}-{message_id}")
            await each.ask("A")
            await each.write("A", MODEL.calls("", ["c"]))
            await each.write("A", MODEL.results({"c": "Paid"}))
            await each.write("A", ending=ending)
            told = await post(each, "B", question("A"), message_id=message_id, **RETRY)
            assert told["token"] == "B"
            found[ending, message_id] = "Paid" in str(await each.call("GET", "/messages"))

    afresh = [key for key, is_kept in found.items() if not is_kept]
    assert afresh == [("step_limit", "seq-2"), ("stopped", None), ("stopped", "seq-2")]


@in_virtual_time
async def test_a_question_follows_the_messages_that_its_page_shows(chat: Chat) -> None:
    await chat.talk("A", "One.")
    await chat.talk("B", "Two.")

    await post(chat, "C", question("C"), path=["A", "seq-2", "unsent"])
    await chat.write("C", MODEL.answer("Three."))
    assert await chat.page() == ["A", "One.", "C", "Three."]

    await post(chat, "D", question("D"), path=["A", "seq-2", "B", "seq-4"])
    assert await chat.page() == ["A", "One.", "B", "Two.", "D"]
    assert await post(chat, "E", question("E"), path=[f"x{n}" for n in range(200)]) == 409


@in_virtual_time
async def test_h11_a_page_decides_about_the_calls_of_whole_messages(chat: Chat) -> None:
    await chat.ask("A", needs_approval=["work"])
    await chat.write("A", MODEL.calls("", ["a", "b"]))
    assert (await post(chat, "none", await shown(chat)))["state"] == "paused"
    answer = await decided(chat, a=True, b=False)
    changed = [{**part, "input": {"order": "B"}} for part in answer["parts"]]
    assert await post(chat, "changed", {**answer, "parts": changed}) == 400
    answer["parts"][-1]["approval"]["reason"] = "Too dear"

    told = await post(chat, "click", answer)

    assert [(call["id"], call["approved"]) for call in told["calls"]] == [("a", True)]
    assert "Too dear" in str(await chat.call("GET", "/messages"))


@in_virtual_time
async def test_h11_a_ui_message_goes_on_when_each_of_its_calls_is_decided(chat: Chat) -> None:
    await pause_in_ui(chat, "a", "b")
    answer = await decided(chat, a=True)
    changed = [{**part, "input": {"order": "B"}} for part in answer["parts"]]
    assert await post(chat, "changed", {**answer, "parts": changed}) == 400

    assert (await post(chat, "first", answer))["state"] == "paused"
    assert (await post(chat, "second", await decided(chat, b=False)))["token"] == "second"

    assert "token" not in await post(chat, "twice", answer)
    approvals = [part["approval"]["approved"] for part in (await shown(chat))["parts"][-2:]]
    assert approvals == [True, False]


@in_virtual_time
async def test_h11_a_second_decision_about_a_tool_part_must_agree(chat: Chat) -> None:
    await pause_in_ui(chat, "a")

    async def decide(token: str, approved: bool) -> Any:
        decisions = [{"call_id": "for-a", "approved": approved}]
        return await chat.call("POST", "/turns", token=token, decisions=decisions)

    assert (await decide("first", True))["token"] == "first"
    again = await decide("second", True)
    assert (again["state"], "token" in again) == ("running", False)
    assert "error" in await decide("third", False)


@in_virtual_time
async def test_h11_a_late_click_does_not_approve_a_later_tool_part_with_its_id(chat: Chat) -> None:
    await pause_in_ui(chat, "a")
    await pause_in_ui(chat, "a", token="B")
    answer = await decided(chat, a=True)
    approval = answer["parts"][-1]["approval"]
    assert (approval["id"], approval["originalId"]) == ("for-a-2", "for-a")

    approval["id"] = "for-a"

    assert (await post(chat, "late", answer))["state"] == "paused"


@in_virtual_time
async def test_h11_an_approved_call_of_a_page_may_have_run_before_the_pause_ends(
    chat: Chat,
) -> None:
    outcomes = []
    for page_tools in ["pay"], []:
        each = Chat(chat.http, chat.node, f"chat-{len(page_tools)}")
        await pause_in_ui(each, "a", "b")
        await post(each, "click", await decided(each, a=True), page_tools=page_tools)
        await each.call("POST", "/stop")
        outcomes.append(
            (await each.call("GET", "/messages"))["messages"][1]["metadata"]["outcomes"]
        )

    assert outcomes == [{"a": "unknown", "b": "cancelled"}, {"a": "cancelled", "b": "cancelled"}]


@in_virtual_time
async def test_h11_only_the_newest_answer_takes_a_decision(chat: Chat) -> None:
    await pause_in_ui(chat, "a")
    answer = await decided(chat, a=True)

    await chat.talk("B", "Fine.")

    assert await post(chat, "late", answer) == 400
    assert await post(chat, "made-up", {**answer, "id": "unknown"}) == 400


@in_virtual_time
async def test_h11_a_pause_asks_about_each_guarded_tool_part(chat: Chat) -> None:
    answer = AiSdk("answer")
    await chat.ask("A", answer=answer.first_form(), hold_calls=True, needs_approval=["pay"])
    step = answer.tool_step("", [ModelCall("a", "locate"), ModelCall("b", "pay")])

    await chat.write("A", step, pause=True)

    states = [part["state"] for part in (await shown(chat))["parts"][-2:]]
    assert states == ["input-available", "approval-requested"]
    assert (await chat.call("GET", ""))["turn"]["undecided"] == ["b"]


@pytest.mark.parametrize(
    "message",
    [
        [],
        {"id": "q", "role": "user", "parts": {}},
        {**question("q"), "id": ""},
        {**question("q"), "id": 7},
        {**question("q"), "role": "system"},
        *[
            {**question("q"), "parts": parts}
            for parts in (
                [],
                ["Hi"],
                [{"text": "Hi"}],
                [{"type": "text"}],
                [{"type": "data-x", "id": 7}],
                [{"type": "file", "url": "https://example.com/a"}],
                [{"type": "source-url", "url": "https://example.com/a", "mediaType": "text/html"}],
                [tool("output-available", output="Paid")],
            )
        ],
    ],
)
def test_a_page_cannot_send_this_as_a_question(message: Any) -> None:
    with pytest.raises(InvalidRequest):
        browser.question_of(browser.check_shape(message), "c")


def test_only_the_text_files_and_data_of_a_question_are_kept() -> None:
    file = {"type": "file", "mediaType": "image/png", "filename": "a.png", "url": "data:,"}
    parts = [{"type": "text", "text": "Hi"}, {"type": "data-x", "id": "d", "data": 1}, file]
    linked = {**file, "url": f"/api/files?id=c&file={'a' * 64}"}
    sent = [{**part, "providerMetadata": {}} for part in (*parts, linked)]

    kept = browser.question_of({**question("q"), "parts": sent, "pinned": True}, "c")

    stored = {**file, "url": f"/v1/contexts/c/files/{'a' * 64}"}
    assert kept == {"id": "q", "role": "user", "parts": [*parts, stored]}


@pytest.mark.parametrize(
    ("stored", "sent", "is_same"),
    [
        ({"a": [1, {"b": 2.0}]}, {"a": [1.0, {"b": 2}]}, True),
        ({"a": 2**53 + 1}, {"a": 2**53}, True),
        ('{"a": 1}', {"a": 1}, True),
        (None, {}, True),
        ({"to": "Ann"}, {"to": "Ann"}, True),
        ({"to": "Ann"}, {"to": "Bob"}, False),
        ({"a": {}}, {"a": 1}, False),
        ({"a": ["x"]}, {"a": "x"}, False),
        ({"a": 900}, {"a": 90}, False),
        ({"a": 1}, {"a": True}, False),
        ({"a": 1, "b": 1}, {"a": 1}, False),
        ({"a": [1, 2]}, {"a": [1]}, False),
        ({"a": [1, 2]}, {"a": [1, 3]}, False),
    ],
)
def test_h11_an_approval_needs_the_stored_arguments(stored: Any, sent: Any, is_same: bool) -> None:
    def check(approved: bool) -> None:
        part = tool("approval-responded", input=sent, approval={"id": "c", "approved": approved})
        browser.check_arguments([part], {"c": stored})

    check(False)
    if is_same:
        check(True)
    else:
        with pytest.raises(InvalidRequest):
            check(True)


ASKING = tool("approval-requested", approval={"id": "x"})
YES, NO = ({"approval": {"id": "x", "approved": each}} for each in (True, False))
DONE = {"state": "output-available", "output": "Paid"}


@pytest.mark.parametrize(
    ("stored", "sent", "page_tools", "state"),
    [
        (tool("input-available"), DONE, [], "output-available"),
        (tool("input-available"), {"state": "output-error"}, [], "output-error"),
        (tool("input-available"), {"state": "output-denied"}, [], "input-available"),
        (tool("input-available", providerExecuted=True), DONE, ["pay"], "input-available"),
        (tool("input-streaming"), DONE, ["pay"], "input-streaming"),
        (tool("output-error", errorText="No"), DONE, ["pay"], "output-error"),
        (ASKING, DONE, ["pay"], "approval-requested"),
        (ASKING, DONE | YES, ["pay"], "output-available"),
        (ASKING, DONE | YES, [], "approval-responded"),
        (ASKING, DONE | NO, ["pay"], "approval-responded"),
        (ASKING, {"approval": {"id": "x", "approved": "yes"}}, [], "approval-requested"),
    ],
)
def test_h11_what_a_page_may_add_to_a_tool_part(
    stored: Json, sent: Json, page_tools: list[str], state: str
) -> None:
    (part,) = browser.continued([stored], [stored | sent], PageTools([], page_tools))
    assert part["state"] == state


def test_a_page_asks_for_the_next_step_once_the_last_calls_are_settled_on_both_sides() -> None:
    done, waiting = tool("output-available", output=1), tool("input-available")
    hosted = tool("output-available", "h", output=1, providerExecuted=True)
    text = {"type": "text", "text": "Done."}

    assert browser.asks_next_step([STEP, done, hosted, STEP], [STEP, done])
    assert not browser.asks_next_step([STEP, done], [STEP, waiting])
    for parts in [STEP, waiting], [STEP, done, STEP, text], [STEP, hosted]:
        assert not browser.asks_next_step(parts, parts)


async def calls_shown(chat: Chat) -> list[tuple[str, str | None]]:
    calls = [part for part in (await shown(chat))["parts"] if "toolCallId" in part]
    return [(part["state"], part.get("toolMetadata", {}).get("outcome")) for part in calls]


@in_virtual_time
async def test_an_approved_call_says_so_while_another_is_undecided(chat: Chat) -> None:
    calls = [ModelCall("a", "pay"), ModelCall("b", "pay")]
    await chat.ask("A", hold_calls=True)
    await chat.write("A", MODEL.tool_step("", calls), pause=["a", "b"])

    await post(chat, "first", await decided(chat, a=True))

    assert await calls_shown(chat) == [("approval-responded", None), ("approval-requested", None)]


async def fail_in_the_first_of_two_calls(chat: Chat, output: Any) -> None:
    calls = [ModelCall("a", "pay"), ModelCall("b", "pay")]
    await chat.write("A", output.tool_step("", calls), start=["a"])
    await chat.write("A", ending="failed")


@in_virtual_time
async def test_a_page_tells_a_started_call_from_one_that_never_ran(chat: Chat) -> None:
    await chat.ask("A", hold_calls=True)

    await fail_in_the_first_of_two_calls(chat, MODEL)

    assert await calls_shown(chat) == [("output-error", "unknown"), ("output-error", "cancelled")]
    assert "may have taken effect" in (await shown(chat))["metadata"]["error"]


@in_virtual_time
async def test_the_calls_of_a_ui_message_have_their_outcomes_too(chat: Chat) -> None:
    answer = AiSdk("answer")
    await chat.ask("A", answer=answer.first_form(), hold_calls=True)

    await fail_in_the_first_of_two_calls(chat, answer)

    assert await calls_shown(chat) == [("output-error", "unknown"), ("output-error", "cancelled")]
