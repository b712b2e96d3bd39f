"""What users do to a turn, and what the model and the page get then (H10).

Each scenario runs through every way to write an app.
"""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from uuid import uuid4

import httpx
import pytest

from support.machine.waiting import wait_until
from support.nodes.processes import running_node
from support.turns.apps import APPS
from support.turns.chats import UNKNOWN, Chat
from support.turns.puppet import Json, running_puppet

WAYS = [pytest.param(way, marks=[] if way == "python" else pytest.mark.slow) for way in APPS]


@pytest.fixture(scope="module", params=WAYS)
def shared(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory):
    with (
        running_node(tmp_path_factory.mktemp("node"), "--shards", "2") as node,
        ThreadPoolExecutor(16) as workers,
        running_puppet() as puppet,
        APPS[request.param](node.url, puppet.url) as app,
        httpx.Client(base_url=f"{node.url}/v1/contexts/", timeout=30, verify=False) as http,
    ):
        yield app, puppet, http, workers
        assert "Traceback" not in (log := "".join(node.errors)), log


@pytest.fixture
def chat(shared) -> Iterator[Chat]:
    yield (chat := Chat(uuid4().hex, *shared))
    assert chat.puppet.is_unasked(chat.id), "the model or the tool was called once too often"


def ended(ending: str, answer: str = "") -> Json:
    return {"ending": ending, "answer": answer}


def test_h10_questions_that_wait_get_one_turn_and_each_sender_its_answer(chat: Chat):
    first, call = chat.send("A table, please"), chat.model()
    later = [chat.send_waiting("for two"), chat.send_waiting("at eight")]
    call.finish("For how many?")
    assert first.result(60) == ended("completed", "For how many?")
    assert call.window == ["user: A table, please"]

    call = chat.model()
    call.finish("Booked.")

    assert [each.result(60) for each in later] == [ended("completed", "Booked.")] * 2
    said = ["user: A table, please", "assistant: For how many?", "user: for two", "user: at eight"]
    assert (call.window, chat.page()) == (said, [*said, "assistant: Booked."])


def test_a_question_can_stop_the_running_turn_instead_of_waiting(chat: Chat):
    first, call = chat.send("Oslo?"), chat.model()
    chat.show(call, "Cold")

    window = chat.talk("No, Rome?", "Warm.", if_busy="stop")
    call.finish(" and wet.")

    assert first.result(60)["ending"] == "stopped"
    assert window == ["user: Oslo?", "assistant: Cold", "user: No, Rome?"]
    assert chat.page()[-2:] == ["user: No, Rome?", "assistant: Warm."]


def test_h10_a_retry_takes_no_message_off_the_page(chat: Chat):
    first, call = chat.send("A"), chat.model()
    chat.show(call, "Half")
    second = chat.send_waiting("B")
    call.fail()
    assert first.result(60)["ending"] == "failed"
    chat.model().finish("For both.")
    second.result(60)
    chat.talk("C", "Third.")
    page = chat.page()

    assert chat.send("A").result(60) == ended("failed", "Half")
    assert chat.send("B").result(60) == ended("completed", "For both.")
    assert chat.page() == page
    assert page[:5] == ["user: A", "assistant: Half", "[failed]", "user: B", "assistant: For both."]


def test_a_retry_replaces_a_broken_answer_while_the_chat_has_not_gone_on(chat: Chat):
    first, call = chat.send("A"), chat.model()
    chat.show(call, "Half")
    call.fail()
    assert first.result(60)["ending"] == "failed"

    assert chat.talk("A", "Whole.") == ["user: A"]
    assert chat.page() == ["user: A", "assistant: Whole."]


@pytest.mark.parametrize("named", ["B", "C"])
def test_regenerating_the_answer_to_two_messages_keeps_both(chat: Chat, named: str):
    sent, call = [chat.send("A")], chat.model()
    sent += [chat.send_waiting("B"), chat.send_waiting("C")]
    call.finish("One.")
    chat.model().finish("Two.")
    assert all(each.result(60) for each in sent)

    window = chat.talk(named, "Again.", regenerate="r-1")

    assert window == ["user: A", "assistant: One.", "user: B", "user: C"]
    assert chat.page() == [*window, "assistant: Again."]
    assert chat.send("B").result(60) == chat.send("C").result(60) == ended("completed", "Again.")


def test_h10_words_after_a_stop_reach_neither_the_page_nor_the_model(chat: Chat):
    first, call = chat.send("Oslo?"), chat.model()
    assert chat.ask("POST", "/stop") == {"stopped": 1}
    assert chat.page() == ["user: Oslo?", "[stopped]"]
    chat.talk("Rome?", "Warm.")

    call.finish("Cold.")

    assert first.result(60)["ending"] == "stopped"
    # A writer may have shown its user a word before it has heard of the stop.
    assert chat.page()[-3:] == ["[stopped]", "user: Rome?", "assistant: Warm."]
    assert chat.talk("Bern?", "Mild.")[-3:] == ["user: Rome?", "assistant: Warm.", "user: Bern?"]


def test_a_stop_keeps_the_text_so_far_and_a_repeat_does_not_answer_again(chat: Chat):
    first, call = chat.send("Oslo?"), chat.model()
    chat.show(call, "Cold")

    chat.ask("POST", "/stop")

    assert chat.page() == ["user: Oslo?", "assistant: Cold", "[stopped]"]
    call.finish()
    assert first.result(60) == chat.send("Oslo?").result(60) == ended("stopped", "Cold")


def test_a_stop_that_names_its_turn_spares_the_others(chat: Chat):
    chat.talk("A", "One.")
    second, call = chat.send("B"), chat.model()
    third = chat.send_waiting("C")

    assert chat.ask("POST", "/stop", turn="A") == {"stopped": 0}
    assert chat.ask("POST", "/stop", turn="B") == {"stopped": 1}

    chat.model().finish("Three.")
    call.finish()
    assert (second.result(60), third.result(60)) == (ended("stopped"), ended("completed", "Three."))


def test_h10_a_person_who_takes_over_stops_whole_answers_and_waiting_questions(chat: Chat):
    first, call = chat.send("Refund?", stream=False), chat.model()
    second = chat.send_waiting("Hello?", stream=False)
    assert chat.ask("POST", "/stop") == {"stopped": 2}
    chat.ask("POST", "/messages", message={"role": "assistant", "content": "This is Ann."})

    call.finish("No refunds.")

    assert first.result(60) == second.result(60) == ended("stopped")
    stopped = ["user: Refund?", "[stopped]", "user: Hello?", "[stopped]"]
    assert chat.page() == [*stopped, "assistant: This is Ann."]


def test_h10_a_stop_closes_a_call_and_a_late_result_takes_its_place(chat: Chat):
    first = chat.send("Book it")
    chat.model().call_tool()
    tool = chat.tool()
    wait_until(lambda: "call" in chat.page(), "the call", every_s=0.01)
    chat.ask("POST", "/stop")
    assert chat.talk("Rome?", "Warm.") == ["user: Book it", "call", UNKNOWN, "user: Rome?"]

    tool.finish("Booked")

    assert first.result(60)["ending"] == "stopped"
    before = ["user: Book it", "call", "tool: Booked"]
    wait_until(lambda: "tool: Booked" in chat.page(), "the late result", every_s=0.01)
    assert chat.page() == [*before, "[stopped]", "user: Rome?", "assistant: Warm."]
    assert chat.talk("Bern?", "Mild.")[:4] == [*before, "user: Rome?"]


def test_h10_a_tool_that_the_model_calls_right_after_a_stop_never_runs(chat: Chat):
    first, call = chat.send("Book it"), chat.model()
    chat.ask("POST", "/stop")

    call.call_tool()

    assert first.result(60) == ended("stopped")
    chat.talk("Rome?", "Warm.")
    assert chat.puppet.is_unasked(chat.id)


def test_a_question_during_a_tool_is_answered_and_no_window_ends_in_an_answer(chat: Chat):
    first = chat.send("Book it")
    chat.model().call_tool()
    tool = chat.tool()
    second = chat.send_waiting("for two")
    tool.finish("Booked")
    (call := chat.model()).finish("Done.")
    assert first.result(60) == ended("completed", "Done.")
    if "user: for two" not in call.window:  # The AI SDK's answer is one message, which came first.
        (call := chat.model()).finish("Done.")

    assert second.result(60) == ended("completed", "Done.")
    assert call.window[:3] == ["user: Book it", "call", "tool: Booked"]
    assert call.window[-1] == "user: for two"


def test_h10_an_answer_does_not_open_a_cleared_chat(chat: Chat):
    first, call = chat.send("Oslo?", stream=False), chat.model()
    chat.ask("PUT", "/cleared")
    assert chat.ask("GET")["turn"]["state"] == "stopped"

    call.finish("Cold.")

    assert first.result(60) == ended("stopped")
    assert chat.talk("Rome?", "Warm.") == ["user: Rome?"]


@pytest.mark.parametrize("removal", ["", "?purge=true", "/messages/1"])
def test_h8_a_deletion_a_purge_and_an_erasure_end_the_turn(chat: Chat, removal: str):
    first, call = chat.send("My secret?", stream=False), chat.model()
    chat.ask("DELETE", removal)
    if not removal:
        chat.ask("PUT", token_budget=4000)

    second, next_call = chat.send("Hello?"), chat.model()
    call.finish("It is 1234.")
    assert first.result(60) == ended("stopped")
    next_call.finish("Hi.")

    assert second.result(60) == ended("completed", "Hi.")
    assert "1234" not in str(chat.messages("?branch=all"))


def test_h10_a_turn_follows_its_own_messages_when_another_device_switches(chat: Chat):
    chat.talk("Oslo?", "Cold.")
    edited = chat.send("Book Rome", replaces="Oslo?")
    chat.model().call_tool()
    tool = chat.tool()
    wait_until(lambda: "call" in chat.page(), "the call", every_s=0.01)
    chat.ask("PUT", "/branch", through="Oslo?")

    tool.finish("Booked")
    (call := chat.model()).finish("Done.")

    assert edited.result(60) == ended("completed", "Done.")
    assert call.window == ["user: Book Rome", "call", "tool: Booked"]
    assert chat.page() == ["user: Oslo?", "assistant: Cold."]
    chat.ask("PUT", "/branch", through=3)
    assert chat.page() == [*call.window, "assistant: Done."]


def test_an_edit_stops_the_turn_that_it_replaces(chat: Chat):
    first, call = chat.send("Oslo?", stream=False), chat.model()

    assert chat.talk("Rome?", "Warm.", replaces="Oslo?") == ["user: Rome?"]
    call.finish("Cold.")

    assert first.result(60) == ended("stopped")
    assert chat.page() == ["user: Rome?", "assistant: Warm."]


def test_the_turn_knows_what_its_model_saw(chat: Chat):
    first, call = chat.send("Oslo?", stream=False), chat.model()
    second = chat.send_waiting("Rome?", stream=False)
    call.finish("Cold.")
    (call := chat.model()).finish("Warm.")

    assert first.result(60) and second.result(60)
    assert call.window == ["user: Oslo?", "assistant: Cold.", "user: Rome?"]


def test_h4_a_webhook_that_comes_again_joins_the_turn_or_gets_its_answer(chat: Chat):
    first, call = chat.send("Oslo?", metadata={"event": 1}), chat.model()
    second = chat.send("Oslo?", metadata={"event": 2})
    call.finish("Cold.")
    third = first.result(60) and chat.send("Oslo?", metadata={"event": 3})

    assert second.result(60) == third.result(60) == ended("completed", "Cold.")
    assert chat.send("Rome?", id="Oslo?").result(60) == {"status": 409}
    assert chat.page() == ["user: Oslo?", "assistant: Cold."]


def test_the_chat_its_stream_and_the_list_tell_the_state_of_the_newest_turn(chat: Chat):
    def listed(states: str) -> list[str]:
        found = chat.http.get(str(chat.http.base_url)[:-1], params={"turn": states}).json()
        return [each["turn"]["state"] for each in found["contexts"] if each["id"] == chat.id]

    sent, call = chat.send("Oslo?"), chat.model()
    turn = {"id": "Oslo?", "state": "running", "seq": 2, "waiting": 0}
    assert (chat.ask("GET")["turn"], listed("running"), listed("failed")) == (turn, ["running"], [])
    with chat.http.stream("GET", f"{chat.id}/stream", headers={"Accept": "text/event-stream"}) as s:
        lines = s.iter_lines()
        assert any('"turn":{"id":"Oslo?","state":"running"' in line for line in lines)
        call.fail()
        assert "event: turn" in lines and '"state":"failed"' in next(lines)

    assert sent.result(60)["ending"] == "failed"
    assert (listed("running"), listed("failed,abandoned")) == ([], ["failed"])


def test_an_answer_that_reaches_the_limit_on_output_says_so(chat: Chat):
    sent = chat.send("A story?")
    chat.model().finish("Once", reason="length")

    assert sent.result(60) == ended("length", "Once")
    assert chat.page() == ["user: A story?", "assistant: Once", "[length]"]
