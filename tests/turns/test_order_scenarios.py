"""A question is answered once, in the order in which the model read it (H10, H12), and every ending
closes its calls. Each scenario runs through every kind of app that has what it needs."""

from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

import httpx
import pytest

from support.backups.backed_up_nodes import back_up, in_memory
from support.backups.restored_nodes import restore
from support.machine.waiting import wait_until
from support.nodes.in_process import served
from support.turns.apps import APPS
from support.turns.chats import CANCELLED, UNKNOWN, Chat
from turns.test_tool_scenarios import Site, chat, ended, paused_payment, running_tool, site

__all__ = ["chat", "site"]

in_whole_apps = pytest.mark.parametrize(
    "site",
    ["python-respond", *[pytest.param(way, marks=pytest.mark.slow) for way in ("http", "respond")]],
    indirect=True,
)
"""An app that uses a `Turn` takes nothing over, and counts no steps."""


def take_over(chat: Chat, **options: object):
    return chat.send("", worker=chat.id, takes_over=True, **options)


def is_offered(chat: Chat, site: Site) -> bool:
    return chat.id in site.node.node.service.answers.offered


def test_h10_a_step_stands_after_the_question_that_its_model_read(chat: Chat):
    first = chat.send("Track it")
    tool = running_tool(chat)
    second = chat.send_waiting("Refund it")
    tool.finish("In Oslo")

    call = chat.model()
    assert call.window[-1] == "user: Refund it"
    call.call_tool()
    chat.tool().finish("Refunded")
    (call := chat.model()).finish("Done.")

    steps = ["call", "tool: In Oslo", "user: Refund it", "call", "tool: Refunded"]
    assert call.window == ["user: Track it", *steps]
    assert first.result(60)["ending"] == second.result(60)["ending"] == "completed"
    assert chat.talk("Thanks", "Bye.") == [*call.window, "assistant: Done.", "user: Thanks"]


def test_h10_a_question_during_the_text_before_a_tool_is_read_once(chat: Chat):
    first, call = chat.send("Track it"), chat.model()
    second = chat.send_waiting("Refund it")
    call.call_tool()
    chat.tool().finish("In Oslo")
    (call := chat.model()).finish("Done.")

    assert call.window == ["user: Track it", "call", "tool: In Oslo", "user: Refund it"]
    assert first.result(60)["ending"] == second.result(60)["ending"] == "completed"


@in_whole_apps
@pytest.mark.parametrize("is_away", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_h12_a_takeover_finishes_the_first_answer_and_then_the_second(
    chat: Chat, site: Site, is_away: bool
):
    dying = {"worker": chat.id, "app": site.gated}
    chat.send("Track it", **dying)
    chat.show(old := chat.model(), "It is in")
    chat.send_waiting("Refund it", **dying)
    site.kill(chat)
    if is_away:
        site.let_pass(chat, lambda: chat.page().count("[abandoned]") == 2, "running abandoned")
    else:
        site.let_pass(chat, lambda: is_offered(chat, site))

    first = take_over(chat)
    (call := chat.model()).finish("It is in Oslo.")
    assert call.window == ["user: Track it"]
    assert first.result(60) == ended("completed", "It is in Oslo.")
    second = take_over(chat)
    running_tool(chat).finish("Refunded")
    chat.model().finish("Done.")

    assert second.result(60) == ended("completed", "Done.")
    assert chat.page() == [
        *("user: Track it", "assistant: It is in Oslo."),
        *("user: Refund it", "call", "tool: Refunded", "assistant: Done."),
    ]
    old.finish()


@in_whole_apps
def test_h12_a_regeneration_that_dies_before_its_first_word_is_taken_over(chat: Chat, site: Site):
    chat.talk("Oslo?", "Cold.")
    chat.send("Oslo?", regenerate="r-1", worker=chat.id, app=site.gated)
    old = chat.model()
    site.kill(chat)
    site.let_pass(chat, lambda: chat.ask("GET")["turn"]["state"] == "abandoned")

    taken = take_over(chat)
    (call := chat.model()).finish("Very cold.")

    assert (call.window, taken.result(60)) == (["user: Oslo?"], ended("completed", "Very cold."))
    assert chat.page() == ["user: Oslo?", "assistant: Very cold."]
    old.finish()


@in_whole_apps
def test_h12_a_tool_that_only_reads_is_safe_at_a_takeover(chat: Chat, site: Site):
    chat.send("Search", reads=True, worker=chat.id, app=site.gated)
    tool = running_tool(chat)
    site.kill(chat)
    site.let_pass(chat, lambda: is_offered(chat, site))

    taken = take_over(chat, reads=True)
    (call := chat.model()).finish("Nothing.")

    assert call.window == ["user: Search", "call", UNKNOWN]
    assert taken.result(60) == ended("completed", "Nothing.")
    tool.finish()


@pytest.mark.slow
def test_a_retry_waits_until_the_node_has_noticed_the_crash(chat: Chat, site: Site):
    chat.send("Oslo?", app=site.gated)
    chat.show(old := chat.model(), "It is")
    site.kill(chat)
    live = site.node.node.service.answers.contexts[chat.id]
    wait_until(lambda: live.idle_ticks > 1, "the last heartbeat", every_s=0.02)

    retry = chat.send("Oslo?")
    wait_until(lambda: live.retriers, "the retry", every_s=0.01)
    site.let_pass(chat, lambda: "assistant: It is" not in chat.page())
    chat.model().finish("Cold.")

    assert retry.result(60) == ended("completed", "Cold.")
    assert chat.page() == ["user: Oslo?", "assistant: Cold."]
    old.finish()


@pytest.mark.slow
@pytest.mark.parametrize("moment", ["model", "tool", "pause"])
def test_h12_a_restored_turn_ends_and_runs_nothing_again(
    chat: Chat, site: Site, moment: str, tmp_path: Path
):
    if moment == "pause":
        call_id = paused_payment(chat)
    else:
        sent = chat.send("Pay the bill", worker=chat.id)
        running = chat.model() if moment == "model" else running_tool(chat)
    backup = site.portal.call(back_up, site.node.node.service, destination := in_memory())
    if moment != "pause":
        chat.ask("POST", "/stop")
        running.finish()
        sent.result(60)

    with ExitStack() as stack:
        new = stack.enter_context(site.portal.wrap_async_context_manager(served(tmp_path)))
        site.portal.call(restore, new.node.service, destination, backup)
        url = new.api.server.url
        app = stack.enter_context(APPS[site.way](url, chat.puppet.url))
        http = stack.enter_context(httpx.Client(base_url=f"{url}/v1/contexts/", verify=False))
        copy = replace(chat, app=app, http=http, sent=[])
        if moment == "pause":
            copy.decide(call_id, True).result(60)
        wait_until(lambda: "[abandoned]" in copy.page(), "the ending", every_s=0.02)

        assert http.post(f"{url}/v1/takeovers", json={"app": chat.id}).json()["takeovers"] == []
        steps = [] if moment == "model" else ["call", UNKNOWN]
        assert copy.talk("Pay the bill", "I cannot tell.") == ["user: Pay the bill", *steps]


@pytest.mark.parametrize("removal", ["clear", "hide", "erase"])
def test_h11_a_removal_closes_a_running_call_and_its_real_result_is_kept(chat: Chat, removal: str):
    sent = chat.send("Book it")
    tool = running_tool(chat)

    if removal == "clear":
        chat.ask("PUT", "/cleared")
    else:
        chat.ask(
            *(("PUT", "/messages/1/hidden") if removal == "hide" else ("DELETE", "/messages/1"))
        )

    wait_until(
        lambda: chat.page()[-3:] == ["call", UNKNOWN, "[stopped]"], "the ending", every_s=0.02
    )
    tool.finish("Booked")
    assert sent.result(60)["ending"] == "stopped"
    wait_until(lambda: "tool: Booked" in chat.page(), "the late result", every_s=0.01)
    window = chat.talk("Hello", "Hi.")
    assert "user: Book it" not in window
    assert removal != "clear" or window == ["user: Hello"]


@pytest.mark.parametrize("moment", ["tool", "pause"])
def test_h11_a_chat_that_is_deleted_and_brought_back_has_no_open_call(chat: Chat, moment: str):
    if moment == "pause":
        paused_payment(chat)
    else:
        sent, tool = chat.send("Book it"), running_tool(chat)

    chat.ask("DELETE")
    if moment == "tool":
        tool.finish("Booked")
        assert sent.result(60)["ending"] == "stopped"
    chat.ask("PUT")

    result = CANCELLED if moment == "pause" else UNKNOWN
    wait_until(lambda: chat.page()[1:] == ["call", result, "[stopped]"], "the ending", every_s=0.02)
    assert chat.shown_calls() == [result]
    assert chat.talk("Hello", "Hi.")[1:] == ["call", result, "user: Hello"]


def test_h8_the_result_of_an_erased_call_is_dropped(chat: Chat):
    sent = chat.send("Book it")
    tool = running_tool(chat)

    chat.ask("DELETE", "/messages/2")
    tool.finish("Booked")

    assert sent.result(60)["ending"] == "stopped"
    assert "tool: Booked" not in chat.talk("Hello", "Hi.")
    assert "Booked" not in str(chat.messages("?branch=all"))


@in_whole_apps
def test_the_limit_on_steps_is_an_ending_from_which_the_user_goes_on(chat: Chat):
    sent = chat.send("Fix it", steps_max=2)
    for result in "Read", "Edited":
        running_tool(chat).finish(result)

    assert sent.result(60) == ended("step_limit")
    steps = ["user: Fix it", "call", "tool: Read", "call", "tool: Edited"]
    assert chat.page() == [*steps, "[step_limit]"]
    assert chat.talk("Fix it", "Fixed.") == steps
    assert chat.page() == [*steps, "assistant: Fixed."]
