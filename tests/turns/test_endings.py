"""What an ending leaves of a turn, and what its writer may still hand in."""

import asyncio
from typing import Any

from support.turns.outputs import AiSdk, Anthropic, Json, ModelCall
from support.turns.stories import MODEL, Chat, in_virtual_time

HOLDS = {"hold_calls": True}


async def stored(chat: Chat) -> list[Json]:
    return list((await chat.call("GET", "/messages"))["messages"])


async def outcomes(chat: Chat) -> Json:
    marked = [each["metadata"].get("outcomes", {}) for each in await stored(chat)]
    return {id: outcome for each in marked for id, outcome in each.items()}


async def shown_states(chat: Chat, path: str = "/ui/messages") -> list[str]:
    messages = (await chat.call("GET", path))["messages"]
    parts = [part for each in messages for part in each.get("message", each)["parts"]]
    return [part["state"] for part in parts if "toolCallId" in part]


async def begin_ui(chat: Chat, *ids: str, **fields: Any) -> AiSdk:
    answer = AiSdk("answer")
    await chat.ask("A", answer=answer.first_form(), **HOLDS)
    await chat.write("A", answer.tool_step("", [*map(ModelCall, ids)]), **fields)
    return answer


@in_virtual_time
async def test_h11_a_cut_response_rejects_only_its_own_calls(chat: Chat) -> None:
    await chat.ask("A", **HOLDS)
    await chat.write("A", MODEL.calls("", ["a", "b"]), start=["a"])

    told = await chat.write("A", MODEL.calls("", ["c"]), start=["c"], finish_reason="length")

    assert told["state"] == "length"
    assert await outcomes(chat) == {"a": "unknown", "b": "cancelled", "c": "rejected"}


@in_virtual_time
async def test_h11_a_writer_cannot_complete_a_response_that_was_cut(chat: Chat) -> None:
    await chat.ask("A")

    told = await chat.write("A", MODEL.answer("It"), ending="completed", finish_reason="length")

    assert told["state"] == "length"


@in_virtual_time
async def test_h11_the_ending_length_rejects_the_calls_that_come_with_it(chat: Chat) -> None:
    await chat.ask("A")

    await chat.write("A", MODEL.calls("", ["a"]), ending="length")

    assert await outcomes(chat) == {"a": "rejected"}


@in_virtual_time
async def test_h11_a_tool_part_whose_arguments_break_off_cuts_its_answer(chat: Chat) -> None:
    answer = AiSdk("answer")
    await chat.ask("A", answer=answer.first_form())
    step = answer.tool_step("", [ModelCall("a", arguments='{"order": "A')])

    assert (await chat.write("A", step, finish_reason="tool_calls"))["state"] == "length"


@in_virtual_time
async def test_a_message_that_looks_final_stays_the_draft_if_more_may_come(chat: Chat) -> None:
    await chat.ask("A")
    told = await chat.write("A", MODEL.answer("Let me see."), more=True)
    assert (told["state"], told["draft"]["parts"][0]["text"]) == ("running", "Let me see.")

    await chat.write("A", [*MODEL.answer("Let me see."), *MODEL.calls("", ["a"])], more=True)
    told = await chat.write("A", MODEL.answer("It runs."), more=True)
    assert (told["state"], "draft" in told, told["calls"][0]["id"]) == ("running", False, "a")

    told = await chat.write("A", MODEL.calls("", ["b"]), more=True, finish_reason="length")
    assert told["state"] == "length"


@in_virtual_time
async def test_a_framework_names_its_results_by_the_ids_that_it_knows(chat: Chat) -> None:
    await chat.ask("A")
    await chat.write("A", MODEL.calls("", ["a"] * 3), more=True)

    for text in "123":
        await chat.write("A", MODEL.results({"a": text}), more=True)

    results = [part for each in (await stored(chat))[2:5] for part in each["parts"]]
    found = [(part["tool_call_id"], part["output"]) for part in results]
    assert found == [("a", "1"), ("a-2", "2"), ("a-3", "3")]


@in_virtual_time
async def test_a_pause_in_the_middle_of_a_text_gives_the_answer_up(chat: Chat) -> None:
    await chat.ask("A")
    await chat.write("A", MODEL.draft("It is"))

    await chat.write("A", pause=True)

    assert await chat.page() == ["A", "It is", "[abandoned]"]


@in_virtual_time
async def test_h11_one_late_message_has_the_results_of_several_calls(chat: Chat) -> None:
    claude = Anthropic("answer")
    await chat.ask("A", **HOLDS)
    await chat.write("A", claude.calls("", [*"abc"]), start=[*"ab"])
    await chat.call("POST", "/stop")

    await chat.write("A", claude.results({"a": "One", "b": "Two", "c": "Forged"}))

    text = str(await stored(chat))
    assert "One" in text and "Two" in text and "Forged" not in text
    assert await outcomes(chat) == {"c": "cancelled"}


@in_virtual_time
async def test_h11_each_tool_part_takes_its_late_result(chat: Chat) -> None:
    answer = await begin_ui(chat, *"abc", start=[*"ab"])
    await chat.call("POST", "/stop")
    await chat.write("A", answer.snapshot(open=True), ending="stopped")
    assert await outcomes(chat) == {"a": "unknown", "b": "unknown", "c": "cancelled"}

    await chat.write("A", MODEL.results({"a": "One"}))
    failure = {"type": "tool_result", "tool_call_id": "b", "output": "Down", "is_error": True}
    await chat.write("A", [{"role": "tool", "parts": [failure]}])

    message = (await stored(chat))[1]
    results = [(part.get("output"), part.get("errorText")) for part in message["parts"][-3:]]
    assert results == [("One", None), (None, "Down"), (None, "It was cancelled.")]
    assert await outcomes(chat) == {"c": "cancelled"} and not message.get("open")


@in_virtual_time
async def test_a_late_save_keeps_what_the_model_is_to_read_of_its_result(chat: Chat) -> None:
    answer = await begin_ui(chat, "a", start=["a"])
    await chat.write("A", ending="abandoned")
    await chat.ask("B")
    (save,) = answer.results({"a": "For the page"})
    save["parts"][-1]["modelOutput"] = {"type": "text", "value": "For the model"}

    await chat.write("A", [save])

    window = str((await chat.call("GET", "/context?format=openai"))["messages"])
    assert "For the model" in window and "For the page" not in window


@in_virtual_time
async def test_h11_a_call_that_a_framework_started_after_the_stop_is_unknown(chat: Chat) -> None:
    answer = await begin_ui(chat)
    await chat.call("POST", "/stop")
    step = answer.tool_step("", [*map(ModelCall, "ab")])

    await chat.write("A", step, ending="stopped", running=["a"])

    assert await outcomes(chat) == {"a": "unknown", "b": "cancelled"}


@in_virtual_time
async def test_h11_a_preliminary_output_is_no_result(chat: Chat) -> None:
    answer = await begin_ui(chat, "a", start=["a"])
    (save,) = answer.results({"a": "Half"})
    save["parts"][-1]["preliminary"] = True
    await chat.write("A", [save])

    await chat.call("POST", "/stop")

    assert await outcomes(chat) == {"a": "unknown"} and "Half" not in str(await stored(chat))


@in_virtual_time
async def test_a_lost_writer_does_not_get_a_turn_back_whose_messages_are_gone(chat: Chat) -> None:
    for number, removal in enumerate([("DELETE", "/messages/2"), ("PUT", "/messages/1/hidden")]):
        each = Chat(chat.http, chat.node, f"chat-{number}")
        await each.ask("A")
        await each.write("A", MODEL.answer("It"), ending="abandoned")
        await each.call(*removal)

        assert (await each.write("A", MODEL.answer("It is.")))["error"] == "turn_ended"


@in_virtual_time
async def test_h11_a_repeated_start_is_refused_after_a_stop(chat: Chat) -> None:
    await chat.ask("A", **HOLDS)
    await chat.write("A", MODEL.calls("", ["a"]))
    assert (await chat.write("A", start=["a"], key="k"))["state"] == "running"

    await chat.call("POST", "/stop")

    assert (await chat.write("A", start=["a"], key="k"))["error"] == "turn_ended"


@in_virtual_time
async def test_a_hidden_or_erased_question_is_not_answered_again(chat: Chat) -> None:
    for number, removal in enumerate([("DELETE", "/messages/1"), ("PUT", "/messages/1/hidden")]):
        each = Chat(chat.http, chat.node, f"chat-{number}")
        await each.talk("A", "One.")
        await each.call(*removal)

        assert "error" in await each.call("POST", "/turns", question=1, regenerate="r")


@in_virtual_time
async def test_a_deletion_keeps_the_text_so_far_and_starts_no_waiting_question(chat: Chat) -> None:
    await chat.ask("A")
    await chat.write("A", MODEL.draft("It is"))
    await chat.ask("B")
    waiting = asyncio.create_task(chat.call("POST", "/turns", question="B", wait_s=20))
    await asyncio.sleep(1)

    await chat.call("DELETE", "")

    assert "token" not in await waiting
    await chat.http.send("PUT", f"/v1/contexts/{chat.id}", {}, None)
    assert await chat.page() == ["A", "It is", "[stopped]", "B"]
    assert "lease" not in (await stored(chat))[1]["metadata"]


@in_virtual_time
async def test_a_fork_shows_the_running_call_of_its_source_as_closed(chat: Chat) -> None:
    await begin_ui(chat, "a", start=["a"])
    await chat.call("POST", "/fork", id="fork")
    fork = Chat(chat.http, chat.node, "fork")
    assert await shown_states(chat) == await shown_states(fork) == ["input-available"]

    await asyncio.sleep(30)

    assert await shown_states(fork) == await shown_states(fork, "/ui/tree") == ["output-error"]


@in_virtual_time
async def test_a_lost_writer_gets_its_turn_back_with_its_calls_unless_the_chat_has_gone_on(
    chat: Chat,
) -> None:
    other = Chat(chat.http, chat.node, "other")
    for each in chat, other:
        await each.ask("A", **HOLDS)
        await each.write("A", MODEL.calls("", [*"ab"]), start=["a"])
        await each.write("A", ending="abandoned")
    await other.call("POST", "/messages", message={"role": "user", "content": "Never mind"})

    revived, late = [await each.write("A", MODEL.results({"a": "Paid"})) for each in (chat, other)]

    assert (revived["state"], [call["id"] for call in revived["calls"]]) == ("running", ["b"])
    assert (late["state"], await outcomes(other)) == ("abandoned", {"b": "cancelled"})


@in_virtual_time
async def test_a_stopped_writer_hands_in_only_one_answer(chat: Chat) -> None:
    await chat.ask("A")
    await chat.call("POST", "/stop")

    for messages in MODEL.answer("It") * 2, MODEL.results({"z": "Paid"}):
        assert (await chat.write("A", messages, ending="stopped"))["error"] == "turn_ended"


@in_virtual_time
async def test_the_retry_of_a_regeneration_stays_that_answer(chat: Chat) -> None:
    await chat.talk("A", "One.")
    await chat.ask("A", token="B", regenerate="r")
    await chat.write("B", MODEL.calls("", ["a"]))
    await chat.write("B", MODEL.results({"a": "Paid"}))
    await chat.write("B", ending="failed")

    await chat.talk("A", "Two.", token="C")

    assert len((await chat.call("GET", "/ui/messages"))["messages"]) == 2


@in_virtual_time
async def test_a_retry_may_pass_a_note_of_the_app(chat: Chat) -> None:
    states = []
    for role in "system", "assistant":
        each = Chat(chat.http, chat.node, role)
        await each.ask("A")
        await each.write("A", MODEL.answer("It"), ending="failed")
        await each.call("POST", "/messages", message={"role": role, "content": "A note"})
        states.append((await each.ask("A", token="B"))["state"])
        assert "A note" in await each.page()

    assert states == ["running", "running"]


@in_virtual_time
async def test_h10_each_sender_gets_a_turn_of_their_own_in_order(chat: Chat) -> None:
    await chat.ask("A", name="Ann")
    for text, name in ("B", "Bob"), ("C", "Bob"), ("D", "Ann"):
        await chat.ask(text, name=name)
    await chat.write("A", MODEL.answer("One."))

    assert (await chat.ask("E", name="Ann"))["state"] == "waiting"
    assert (await chat.ask("D", name="Ann"))["state"] == "waiting"
    await chat.talk("C", "Two.", name="Bob")
    await chat.talk("F", "Three.", name="Ann")

    answers = [(await chat.call("POST", "/turns", question=id))["answer"] for id in "BCDEF"]
    assert answers == [*["Two."] * 2, *["Three."] * 3]


@in_virtual_time
async def test_only_a_retry_waits_to_learn_whether_the_running_writer_lives(chat: Chat) -> None:
    await chat.ask("A")

    poll, retry = [await chat.ask("A", token=f"{at}", retry=at) for at in (False, True)]

    assert ("silent" in poll, retry["silent"]) == (False, True)
    await asyncio.sleep(14)
    assert (await chat.ask("A", token="False", retry=False))["state"] == "abandoned"
    assert (await chat.ask("A", token="True", retry=False))["token"] == "True"


@in_virtual_time
async def test_h11_a_retry_in_a_fork_runs_no_call_that_its_source_may_run(chat: Chat) -> None:
    await chat.ask("A", **HOLDS)
    await chat.write("A", MODEL.calls("", ["a"]))
    await chat.write("A", ending="failed")
    await chat.call("POST", "/fork", id="fork")
    fork = Chat(chat.http, chat.node, "fork")

    own, copy = [await each.ask("A", token="B") for each in (chat, fork)]

    assert ([call["id"] for call in own["calls"]], await outcomes(chat)) == (["a"], {})
    assert ("calls" in copy, await outcomes(fork)) == (False, {"a": "unknown"})


@in_virtual_time
async def test_h11_a_retry_runs_no_call_that_a_later_turn_has_run_on_another_branch(
    chat: Chat,
) -> None:
    await chat.ask("A", **HOLDS)
    await chat.write("A", MODEL.calls("", ["a"]))
    await chat.write("A", ending="failed")
    broken_seq = (await chat.call("GET", ""))["last_seq"]
    first_retry = await chat.ask("A", token="B")
    await chat.write("B", ending="failed")
    await chat.call("PUT", "/branch", through=broken_seq)

    second_retry = await chat.ask("A", token="C")

    assert [call["id"] for call in first_retry["calls"]] == ["a"]
    assert (second_retry["token"], "calls" in second_retry) == ("C", False)
    assert await outcomes(chat) == {"a": "unknown"}


@in_virtual_time
async def test_a_regeneration_that_failed_before_its_first_word_can_be_retried(chat: Chat) -> None:
    await chat.talk("A", "One.")
    await chat.ask("A", token="B", regenerate="r")
    await chat.write("B", ending="failed")
    assert await chat.page() == ["A", "One."]

    await chat.talk("A", "Two.", token="C", regenerate="r")

    assert await chat.page() == ["A", "Two."]
