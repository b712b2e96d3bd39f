"""The manual's recipe for approvals in a sub-agent, with deepagents and two workers."""

from typing import Any

import pytest

from clients.test_agent_recipes import (
    DONE,
    LONG,
    OUTAGE,
    RECIPES,
    App,
    Json,
    app,
    asking,
    calling,
    shown,
    started,
)
from contextstore import Context
from formats.provider import Answer, Call
from support.machine.manual import recipe_file
from support.pages.tabs import read_page

__all__ = ["app", "started"]

MODELS = ["langgraph-gpt", "langgraph-claude"]
pytestmark = [
    *LONG,
    pytest.mark.parametrize("started", [RECIPES[at] for at in MODELS], ids=MODELS, indirect=True),
]

TASK = Call("task", {"description": "Refund the orders.", "subagent_type": "clerk"})
DELEGATES, REPORT = Answer("Hm.", "I will ask.", [TASK]), Answer("So.", "The clerk is done.")


def refunding(*orders: str) -> Answer:
    return calling(*orders, tool="refund")


class Talk:
    """One chat, whose requests go to the two workers in turn."""

    def __init__(self, app: App, chat: Context, kind: str = "deep") -> None:
        self.app, self.chat, self.worker = app, chat, 0
        self.code = recipe_file("sub_agent_approvals.py") + (
            f"config = {{'configurable': {{'thread_id': chat_id + '-run'}}}}\n"
            f"ask = lambda window: ask_with_approvals(window, delegating({kind!r}), config)"
        )

    def send(self, *script: Answer, **job: Any) -> Json:
        self.worker = 1 - self.worker
        return self.app.respond(self.chat, self.worker, *script, code=self.code, **job)

    def ask(self, *script: Answer) -> list[Json]:
        """Returns the calls that the page asks about."""
        outcome = self.send(*script, question=asking("Refund!"))
        assert (outcome["ending"], outcome["error"]) == (None, None)
        return self.parts("approval-requested")

    def decide(self, part: Json, is_approved: bool, *script: Answer) -> str | None:
        outcome = self.send(*script, decision=[part["approval"]["id"], is_approved])
        assert outcome["error"] is None
        return outcome["ending"]

    def parts(self, state: str = "output-available") -> list[Json]:
        parts = read_page(self.chat)["messages"][1]["parts"]
        return [part for part in parts if part.get("state") == state]

    def goes_on(self) -> bool:
        """Whether the provider takes the history in the next turn."""
        return bool(self.send(DONE, question=asking("Sure?"))["ending"] == "completed")


@pytest.mark.parametrize("kind", ["deep", "per_call"])
def test_the_page_asks_about_the_inner_call_and_an_approval_runs_it_once(
    app: App, chat: Context, kind: str
) -> None:
    talk = Talk(app, chat, kind)
    (asked,) = talk.ask(DELEGATES, calling("A"), refunding("A"))
    assert (asked["type"], asked["input"]) == ("tool-refund", {"order": "A"})
    assert app.tool_runs() == ["track A"]

    assert talk.decide(asked, True, REPORT, DONE) == "completed"
    assert talk.decide(asked, True) == "completed"  # A second click

    assert app.tool_runs() == ["refund A", "track A"]
    outer, inner = talk.parts()
    assert outer["output"].startswith("This call has paused") and inner["output"] == REPORT.text
    assert shown(chat)[-1] == "In Oslo."
    assert talk.goes_on() and app.times_sent(REPORT.text) == 1


def test_a_denied_call_never_runs(app: App, chat: Context) -> None:
    talk = Talk(app, chat)
    (asked,) = talk.ask(DELEGATES, refunding("A"))

    assert talk.decide(asked, False, DONE) == "completed"

    assert app.tool_runs() == [] and app.times_sent("has denied this call") == 1
    calls = ["tool-task output-available", "tool-refund output-denied"]
    assert shown(chat) == ["I will ask.", *calls, "In Oslo."]
    assert talk.goes_on()


@pytest.mark.parametrize("kind", ["deep", "per_call"])
def test_each_of_several_calls_has_its_own_decision_and_so_has_a_later_one(
    app: App, chat: Context, kind: str
) -> None:
    talk = Talk(app, chat, kind)
    asked = talk.ask(DELEGATES, refunding("A", "B", "B"))
    first, second, third = sorted(asked, key=lambda part: part["input"]["order"])

    assert talk.decide(first, False) is None and talk.decide(second, False) is None
    assert talk.decide(third, True, refunding("B")) is None
    (later,) = talk.parts("approval-requested")
    assert (app.tool_runs(), later["input"]) == (["refund B"], {"order": "B"})
    assert talk.decide(later, True, REPORT, DONE) == "completed"

    assert app.tool_runs() == ["refund B", "refund B"]
    outputs = [part["output"][:15] for part in talk.parts()]
    assert outputs == ["This call has p", "It was approved", "The clerk is do"]
    assert talk.goes_on()


def test_a_call_next_to_the_outer_one_keeps_its_result(app: App, chat: Context) -> None:
    talk = Talk(app, chat)
    both = Answer("Hm.", "I will ask.", [Call("track", {"order": "A"}), TASK])
    (asked,) = talk.ask(both, refunding("A"))
    assert talk.parts()[0]["output"] == "A is in Oslo."

    assert talk.decide(asked, True, REPORT, DONE) == "completed"

    assert app.tool_runs() == ["refund A", "track A"]
    assert talk.parts()[-1]["output"] == REPORT.text and talk.goes_on()


def test_two_sub_agents_ask_at_once(app: App, chat: Context) -> None:
    talk = Talk(app, chat)
    asked = talk.ask(Answer("Hm.", "I will ask.", [TASK, TASK]), refunding("A"), refunding("B"))
    first, second = sorted(asked, key=lambda part: part["input"]["order"])

    assert talk.decide(first, False) is None
    assert talk.decide(second, True, REPORT, REPORT, DONE) == "completed"

    assert app.tool_runs() == ["refund B"] and talk.goes_on()


def test_the_main_agents_own_call_is_shown_once(app: App, chat: Context) -> None:
    talk = Talk(app, chat)
    (asked,) = talk.ask(refunding("A"))

    assert talk.decide(asked, True, DONE) == "completed"

    assert [part["output"] for part in talk.parts()] == ["A is refunded."]
    assert app.tool_runs() == ["refund A"] and talk.goes_on()


def test_a_subgraph_that_is_a_node_goes_on(app: App, chat: Context) -> None:
    talk = Talk(app, chat, "node")
    (asked,) = talk.ask(refunding("A"))

    assert talk.decide(asked, True, DONE) == "completed"

    assert (asked["input"], app.tool_runs()) == ({"order": "A"}, ["refund A"])
    assert talk.parts()[-1]["output"] == "A is refunded." and talk.goes_on()


def test_a_retry_does_not_run_an_approved_call_again(app: App, chat: Context) -> None:
    talk = Talk(app, chat)
    (asked,) = talk.ask(DELEGATES, refunding("A"))
    assert talk.send(OUTAGE, decision=[asked["approval"]["id"], True])["ending"] == "failed"

    assert talk.send(DONE, question=asking("Refund!"))["ending"] == "completed"

    assert app.tool_runs() == ["refund A"]
    assert app.times_sent("outcome of this call is unknown") == 1


def test_a_new_question_cancels_the_inner_call(app: App, chat: Context) -> None:
    talk = Talk(app, chat)
    talk.ask(DELEGATES, refunding("A"))

    assert talk.goes_on()

    assert app.tool_runs() == [] and app.times_sent("It was cancelled.") == 1
