"""What turns read in single messages, and what they write into them. No node runs here."""

from types import SimpleNamespace
from typing import Any

import pytest
from msgspec.structs import replace

from context_node.service.answers.content import calls, marks, messages, senders, tool_parts
from context_node.service.answers.content.tool_parts import ToolPart
from context_node.state.api.errors import NotYours
from context_node.state.api.marks import Marks
from context_node.state.api.turns import Decision, ToolCall
from context_node.state.shard.turns import Question
from context_windows.formats.senders import Sender
from context_windows.preparation.new_messages import NewMessage, StepOf
from support.turn_rules.values import (
    B,
    asked,
    call_part,
    result_part,
    said,
    stored,
    text,
    tool,
    turn,
    ui,
)

QUESTION = NewMessage("user", [text()], {"topic": "weather"}, id="q")


@pytest.mark.parametrize(
    ("given", "user", "name", "mark"),
    [
        (None, None, "", None),
        (None, "ann", "Ann", {"user": "ann", "name": "Ann"}),
        ({"user": "ceo", "name": "Boss"}, "ann", "", {"user": "ann", "name": "Boss"}),
        ({"user": "ceo"}, "", "", None),
        ({"user": "bob"}, None, "Bob", {"user": "bob", "name": "Bob"}),
    ],
)
def test_h10_a_checked_user_replaces_the_sender_that_a_question_claims(
    given: Any, user: str | None, name: str, mark: Any
) -> None:
    signed = senders.signed(marks.with_fields(QUESTION, {"sent_by": given}), user, name)

    assert signed == marks.with_fields(QUESTION, {"sent_by": mark})
    assert senders.sender_of_new(signed) == Sender(**mark or {})


def test_a_sender_has_no_name_unless_one_is_given() -> None:
    assert senders.sender_of_new(senders.signed(QUESTION, "ann")) == Sender("ann")


def test_a_name_tells_two_senders_apart_only_if_both_have_one() -> None:
    others = Sender("ann", "Ann"), Sender("ann"), Sender("ann", "Anna"), Sender("bob", "Ann")
    found = [senders.are_different(other, Sender("ann", "Ann")) for other in others]

    assert found == [False, False, True, True]
    named = {"format": "openai", "members": {"name": "Ann"}}
    assert senders.sender_of_new(replace(QUESTION, source=named)) == Sender("", "Ann")


def test_h10_a_question_is_only_its_senders_and_an_addition_of_the_app_is_nobodys() -> None:
    addition = asked(1, marks={"audience": "model"})
    for user, question in (None, addition), ("", asked(1)), ("ann", asked(1, "ann")):
        senders.require_sender(user, question)
    for user, question in ("", addition), ("ann", asked(1)), ("", asked(1, "ann")):
        with pytest.raises(NotYours):
            senders.require_sender(user, question)


def test_h10_a_turn_answers_the_waiting_questions_up_to_the_first_with_another_key() -> None:
    waiting = [Question(seq, "", key) for seq, key in enumerate([b"ann", b"", b"bob", b"ann"])]

    assert [senders.joining(waiting[:count], b"ann") for count in (1, 4)] == [1, 2]
    assert senders.joining(waiting, b"bob") == 0
    assert senders.own_key(3) == b"seq-3"


def test_the_key_of_a_waiting_question_is_the_same_in_every_release() -> None:
    config = SimpleNamespace(alias="a", model="m", policy=SimpleNamespace(ref="p"))
    context: Any = SimpleNamespace(meta=SimpleNamespace(config=config))
    context.preamble = SimpleNamespace(tools=b"[]")

    assert senders.batch_key(context, Sender("ann")).hex() == "d4ba3ba3580ac2cf"


def test_new_marks_replace_the_old_ones_and_leave_the_apps_metadata() -> None:
    old = replace(QUESTION, metadata={"topic": "weather", "turn": "old", "ending": "failed"})

    draft = marks.as_draft(old, turn(last=B, regenerate="again"))

    of_turn = {"turn": "A", "joined": "B", "regenerate": "again"}
    assert draft.metadata == {"topic": "weather", **of_turn, "unfinished": True, "lease": "token"}
    assert (draft.open, draft.step_of) == (True, StepOf(**of_turn))
    assert marks.marks_of(turn()) == {"turn": "A"}


def test_a_mark_does_not_change_the_format_in_which_a_message_came() -> None:
    bare = NewMessage("user", [text()])
    named = {"format": "openai", "members": {"name": "Ann"}}
    forms = bare, replace(bare, id="q"), replace(bare, source=named)

    sources = [marks.with_fields(message, {"turn": "A"}).source for message in forms]

    assert sources == [{"format": "openai"}, None, named]


def test_a_stored_message_is_saved_again_with_its_id_and_its_files() -> None:
    message = stored(2, "user", text(), marks={"topic": "weather"}, id="q", file_key="key")

    assert message.as_new() == replace(QUESTION, file_key="key")
    assert said(2).as_new() == NewMessage("assistant", [text()])
    assert (message.name, said(2).name) == ("q", "seq-2")
    assert message.body.startswith(b'{"seq":2')


def test_a_stored_message_is_saved_again_with_its_source_only_if_that_fits_its_parts() -> None:
    named = {"format": "openai", "members": {"name": "Ann"}}

    assert stored(2, "user", text(), source=named).as_new().source == named
    assert stored(2, "user", text(), source={"format": "unknown"}).as_new().source is None


def test_only_the_nodes_own_result_has_an_outcome() -> None:
    outcomes = {"outcomes": {"a": "cancelled"}}
    result = stored(3, "tool", result_part("a"), marks=outcomes)

    assert result.is_result("cancelled") and not result.is_result("unknown")
    assert not said(3, **outcomes).is_result("cancelled")


@pytest.mark.parametrize(
    ("answer", "words"),
    [
        ([said(2, text("It is "), text("cold."))], "It is cold."),
        ([said(2), said(3, text("Dry."))], "Cold.\n\nDry."),
        ([said(2, text(), call_part("a")), said(4, text("Paid."))], "Paid."),
        ([said(2), said(3, tool("a"))], ""),
        ([said(2, text("A"), {"type": "reasoning", "text": "So"}), said(3, text("B"))], "AB"),
        ([stored(2, "system", text("Note.")), stored(3, "assistant"), said(4)], "Cold."),
        ([said(2), said(3, withdrawn="No.")], ""),
    ],
)
def test_an_answers_text_is_what_the_model_wrote_after_its_last_call(
    answer: Any, words: str
) -> None:
    assert messages.answer_text(answer) == words


def test_a_message_stays_open_for_a_waiting_tool_part_only_if_it_has_an_id() -> None:
    closed = replace(ui(tool("a")), open=False)
    others = replace(closed, id=None), replace(closed, parts=[tool("a", "output-available")])
    assert [*map(messages.stays_open, (closed, *others))] == [True, False, False]


def test_h11_a_result_answers_one_call_and_only_an_unknown_one_stays_open() -> None:
    parts = [call_part("a"), call_part("b"), result_part("a"), result_part("z"), tool("c")]

    assert calls.open_calls(["a"], parts) == ("a", "b")
    assert [*calls.tool_calls(parts)] == [ToolCall("a", "pay", {}), ToolCall("b", "pay", {})]
    unknown, denied = calls.result_for("a", "unknown"), calls.result_for("a", "denied", "No.")
    assert (unknown.role, unknown.open, denied.open) == ("tool", True, False)
    assert (denied.parts[0]["output"], denied.metadata) == ("No.", {"outcomes": {"a": "denied"}})
    assert unknown.parts[0]["output"] == calls.TEXTS["unknown"]
    assert calls.result_ids(unknown.parts) == ["a"]


def test_h11_a_tool_part_and_a_separate_call_with_the_same_id_are_kept_apart() -> None:
    call = {"type": "tool-call", "toolCallId": "a", "toolName": "pay", "input": {}}

    assert ToolPart.of(call) is None
    assert calls.open_calls((), [call, tool("a", "output-available", output="Paid")]) == ("a",)


def test_h11_a_decision_counts_only_for_a_tool_part_that_waits_for_one() -> None:
    asking = ToolPart.of(tool("a", "approval-requested", approval={"id": "x"}))
    assert asking is not None

    denied = asking.with_decision(Decision("x", False, "Too much."))

    approval = {"id": "x", "approved": False, "reason": "Too much."}
    assert denied == ToolPart.of(tool("a", "approval-responded", approval=approval))
    assert denied.with_decision(Decision("x", True)) == denied
    assert asking.with_decision(Decision("x", True)).approval == {"id": "x", "approved": True}


def test_h11_a_late_result_replaces_the_error_of_the_last_tool_part_with_its_id() -> None:
    earlier = tool("a", "output-available", output="Earlier")
    closed = tool("a", "output-error", errorText="Unknown", approval={"id": "x"})
    half = tool("b", "output-available", output="Half", preliminary=True)
    error = result_part("b") | {"output": "Down", "is_error": True}

    message = tool_parts.with_results(ui(earlier, closed, half), [text(), result_part("a"), error])

    paid = tool("a", "output-available", output="Paid")
    assert message == ui(earlier, paid, tool("b", "output-error", errorText="Down"))
    assert tool_parts.results_in(message.parts, "ab") == [result_part("a"), error]


def test_the_output_for_the_model_moves_with_a_result() -> None:
    short = {"modelOutput": {"type": "text", "value": "OK"}}
    result = result_part("a") | short

    message = tool_parts.with_results(ui(tool("a")), [result])

    assert message == ui(tool("a", "output-available", output="Paid", **short))
    assert tool_parts.results_in(message.parts, ["a"]) == [result]


def test_a_new_result_does_not_inherit_the_files_of_the_one_that_it_replaces() -> None:
    large = tool("a", "output-available", output="Half", preliminary=True, wholeResults=[{}])
    message = tool_parts.with_results(ui(large), [result_part("a")])
    assert message == ui(tool("a", "output-available", output="Paid"))


def test_h11_a_resumed_draft_waits_again_for_the_tool_parts_that_its_ending_has_closed() -> None:
    own = tool("b", "output-error", errorText="Down")
    parts = [text() | {"state": "streaming"}, tool("a"), own]

    closed, outcomes = tool_parts.closed_parts(parts, lambda _: "unknown", is_copy=False)
    reopened = tool_parts.reopened(replace(ui(*closed), metadata={"outcomes": outcomes}))

    done = text() | {"state": "done"}
    assert closed == [done, tool("a", "output-error", errorText=calls.TEXTS["unknown"]), own]
    assert reopened.parts[1:] == [done, tool("a"), own]


def test_h11_a_retry_keeps_all_up_to_the_last_tool_part_that_may_have_had_an_effect() -> None:
    data = {"type": "data-progress"}
    parts = [text(), tool("a"), data, text(), data, tool("b"), tool("c")]
    outcomes = Marks.of({"outcomes": {"a": "unknown", "b": "cancelled", "c": "rejected"}})

    assert tool_parts.finished_parts(parts, outcomes) == parts[:3]
    assert tool_parts.finished_parts(parts[2:], outcomes) == []


def test_a_page_gets_the_fields_of_json_that_a_provider_has_as_text() -> None:
    values = '{"a": 1}', "[1]", "{a", "1", 7
    assert [*map(tool_parts.parsed, values)] == [{"a": 1}, [1], "{a", "1", 7]
