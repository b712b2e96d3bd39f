"""What a tool needs is stored with its chat (H11). Each scenario runs through every kind of app."""

from uuid import uuid4

import pytest

from support.turns.chats import UNKNOWN, Chat
from support.turns.respond_app import PAY
from turns.test_tool_scenarios import PAUSED, Site, chat, ended, running_tool, site

__all__ = ["chat", "site"]

FORGETS = {"approval": "forgotten"}


def pauses(chat: Chat, text: str = "Pay the bill", **options: object) -> str:
    sent = chat.send(text, **options)
    call_id = chat.model().call_tool("pay")
    assert sent.result(60) == PAUSED and chat.ask("GET")["turn"]["state"] == "paused"
    return call_id


def pays_once_approved(chat: Chat, call_id: str) -> None:
    approved = chat.decide(call_id, True, **FORGETS)
    chat.tool().finish("Paid")
    (call := chat.model()).finish("Done.")
    assert approved.result(60) == ended("completed", "Done.")
    assert call.window[-2:] == ["call", "tool: Paid"]


@pytest.mark.parametrize(
    "route",
    [{"regenerate": "r-1"}, {"id": "edited", "replaces": "Pay the bill"}, {"id": "next"}],
    ids=["regeneration", "edit", "question"],
)
def test_h11_a_route_that_forgets_the_approval_does_not_pay(chat: Chat, route: dict):
    pauses(chat, approval="stated")

    pays_once_approved(chat, pauses(chat, **route, **FORGETS))


def test_h11_a_policy_sets_the_need_for_an_app_that_knows_of_none(chat: Chat):
    name = f"pay-{uuid4().hex[:8]}"
    policy = {"strategy": "auto", "tools": [PAY]}
    chat.http.put(
        str(chat.http.base_url.join(f"../policies/{name}")), json=policy
    ).raise_for_status()
    chat.ask("PUT", policy={"ref": name})

    pays_once_approved(chat, pauses(chat, **FORGETS))


def test_h11_a_need_that_is_stored_during_an_answer_holds_for_its_next_call(chat: Chat):
    sent = chat.send("Look, and pay", **FORGETS)
    running_tool(chat).finish("Found")
    call = chat.model()

    chat.ask("PUT", needs_approval=["pay"])
    call.add_call("work")
    call_id = call.call_tool("pay")

    chat.tool().finish("Found more")
    assert sent.result(60) == PAUSED and chat.puppet.is_unasked(chat.id)
    approved = chat.decide(call_id, True, **FORGETS)
    chat.tool().finish("Paid")
    (call := chat.model()).finish("Done.")
    assert call.window[-2:] == ["tool: Found more", "tool: Paid"]
    assert approved.result(60) == ended("completed", "Done.")


def test_h11_a_call_that_is_running_when_its_need_is_stored_is_not_asked_about(chat: Chat):
    sent = chat.send("Pay twice", **FORGETS)
    chat.model().call_tool("pay")
    tool = chat.tool()

    chat.ask("PUT", needs_approval=["pay"])
    tool.finish("Paid")
    call_id = (call := chat.model()).call_tool("pay")

    assert (call.window[-1], sent.result(60)) == ("tool: Paid", PAUSED)
    pays_once_approved(chat, call_id)


def test_h11_only_an_explicit_change_lifts_the_need(chat: Chat):
    pauses(chat, approval="stated")
    assert chat.ask("GET")["needs_approval"] == ["pay"]

    chat.ask("PUT", needs_approval=[], tools=None)
    sent = chat.send("Just pay", **FORGETS)
    chat.model().call_tool("pay")
    chat.tool().finish("Paid")
    chat.model().finish("Done.")

    assert sent.result(60) == ended("completed", "Done.")


def test_h11_a_call_before_the_payment_runs_and_the_payment_waits(chat: Chat):
    chat.talk("Hello", "Hi.", approval="stated")
    sent, call = chat.send("Look, and pay", **FORGETS), chat.model()
    call.add_call("work")
    call_id = call.call_tool("pay")

    chat.tool().finish("Found")

    assert sent.result(60) == PAUSED
    approved = chat.decide(call_id, True, **FORGETS)
    chat.tool().finish("Paid")
    (call := chat.model()).finish("Done.")
    assert call.window[-2:] == ["tool: Found", "tool: Paid"]
    assert approved.result(60) == ended("completed", "Done.")


def test_h11_a_fork_keeps_the_need(chat: Chat, site: Site):
    chat.talk("Hello", "Hi.", approval="stated")
    fork = site.new_chat()
    fork.id = chat.ask("POST", "/fork", prefix="fork-")["id"]

    pays_once_approved(fork, pauses(fork, **FORGETS))


def test_h11_a_fork_shows_a_paused_call_as_closed_and_never_runs_it(chat: Chat, site: Site):
    call_id = pauses(chat, approval="stated")
    fork = site.new_chat()
    fork.id = chat.ask("POST", "/fork", prefix="fork-")["id"]

    assert (chat.shown_calls(), fork.shown_calls()) == (["approval-requested"], [UNKNOWN])
    fork.decide(call_id, True).result(60)
    assert fork.talk("Hello?", "Hi.")[-1] == "user: Hello?"
    assert fork.shown_calls() == [UNKNOWN] and fork.puppet.is_unasked(fork.id)
    pays_once_approved(chat, call_id)


@pytest.mark.parametrize(
    "site", ["python-respond", pytest.param("respond", marks=pytest.mark.slow)], indirect=True
)
def test_tools_that_only_read_run_together(chat: Chat):
    sent, call = chat.send("Search", reads=True), chat.model()
    for number in range(5):
        call.add_call(arguments=f'{{"number": {number}}}')
    call.finish(reason="tool_calls")

    running = [chat.tool() for _ in range(5)]
    for tool in reversed(running):
        tool.finish(f"Found {tool.body['number']}")
    (call := chat.model()).finish("Done.")

    assert call.window[-5:] == [f"tool: Found {number}" for number in range(5)]
    assert sent.result(60) == ended("completed", "Done.")
