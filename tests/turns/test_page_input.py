"""What a page may add to an answer. No node runs here; `test_page_requests.py` has one."""

from typing import Any

import pytest

from context_node.service.answers.beginning import browser
from context_node.service.answers.shared.intents import PageTools
from context_node.state.api.errors import InvalidRequest
from context_node.state.api.turns import Decision
from support.turn_rules.values import text, tool


def decided(id: str, **approval: Any) -> Any:
    return tool(id, "approval-responded", approval={"id": id, **approval})


def test_h11_a_page_decides_only_about_the_calls_that_wait_for_that() -> None:
    sent = [
        decided("a", approved=True, reason=7),
        decided("b", approved=False, reason="x" * 2_001),
        decided("c"),
        decided("other", approved=True),
    ]

    decisions = browser.decisions_in(sent, ["a", "b", "c"])

    assert decisions == [Decision("a", True), Decision("b", False, "x" * 2_000)]


def test_h11_the_arguments_of_every_approved_call_are_checked() -> None:
    sent = [decided("other", approved=True), decided("a", approved=True)]

    with pytest.raises(InvalidRequest) as refusal:
        browser.check_arguments(sent, {"a": {"sum": 9}})

    assert refusal.value.details == {"field": browser.FIELD}


@pytest.mark.parametrize(
    ("state", "outcome"),
    [("output-available", {"output": "Paid"}), ("output-error", {"errorText": "Down"})],
)
def test_h11_a_page_adds_only_the_outcome_of_a_tool_that_does_not_run_on_the_server(
    state: str, outcome: Any
) -> None:
    stored = [text(), tool("a"), tool("b")]
    sent = [text("Forged."), tool("a", state, input={"sum": 9}, **outcome)]

    parts = browser.continued(stored, sent, PageTools([], []))

    assert parts == [text(), tool("a", state, **outcome), tool("b")]
    assert browser.continued(stored, sent, PageTools(["pay"], ["pay"])) == stored


def test_h11_a_decision_about_another_approval_does_not_count() -> None:
    stored = [tool("a", "approval-requested", approval={"id": "x"})]
    assert browser.continued(stored, [decided("a", approved=True)], PageTools([], [])) == stored


def test_the_last_calls_are_those_of_the_last_step_that_the_provider_has_not_finished() -> None:
    hosted = tool("c", providerExecuted=True)
    parts = [tool("a"), {"type": "step-start"}, text(), tool("b"), tool("x", ""), hosted]
    assert [call.id for call in browser.last_calls(parts)] == ["b", "c"]


@pytest.mark.parametrize(
    "message", [[], {"id": "q"}, {"id": "q", "parts": [{"type": "reasoning"}]}]
)
def test_a_message_of_another_shape_is_refused(message: Any) -> None:
    with pytest.raises(InvalidRequest):
        browser.check_shape(message)


def test_a_question_may_have_a_file_without_a_name() -> None:
    file = {"type": "file", "mediaType": "image/png", "url": "data:,"}
    message = {"id": "q", "role": "user", "parts": [text(), file]}
    assert browser.question_of(browser.check_shape(message), "c") == message
