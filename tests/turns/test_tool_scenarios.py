"""A tool runs once, and only when it should (H11).

Each scenario runs through every way to write an app. One instance of the app reaches the node
through a gate, so that a test can cut it off as if it had died or were frozen.
"""

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass
from uuid import uuid4

import httpx
import pytest
from anyio.from_thread import BlockingPortal, start_blocking_portal

from context_node.service.answers.shared.orphans import patience_s
from support.machine.waiting import wait_until
from support.nodes.in_process import Served, served
from support.turns.apps import APPS, App
from support.turns.chats import CANCELLED, UNKNOWN, Chat
from support.turns.gate import Gate, running_gate
from support.turns.puppet import Call, Json, running_puppet

WAYS = [
    pytest.param(way, marks=[] if way == "python-respond" else pytest.mark.slow) for way in APPS
]
PAUSED = {"ending": None, "answer": ""}


@dataclass
class Site:
    way: str
    node: Served
    gate: Gate
    portal: BlockingPortal
    gated: App
    """The instance of the app behind the gate."""
    new_chat: Callable[[], Chat]

    def cut_off(self, chat: Chat) -> None:
        """Let the node hear nothing of the gated app, until it has given the chat's turn up."""
        self.portal.call(self.gate.is_open.clear)
        self.let_pass(chat, lambda: "[abandoned]" in chat.page())

    def kill(self, chat: Chat) -> None:
        """Cut the gated app off, and end its requests too. Its results no longer count."""
        self.portal.call(self.gate.is_open.clear)
        self.portal.call(self.gate.hang_up)
        chat.sent.clear()

    def let_pass(self, chat: Chat, is_over: Callable[[], bool], states: str = "running") -> None:
        """Skip the node's wait for a silent worker, while the chat's turn is in these states."""

        def has_passed() -> bool:
            self.portal.call(self._skip_wait, chat.id, states)
            return is_over()

        wait_until(has_passed, "the node to give the worker up", every_s=0.02)

    def reconnect(self) -> None:
        self.portal.call(self.gate.is_open.set)

    def _skip_wait(self, id: str, states: str) -> None:
        live = self.node.node.service.answers.contexts.get(id)
        if live is not None and live.turn is not None and live.turn.state in states:
            live.idle_ticks = max(live.idle_ticks, patience_s(live.turn, live.offer is not None))


@pytest.fixture(scope="module", params=WAYS)
def site(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Site]:
    with ExitStack() as stack:
        portal = stack.enter_context(start_blocking_portal())
        serving = served(tmp_path_factory.mktemp("node"))
        node = stack.enter_context(portal.wrap_async_context_manager(serving))
        url = node.api.server.url
        gate = stack.enter_context(portal.wrap_async_context_manager(running_gate(url)))
        workers = stack.enter_context(ThreadPoolExecutor(16))
        puppet = stack.enter_context(running_puppet())
        app = stack.enter_context(APPS[request.param](url, puppet.url))
        gated = stack.enter_context(APPS[request.param](gate.url, puppet.url))
        http = stack.enter_context(httpx.Client(base_url=f"{url}/v1/contexts/", verify=False))

        def new_chat() -> Chat:
            return Chat(uuid4().hex, app, puppet, http, workers)

        yield Site(request.param, node, gate, portal, gated, new_chat)


@pytest.fixture
def chat(site: Site) -> Iterator[Chat]:
    yield (chat := site.new_chat())
    site.reconnect()
    assert chat.puppet.is_unasked(chat.id), "the model or the tool was called once too often"


def ended(ending: str, answer: str = "") -> Json:
    return {"ending": ending, "answer": answer}


def running_tool(chat: Chat) -> Call:
    """Let the model call the tool, and return that call once it has begun."""
    chat.model().call_tool()
    return chat.tool()


def paused_payment(chat: Chat) -> str:
    sent = chat.send("Pay the bill")
    call_id = chat.model().call_tool("pay")
    assert sent.result(60) == PAUSED
    return call_id


def test_h11_a_retry_keeps_the_steps_that_have_finished(chat: Chat):
    first = chat.send("Book it")
    running_tool(chat).finish("Booked")
    chat.model().fail()
    assert first.result(60)["ending"] == "failed"

    window = chat.talk("Book it", "Done.")

    assert window == ["user: Book it", "call", "tool: Booked"]
    assert chat.page() == [*window, "assistant: Done."]


def test_h11_only_a_regeneration_starts_afresh(chat: Chat):
    first = chat.send("Book it")
    running_tool(chat).finish("Booked")
    chat.model().finish("Done.")
    assert first.result(60) == ended("completed", "Done.")

    assert chat.talk("Book it", "Again.", regenerate="r-1") == ["user: Book it"]


def test_h11_the_call_of_a_dead_worker_is_not_run_again(chat: Chat, site: Site):
    dead = chat.send("Book it", app=site.gated)
    tool = running_tool(chat)
    site.cut_off(chat)

    window = chat.talk("Book it", "I cannot tell whether it was booked.")

    assert window == ["user: Book it", "call", UNKNOWN]
    site.reconnect()
    tool.finish("Booked")
    assert dead.result(60)["ending"] == "abandoned"


@pytest.mark.slow
def test_h11_a_result_is_kept_although_the_user_has_moved_on(chat: Chat, site: Site):
    blocked = chat.send("Book it", app=site.gated)
    tool = running_tool(chat)
    site.cut_off(chat)
    assert chat.talk("Hello?", "Hi.") == ["user: Book it", "call", UNKNOWN, "user: Hello?"]

    site.reconnect()
    tool.finish("Booked")

    assert blocked.result(60)["ending"] == "abandoned"
    wait_until(lambda: "tool: Booked" in chat.page(), "the late result", every_s=0.01)
    assert chat.talk("And?", "Yes.")[:4] == [
        "user: Book it",
        "call",
        "tool: Booked",
        "user: Hello?",
    ]


@pytest.mark.slow
def test_h11_a_worker_that_has_lost_its_turn_starts_no_call(chat: Chat, site: Site):
    frozen, call = chat.send("Book it", app=site.gated), chat.model()
    site.cut_off(chat)
    chat.talk("Book it", "No rooms are left.")

    call.call_tool()
    site.reconnect()

    assert frozen.result(60)["ending"] == "abandoned"
    assert chat.page() == ["user: Book it", "assistant: No rooms are left."]


@pytest.mark.slow
def test_h9_an_abandoned_turn_that_nobody_took_returns_to_its_writer(chat: Chat, site: Site):
    slow = chat.send("Book it", app=site.gated)
    tool = running_tool(chat)
    site.cut_off(chat)

    site.reconnect()
    tool.finish("Booked")
    (call := chat.model()).finish("Done.")

    assert slow.result(60) == ended("completed", "Done.")
    assert call.window == ["user: Book it", "call", "tool: Booked"]
    assert chat.page() == [*call.window, "assistant: Done."]


def test_h11_a_tool_that_raises_runs_once_however_many_messages_wait(chat: Chat):
    sent = [chat.send("Book it")]
    tool = running_tool(chat)
    sent += [chat.send_waiting(text) for text in ("for two", "at eight", "please")]

    tool.fail()
    (call := chat.model()).finish("That did not work.")

    assert call.window[1] == "call" and call.window[2].startswith("tool: ")
    assert sent[0].result(60) == ended("completed", "That did not work.")
    if "user: please" not in call.window:  # The AI SDK's answer is one message, which came first.
        chat.model().finish("That did not work.")
    assert all(each.result(60)["ending"] == "completed" for each in sent)


def test_h11_workers_that_wait_do_not_retry_a_failed_answer(chat: Chat):
    first, call = chat.send("A"), chat.model()
    waiting = [chat.send_waiting(text) for text in "BCD"]
    call.finish("One.")
    assert first.result(60) == ended("completed", "One.")

    chat.model().fail()

    assert [each.result(60)["ending"] for each in waiting] == ["failed"] * 3


def test_h11_a_worker_that_waits_does_not_lift_a_pause(chat: Chat):
    first, call = chat.send("Hello"), chat.model()
    together = [chat.send_waiting("Pay the bill"), chat.send_waiting("today")]
    call.finish("Hi.")
    assert first.result(60) == ended("completed", "Hi.")

    chat.model().call_tool("pay")

    assert [each.result(60) for each in together] == [PAUSED] * 2
    assert chat.ask("GET")["turn"]["state"] == "paused"


def test_h11_a_repeat_of_the_question_does_not_lift_a_pause(chat: Chat):
    paused_payment(chat)

    assert chat.send("Pay the bill").result(60) == PAUSED


def test_h11_an_approved_call_runs_once_although_the_user_clicks_twice(chat: Chat):
    call_id = paused_payment(chat)

    clicks = [chat.decide(call_id, True), chat.decide(call_id, True)]
    chat.tool().finish("Paid")
    (call := chat.model()).finish("Done.")

    assert call.window == ["user: Pay the bill", "call", "tool: Paid"]
    assert ended("completed", "Done.") in [each.result(60) for each in clicks]


def remind(chat: Chat) -> str:
    """Append a message of the assistant outside the turn. Returns its line in a window."""
    chat.ask("POST", "/messages", message={"role": "assistant", "content": "We close at six."})
    return "assistant: We close at six."


def test_w7_a_reminder_neither_ends_the_window_of_a_waiting_question_nor_answers_it(chat: Chat):
    first, call = chat.send("Hello"), chat.model()
    second = chat.send_waiting("Book it")
    reminder = remind(chat)
    call.finish("Hi.")
    (call := chat.model()).finish("Booked.")

    assert call.window[-4:] == [reminder, "user: Hello", "assistant: Hi.", "user: Book it"]
    assert first.result(60) == ended("completed", "Hi.")
    assert second.result(60) == ended("completed", "Booked.")
    assert chat.send("Book it").result(60) == ended("completed", "Booked.")


def test_w7_a_reminder_does_not_end_the_window_of_a_running_turn(chat: Chat):
    chat.talk("Hello", "Hi.")
    sent, call = chat.send("Book it"), chat.model()
    reminder = remind(chat)
    call.call_tool()
    chat.tool().finish("Booked")
    (call := chat.model()).finish("Done.")

    assert call.window[1:] == [reminder, "assistant: Hi.", "user: Book it", "call", "tool: Booked"]
    assert sent.result(60) == ended("completed", "Done.")


def test_w7_a_reminder_does_not_block_an_approval(chat: Chat):
    chat.talk("Hello", "Hi.")
    call_id = paused_payment(chat)
    reminder = remind(chat)

    approved = chat.decide(call_id, True)
    chat.tool().finish("Paid")
    (call := chat.model()).finish("Done.")

    assert call.window[1:] == [
        reminder,
        "assistant: Hi.",
        "user: Pay the bill",
        "call",
        "tool: Paid",
    ]
    assert approved.result(60) == ended("completed", "Done.")


def test_h11_a_denied_call_never_runs_and_the_model_goes_on(chat: Chat):
    denied = chat.decide(paused_payment(chat), False)
    (call := chat.model()).finish("Then I will not.")

    assert denied.result(60) == ended("completed", "Then I will not.")
    assert "denied" in call.window[2]


def test_h11_a_call_that_never_started_is_cancelled_when_the_user_moves_on(chat: Chat):
    call_id = paused_payment(chat)

    assert chat.talk("Never mind", "Fine.") == [
        "user: Pay the bill",
        "call",
        CANCELLED,
        "user: Never mind",
    ]
    assert chat.decide(call_id, True).result(60) in ({"status": 409}, {"status": 400})


def test_h11_an_approved_call_of_a_dead_worker_is_not_run_again(chat: Chat, site: Site):
    call_id = paused_payment(chat)
    dead = chat.decide(call_id, True, app=site.gated)
    tool = chat.tool()
    site.cut_off(chat)

    assert chat.talk("Pay the bill", "I cannot tell.") == ["user: Pay the bill", "call", UNKNOWN]
    site.reconnect()
    tool.finish("Paid")
    assert dead.result(60)["ending"] == "abandoned"


@pytest.mark.parametrize("reason", ["length", "tool_calls"], ids=["openai", "openrouter"])
def test_h11_a_call_that_the_limit_has_cut_does_not_run(chat: Chat, reason: str):
    sent, call = chat.send("Track it"), chat.model()

    call.call_tool(arguments='{"order": "A', reason=reason)

    assert sent.result(60)["ending"] == "length"
    assert chat.talk("Go on", "Yes.")[-1] == "user: Go on"


@pytest.mark.parametrize(
    ("reason", "ending"),
    [("PROHIBITED_CONTENT", "failed"), ("model_length", "length"), ("never_heard", "failed")],
)
def test_h11_a_whole_call_does_not_run_after_a_bad_ending(chat: Chat, reason: str, ending: str):
    sent = chat.send("Book it")

    chat.model().call_tool(reason=reason)

    assert sent.result(60)["ending"] == ending


def test_an_unknown_finish_reason_fails_an_answer_which_keeps_its_text(chat: Chat):
    sent = chat.send("Oslo?")

    chat.model().finish("Cold.", reason="never_heard")

    assert sent.result(60)["ending"] == "failed"
    assert "Cold." in str(chat.messages()[-1]["parts"])
    assert chat.messages()[-1]["metadata"]["finish_reason"] == "never_heard"


def test_h11_two_calls_with_one_id_each_run_once(chat: Chat):
    sent, call = chat.send("Book both"), chat.model()
    for room in 1, 2:
        call.add_call(arguments=f'{{"room": {room}}}', id="same")
    call.finish(reason="tool_calls")

    for _ in range(2):
        (tool := chat.tool()).finish(f"Booked {tool.body['room']}")
    (call := chat.model()).finish("Done.")

    assert sent.result(60) == ended("completed", "Done.")
    assert call.window == ["user: Book both", "call", "call", "tool: Booked 1", "tool: Booked 2"]


def test_empty_arguments_are_an_empty_object(chat: Chat):
    sent = chat.send("What time is it?")
    chat.model().call_tool(arguments="")

    (tool := chat.tool()).finish("Noon")
    chat.model().finish("Noon.")

    assert (tool.body, sent.result(60)) == ({}, ended("completed", "Noon."))


@pytest.mark.slow
@pytest.mark.parametrize("site", ["python-respond", "respond"], indirect=True)
@pytest.mark.parametrize("hanging", ["model", "tool"])
def test_respond_fails_an_answer_that_makes_no_progress(chat: Chat, hanging: str):
    sent = chat.send("Book it", answer_s=2)
    call = running_tool(chat) if hanging == "tool" else chat.model()

    assert sent.result(60)["ending"] == "failed"

    steps = ["call", UNKNOWN] if hanging == "tool" else []
    assert chat.talk("Hello?", "Hi.") == ["user: Book it", *steps, "user: Hello?"]
    call.finish()


def test_h10_a_regeneration_keeps_a_waiting_message_on_the_page(chat: Chat):
    first, call = chat.send("A"), chat.model()
    chat.show(call, "Half")
    second = chat.send_waiting("B")

    again, next_call = chat.send("A", regenerate="r-1"), chat.model()
    wait_until(lambda: chat.page() == ["user: A", "user: B"], "the copy", every_s=0.01)
    call.finish()
    next_call.finish("One.")
    (call := chat.model()).finish("Two.")

    assert first.result(60)["ending"] == "stopped"
    assert (again.result(60), next_call.window) == (ended("completed", "One."), ["user: A"])
    assert second.result(60) == ended("completed", "Two.")
    assert chat.page() == ["user: A", "assistant: One.", "user: B", "assistant: Two."]


def test_h8_a_regeneration_keeps_an_appended_message_and_its_erasure_takes_both(chat: Chat):
    chat.talk("A", "One.")
    chat.ask("POST", "/messages", message={"role": "assistant", "content": "A reminder."})

    assert chat.talk("A", "Again.", regenerate="r-1") == ["user: A"]

    assert chat.page() == ["user: A", "assistant: Again.", "assistant: A reminder."]
    chat.ask("DELETE", f"/messages/{chat.messages()[-1]['seq']}")
    assert "reminder" not in str(chat.messages("?branch=all"))


def test_a_turn_takes_the_transcript_of_a_voice_note_that_is_still_open(chat: Chat):
    note = {"id": "note", "role": "user", "content": "(audio)", "open": True}
    chat.ask("POST", "/messages?create=true", message=note)

    assert chat.talk("Is it cold?", "Yes.", id="note") == ["user: Is it cold?"]
