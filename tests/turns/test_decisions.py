"""The pure decisions about a turn, as tables."""

from typing import Any, get_args

import pytest
from msgspec.structs import replace

from context_node.service.answers.beginning.decisions import Standing, decide
from context_node.service.answers.content.responses import FINISH_REASONS, judge
from context_node.service.answers.ending.late_writes import classify
from context_node.service.answers.shared.intents import read_write
from context_node.service.answers.shared.orphans import (
    orphan_of,
    with_needed_callers,
    without_caller,
)
from context_node.state.api.requests import Append
from context_node.state.api.turns import Write
from context_node.state.api.views import TurnState
from context_node.state.shard.turns import Caller, Question, Turn
from context_windows.preparation.new_messages import NewMessage

TEXT = {"type": "text", "text": "Cold."}
REASONING = {"type": "reasoning", "text": "So."}


def call(arguments: Any, **more: Any) -> dict[str, Any]:
    return {"type": "tool_call", "tool_call_id": "c", "name": "f", "input": arguments, **more}


@pytest.mark.parametrize(
    ("standing", "for_a_poll", "for_a_retry"),
    [
        (Standing(None), "begin", "begin"),
        (Standing(None, is_busy=True), "wait", "wait"),
        (Standing(None, is_on_page=False), "report", "report"),
        (Standing(None, has_steps=True), "report", "begin"),
        (Standing("failed"), "report", "retry"),
        (Standing("abandoned"), "report", "retry"),
        (Standing("step_limit"), "report", "retry"),
        (Standing("failed", ends_chat=False), "report", "report"),
        (Standing("paused"), "report", "report"),
        (Standing("running", is_busy=True), "report", "report"),
        (Standing("stopped"), "report", "report"),
        (Standing("length"), "report", "report"),
        (Standing("completed", lacks_variant=True), "regenerate", "regenerate"),
        (Standing("failed", is_own=True), "repeat", "repeat"),
        (Standing("paused", has_next_form=True, has_old_form=True), "reopen", "reopen"),
        (Standing("failed", has_old_form=True), "report", "report"),
    ],
)
def test_h11_what_a_request_for_a_stored_question_gets(
    standing: Standing, for_a_poll: str, for_a_retry: str
) -> None:
    found = [decide(standing, only_waits) for only_waits in (True, False)]
    assert found == [for_a_poll, for_a_retry]


@pytest.mark.parametrize(
    ("parts", "reasons", "ending"),
    [
        ([TEXT], [], "completed"),
        ([TEXT], ["PROHIBITED_CONTENT"], "failed"),
        ([TEXT], ["content-filter"], "failed"),
        ([TEXT], ["model_length"], "length"),
        ([TEXT], ["never_heard"], "failed"),
        ([TEXT], ["never_heard", "stop"], "completed"),
        ([TEXT], ["other"], "failed"),
        ([TEXT], ["eos", "other"], "completed"),
        ([TEXT], ["compaction", "other"], None),
        ([TEXT], ["stop", "OTHER"], "failed"),
        ([TEXT], ["interrupted"], "failed"),
        ([REASONING], ["never_heard"], "failed"),
        ([TEXT, REASONING], ["completed"], "completed"),
        ([TEXT, REASONING], [], None),
        ([TEXT], ["pause_turn"], None),
        ([TEXT], ["tool_calls"], "failed"),
        ([call({})], ["tool_calls"], None),
        ([call({})], ["tool_calls", "max_output_tokens"], "length"),
        ([call({})], ["incomplete", "content_filter"], "failed"),
        ([call('{"order": "A')], ["tool_calls"], "length"),
        ([call('{"order": "A')], [], "length"),
        ([call("{ print(", custom=True)], ["completed"], None),
    ],
)
def test_h11_what_a_response_means(
    parts: list[Any], reasons: list[str], ending: str | None
) -> None:
    assert judge([NewMessage("assistant", parts)], reasons, ()).ending == ending


@pytest.mark.parametrize("arguments", ["{order: 1}", "[1]", '"{}"', "{} {}"])
def test_h11_the_model_hears_of_arguments_that_are_no_json_object(arguments: str) -> None:
    verdict = judge([NewMessage("assistant", [call(arguments)])], ["tool_calls"], ())

    answer, result = verdict.messages
    assert (verdict.ending, answer.parts[0]["input"]) == (None, {})
    assert answer.metadata["broken_arguments"] == {"c": arguments}
    assert "was not run, because its arguments" in result.parts[0]["output"]
    assert result.parts[0]["tool_call_id"] == "c"
    assert result.metadata == {"outcomes": {"c": "rejected"}}


def test_each_finish_reason_has_one_meaning() -> None:
    groups = [{*" ".join(each.values()).split()} for each in FINISH_REASONS.values()]
    assert sum(map(len, groups)) == len(set().union(*groups))


RESULT = NewMessage("tool", [{"type": "tool_result", "tool_call_id": "c", "output": "Paid."}])
SAID = NewMessage("assistant", [TEXT])
PAID = {"type": "tool-pay", "toolCallId": "c", "state": "output-available", "output": "Paid."}


@pytest.mark.parametrize(
    ("messages", "fields", "after_a_stop", "after_a_death"),
    [
        ([], {"ending": "stopped"}, "nothing", "nothing"),
        ([], {}, "refused", "refused"),
        ([RESULT], {}, "results", "results"),
        ([RESULT], {"start": ["d"]}, "refused", "refused"),
        ([RESULT, SAID], {}, "refused", "refused"),
        ([SAID], {"ending": "stopped"}, "seen_text", "refused"),
        ([SAID], {}, "refused", "refused"),
        ([NewMessage("assistant", [PAID])], {}, "refused", "results_in_draft"),
    ],
)
def test_h10_what_is_taken_from_a_writer_whose_turn_has_ended(
    messages: list[NewMessage], fields: Any, after_a_stop: str, after_a_death: str
) -> None:
    writing = read_write(Write("token", Append(messages), **fields))
    found = [classify(writing, ["c"], is_stopped) for is_stopped in (True, False)]
    assert found == [after_a_stop, after_a_death]


@pytest.mark.parametrize("state", get_args(TurnState))
def test_h12_no_worker_is_offered_the_copy_of_a_turn_or_its_waiting_question(state: Any) -> None:
    first, second = Question(1, "A"), Question(3, "B")
    turn = Turn(first, first, state, "token", waiting=(second,), approved=("c",), started=())
    caller = Caller("shop", b"{}", seq=second.seq)
    turn = with_needed_callers(replace(turn, caller=caller, next_caller=caller))
    assert orphan_of(turn, 60) is not None

    copy = turn.as_copy()

    assert orphan_of(copy, 60) is None
    if state not in ("completed", "length", "stopped"):
        assert (copy.is_copy, copy.token, copy.approved) == (True, "", ())
        assert copy.may_have_started("c")


def test_each_waiting_sender_keeps_their_offer_when_one_is_declined() -> None:
    waiting = tuple(Question(seq, f"q{seq}", b"%d" % seq) for seq in (3, 4, 5))
    callers = [Caller("app", b"{}", seq=each.seq) for each in waiting]
    turn = Turn(Question(1, "q"), Question(1, "q"), "completed", waiting=waiting)
    turn = turn.with_callers(callers)
    orphan = orphan_of(turn, 60)

    assert orphan is not None and orphan.caller == callers[0]
    assert [*without_caller(turn, orphan).waiting_callers] == callers[1:]
