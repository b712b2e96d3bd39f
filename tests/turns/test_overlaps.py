"""Overlaps that the generated test has found, each in its shortest form."""

import asyncio
from collections.abc import Awaitable
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from context_node.service.answers.beginning.questions import Questions
from context_node.service.contexts.settings import ContextSettings
from context_node.service.preparation import MessagePreparer
from context_node.service.windows.window_reads import WindowReads
from context_node.state.api.answers import LEASE_S
from support.api.memory_http import MemoryHttp
from support.nodes.clusters import TestCluster
from support.turns.outputs import AiSdk, Json, Responses
from support.turns.stories import MODEL, Chat, in_virtual_time

READ = {"window": {"format": "openai"}}


def texts(told: Json) -> list[str]:
    return [each["content"] for each in told["window"]["messages"] if each.get("content")]


async def fall_silent() -> None:
    await asyncio.sleep(LEASE_S + 3)


async def overtaken(
    slow: Awaitable[Json],
    other: Awaitable[Json],
    step: tuple[type, str] = (WindowReads, "read_on"),
) -> Json:
    """Return the response to `slow`, and send `other` while the node takes a second for one `step`
    of it, which is by default the read of its window."""
    method, has_begun = getattr(*step), asyncio.Event()

    async def slowly(*arguments: Any, **named: Any) -> Any:
        if not has_begun.is_set():
            has_begun.set()
            await asyncio.sleep(1)
        return await method(*arguments, **named)

    with patch.object(*step, slowly):
        told = asyncio.ensure_future(slow)
        await has_begun.wait()
        await other
        return await told


@in_virtual_time
async def test_a_turn_gets_its_window_after_an_earlier_answer_was_handed_in(chat: Chat):
    await chat.ask("A")
    await chat.ask("B", if_busy="stop")
    await chat.ask("C")
    await chat.write("A", MODEL.answer("Half"), ending="stopped")

    assert texts(await chat.write("B", **READ))[:3] == ["A", "Half", "B"]


@in_virtual_time
async def test_w11_a_turn_reads_nothing_that_was_cleared_since_its_beginning(chat: Chat):
    await chat.talk("A", "One.")
    await chat.ask("B")
    await chat.ask("C")
    await chat.call("PUT", "/cleared", through=2)

    assert texts(await chat.write("B", **READ))[0] == "B"


@in_virtual_time
async def test_a_repeated_write_gets_the_window_of_its_own_branch(chat: Chat):
    await chat.talk("A", "One.")
    model = AiSdk("answer")
    await chat.ask("B", replaces="A", answer=model.first_form())
    await chat.write("B", model.calls("", ["call"]))
    await chat.call("PUT", "/branch", through="A")
    result = model.results({"call": "Done"})

    told = [await chat.write("B", result, key="key", **READ) for _ in range(2)]

    assert texts(told[0]) == texts(told[1]) == ["B", "Done"]


@in_virtual_time
async def test_h10_a_switch_during_a_slow_read_gives_a_turn_no_other_window(chat: Chat):
    await chat.talk("A", "One.")

    asking = chat.ask("B", replaces="A", **READ)
    told = await overtaken(asking, chat.call("PUT", "/branch", through="A"))

    assert texts(told) == ["B"]
    assert await chat.page() == ["A", "One."]


@in_virtual_time
async def test_h10_a_question_that_comes_during_a_slow_read_is_not_in_the_window(chat: Chat):
    await chat.ask("A")

    assert texts(await overtaken(chat.write("A", **READ), chat.ask("B"))) == ["A"]


@in_virtual_time
async def test_an_append_stays_on_the_users_branch_while_a_turn_reads_another(chat: Chat):
    await chat.talk("A", "One.")
    await chat.ask("B", replaces="A")
    await chat.call("PUT", "/branch", through="A")

    appending = chat.call("POST", "/messages", message={"role": "user", "content": "C"})
    told = await overtaken(chat.write("B", **READ), appending)

    assert texts(told) == ["B"]
    assert await chat.page() == ["A", "One.", "C"]


async def leave_a_running_turn(chat: Chat) -> None:
    await chat.talk("A", "One.")
    await chat.ask("B", replaces="A")
    await chat.call("PUT", "/branch", through="A")


@in_virtual_time
async def test_w9_reads_and_forks_get_the_users_branch_while_a_turn_reads_another(chat: Chat):
    await leave_a_running_turn(chat)
    paths = "/messages?format=openai", "/tail?format=openai", "/context?format=openai"
    reads = []

    async def read_and_fork() -> None:
        calls = [chat.call("GET", path) for path in paths]
        reads.extend(await asyncio.gather(*calls, chat.call("POST", "/fork", id="fork")))

    told = await overtaken(chat.write("B", **READ), read_and_fork())

    assert texts(told) == ["B"]
    assert [texts({"window": each}) for each in reads[:3]] == [["A", "One."]] * 3
    assert reads[3]["metadata"]["forked_at_seq"] == 2


@pytest.mark.slow
async def test_w9_followers_give_the_users_branch_while_a_turn_reads_another(tmp_path: Path):
    cluster = await TestCluster(tmp_path, shards=1).start(3)
    try:
        chats = [Chat(MemoryHttp(node.service), node) for node in cluster.nodes]
        await leave_a_running_turn(chats[0])
        pages = []

        async def read_on_each_node() -> None:
            pages.extend(await asyncio.gather(*(chat.page() for chat in chats)))

        await overtaken(chats[0].write("B", **READ), read_on_each_node())

        assert pages == [["A", "One."]] * 3
    finally:
        await cluster.stop()


@in_virtual_time
async def test_w9_a_read_that_is_under_way_gets_the_users_branch_too(chat: Chat):
    await leave_a_running_turn(chat)
    read_on = WindowReads.read_on

    async def slowly(*arguments: Any) -> Any:
        await asyncio.sleep(1)
        return await read_on(*arguments)

    with patch.object(WindowReads, "read_on", slowly):
        reading = asyncio.ensure_future(chat.call("GET", "/context?format=openai"))
        await asyncio.sleep(0.5)
        await chat.write("B", **READ)

        assert texts({"window": await reading}) == ["A", "One."]


@in_virtual_time
async def test_an_append_that_is_under_way_stays_on_the_users_branch_too(chat: Chat):
    await chat.talk("A", "One.")
    await chat.ask("B", replaces="A")
    await chat.call("PUT", "/branch", through="A")

    async def read_slowly() -> Json:
        await asyncio.sleep(0.5)
        return await overtaken(chat.write("B", **READ), asyncio.sleep(0, {}))

    appending = chat.call("POST", "/messages", message={"role": "user", "content": "C"})
    await overtaken(appending, read_slowly(), (MessagePreparer, "make"))

    assert await chat.page() == ["A", "One.", "C"]


@in_virtual_time
async def test_a_summary_that_is_under_way_does_not_replace_a_turns_other_branch(chat: Chat):
    await chat.talk("A", "One.")
    await chat.ask("B", replaces="A")
    await chat.call("PUT", "/branch", through="A")

    async def read_slowly() -> Json:
        await asyncio.sleep(0.5)
        return await overtaken(chat.write("B", **READ), asyncio.sleep(0, {}))

    summary = [{"role": "user", "content": "About A"}]
    compacting = chat.call("POST", "/compact", replacement=summary, through_seq=2)
    await overtaken(compacting, read_slowly(), (MessagePreparer, "make"))

    assert texts(await chat.write("B", **READ)) == ["B"]


@in_virtual_time
async def test_a_stop_leaves_the_users_branch_on_display_while_a_turn_reads_another(chat: Chat):
    await chat.talk("A", "One.")
    await chat.talk("B", "Two.", replaces="A")
    await chat.ask("B", regenerate="again", token="again")
    await chat.call("PUT", "/branch", through="A")

    await overtaken(chat.write("again", **READ), chat.call("POST", "/stop"))

    assert await chat.page() == ["A", "One."]


@in_virtual_time
async def test_a_stop_does_not_miss_a_question_whose_window_is_being_refilled(chat: Chat):
    await chat.talk("A", "One.")

    asking = chat.ask("B", settings={"token_budget": 50_000})
    await overtaken(asking, chat.call("POST", "/stop", turn="B"), (ContextSettings, "_with_window"))

    assert await chat.page() == ["A", "One.", "B", "[stopped]"]


@in_virtual_time
async def test_a_turn_and_an_append_do_not_both_meet_one_if_version(chat: Chat):
    await chat.talk("A", "One.")
    version = (await chat.call("GET", ""))["version"]

    async def ask() -> Json:
        await asyncio.sleep(0.5)
        asking = chat.ask("B", if_version=version)
        told = await overtaken(asking, asyncio.sleep(0, {}), (Questions, "begin"))
        assert told["error"] == "version_conflict"
        return told

    message = {"role": "user", "content": "C"}
    appending = chat.call("POST", "/messages", message=message, if_version=version)
    await overtaken(appending, ask(), (MessagePreparer, "make"))

    assert await chat.page() == ["A", "One.", "C"]


@in_virtual_time
async def test_a_turns_own_stop_does_not_break_its_if_version(chat: Chat):
    await chat.ask("A")
    version = (await chat.call("GET", ""))["version"]

    assert (await chat.ask("B", if_busy="stop", if_version=version))["state"] == "running"


@in_virtual_time
async def test_a_retry_with_an_open_call_does_not_follow_the_ending_that_it_replaces(chat: Chat):
    await chat.ask("A")
    await chat.write("A", MODEL.calls("", ["call"]))
    failed = await chat.write("A", ending="failed")
    await chat.ask("A", token="retry")
    await chat.call("PUT", "/branch", through=failed["messages"][-1]["seq"])

    await chat.write("retry", MODEL.results({"call": "Done"}))
    (answer,) = (await chat.write("retry", MODEL.answer("One.")))["messages"]

    await chat.call("PUT", "/branch", through=answer["seq"])
    assert await chat.page() == ["A", "One."]


@in_virtual_time
async def test_a_writer_that_is_revived_leaves_another_branch_on_display(chat: Chat):
    await chat.talk("A", "One.")
    await chat.ask("A", regenerate="again", token="again")
    await chat.write("again", MODEL.calls("", ["call"]) + MODEL.results({"call": "Done"}))
    await chat.call("PUT", "/branch", through=2)
    await fall_silent()

    assert (await chat.write("again", MODEL.answer("Two.")))["state"] == "completed"

    assert await chat.page() == ["A", "One."]


@in_virtual_time
async def test_a_turn_that_pauses_is_stopped_by_a_question_that_waits_already(chat: Chat):
    await chat.ask("A")
    await chat.write("A", MODEL.calls("", ["call"]))
    await chat.ask("B")

    assert (await chat.write("A", pause=["call"]))["state"] == "stopped"

    assert texts(await chat.ask("B", **READ)) == ["A", "It was cancelled.", "B"]


@in_virtual_time
async def test_h10_a_writer_that_was_taken_for_dead_is_not_revived_after_a_stop(chat: Chat):
    await chat.ask("A")
    await fall_silent()

    await chat.call("POST", "/stop")

    assert (await chat.write("A", MODEL.answer("One."))).get("error") == "turn_ended"


@in_virtual_time
async def test_a_stop_closes_the_draft_that_an_erasure_has_left(chat: Chat):
    await chat.ask("A")
    await chat.ask("B")
    await chat.call("DELETE", "/messages/1")

    await chat.call("POST", "/stop")

    assert await chat.page() == ["[stopped]", "B", "[stopped]"]


@in_virtual_time
async def test_h10_a_turn_does_not_go_on_after_the_whole_answer_of_a_later_one(chat: Chat):
    await chat.ask("A")
    await chat.write("A", MODEL.calls("", ["call"]))
    await chat.ask("B")
    await chat.write("A", MODEL.results({"call": "Done"}), **READ)
    await chat.talk("C", "Three.", replaces="B")

    assert (await chat.ask("A", token="retry"))["state"] == "stopped"


@in_virtual_time
async def test_h10_a_regeneration_that_has_waited_is_not_carried_out_twice(chat: Chat):
    await chat.ask("A")
    await chat.ask("B")
    await chat.write("A", MODEL.answer("One."))
    await chat.talk("B", "Two.", regenerate="again")
    await chat.talk("C", "Three.")

    assert (await chat.ask("B", regenerate="again", token="late")).get("answer") == "Two."


@in_virtual_time
async def test_h10_a_turn_reads_the_edit_of_a_waiting_question_that_it_answers(chat: Chat):
    await chat.ask("A")
    await chat.write("A", MODEL.calls("", ["call"]))
    await chat.ask("B")
    await chat.ask("C", replaces="B")
    await chat.call("PUT", "/branch", through="B")

    told = await chat.write("A", MODEL.results({"call": "Done"}), **READ)

    assert texts(told) == ["A", "Done", "C"]


@in_virtual_time
async def test_h10_a_turn_does_not_take_over_a_question_of_another_branch(chat: Chat):
    await chat.call(
        "POST", "/messages?create=true", message={"id": "A", "role": "user", "content": "A"}
    )
    await chat.ask("B", replaces="A")
    await chat.write("B", MODEL.calls("", ["call"]))
    await chat.call("PUT", "/branch", through="A")
    assert (await chat.ask("A"))["state"] == "waiting"

    await chat.write("B", MODEL.results({"call": "Done"}), **READ)
    (answer,) = (await chat.write("B", MODEL.answer("Two.")))["messages"]

    assert "joined" not in answer["metadata"]
    assert texts(await chat.ask("A", **READ)) == ["A"]


@in_virtual_time
async def test_h10_an_answer_precedes_the_edit_of_a_question_that_waited(chat: Chat):
    await chat.ask("A")
    await chat.ask("B")
    await chat.ask("C", replaces="B")
    await chat.write("A", Responses("answer").answer("One."))

    assert texts(await chat.ask("C", **READ)) == ["A", "One.", "C"]


@in_virtual_time
async def test_a_question_that_was_cleared_while_it_waited_gets_no_later_answer(chat: Chat):
    await chat.ask("A")
    await chat.ask("B")
    await chat.call("PUT", "/cleared", through=3)
    await chat.talk("C", "Three.")

    assert (await chat.ask("B"))["state"] == "stopped"


@in_virtual_time
async def test_the_edit_of_a_question_that_came_during_a_tool_keeps_the_result(chat: Chat) -> None:
    await chat.ask("A")
    await chat.write("A", MODEL.calls("", ["c1"]))
    await chat.ask("B")
    await chat.write("A", MODEL.results({"c1": "Booked"}), **READ)
    await chat.write("A", MODEL.answer("Done."))

    window = (await chat.ask("C", replaces="B", **READ))["window"]["messages"]

    assert [each["content"] for each in window[-2:]] == ["Booked", "C"]


@in_virtual_time
async def test_h8_a_stopped_writer_hands_in_nothing_after_an_erasure(chat: Chat) -> None:
    await chat.ask("A")
    await chat.call("POST", "/stop")
    await chat.call("DELETE", "/messages/1")

    await chat.write("A", MODEL.answer("About A"), ending="stopped")

    assert await chat.page() == ["[stopped]"]


@in_virtual_time
async def test_h8_erasing_an_earlier_message_stops_the_turn_that_has_read_it(chat: Chat) -> None:
    await chat.talk("Secret", "Noted.")
    await chat.ask("B")
    await chat.call("DELETE", "/messages/1")

    assert (await chat.write("B", MODEL.answer("Secret")))["error"] == "turn_ended"


@in_virtual_time
async def test_a_stop_that_names_a_question_of_another_branch_stops_nothing(chat: Chat) -> None:
    await chat.talk("A", "One.")
    await chat.talk("B", "Two.")
    await chat.ask("A", regenerate="again", token="again")

    assert await chat.call("POST", "/stop", turn="B") == {"stopped": 0}


@in_virtual_time
async def test_a_stop_of_a_question_that_the_next_step_would_read_ends_that_turn(
    chat: Chat,
) -> None:
    await chat.ask("A")
    await chat.write("A", MODEL.calls("", ["c1"]))
    await chat.ask("B")

    await chat.call("POST", "/stop", turn="B")

    assert "window" not in await chat.write("A", MODEL.results({"c1": "Booked"}), **READ)
