"""What a withdrawal takes, and which of its calls the model still reads. No node runs here."""

from typing import Any

import pytest
from msgspec.structs import replace

from context_node.service.answers.content import calls
from context_node.service.answers.withdrawals import call_copies, withdrawal_rules
from context_node.state.api.turns import Withdrawing
from context_node.state.shard.branches import Branch
from context_node.state.shard.hiding import Hidden, Hiding
from context_node.state.shard.turns import Question
from context_windows.preparation.new_messages import NewMessage
from support.turn_rules.values import (
    B,
    C,
    asked,
    call_part,
    result_part,
    said,
    seqs,
    stored,
    text,
    tool,
    turn,
)


def test_a_question_is_rejected_if_it_is_named_unless_the_request_says_otherwise() -> None:
    def takes(with_question: bool | None) -> list[bool]:
        how = Withdrawing("No.", with_question)
        return [withdrawal_rules.takes_question(how, named) for named in (asked(1), said(2))]

    assert [*map(takes, (None, True, False))] == [[True, False], [True, True], [False, False]]


def test_a_message_is_marked_once_for_a_reason_and_never_after_its_erasure() -> None:
    erased = stored(2, "assistant", erased=True)
    messages = said(2), said(2, withdrawn="Rude."), said(2, withdrawn="No."), erased

    found = [withdrawal_rules.needs_mark(message, "No.") for message in messages]

    assert found == [True, True, False, False]


@pytest.mark.parametrize(
    ("state", "action"),
    [
        ("running", "interrupt"),
        ("paused", "interrupt"),
        ("abandoned", "forget_writer"),
        ("stopped", "close_draft"),
    ],
)
def test_a_withdrawal_ends_only_the_turn_of_its_own_answer(state: str, action: str) -> None:
    newest = turn(state=state, last_seq=3)

    assert withdrawal_rules.action_for(newest, [said(2), said(3)]) == action
    assert withdrawal_rules.action_for(newest, [said(2)]) == "nothing"


def test_h10_a_rejection_takes_only_the_visible_questions_of_the_same_person() -> None:
    earlier = [
        asked(1, "ann"),
        asked(2, "bob"),
        asked(3),
        asked(4, "ann", hidden=True),
        asked(5, "ann", erased=True),
        asked(6, marks={"sent_by": {"user": "ann"}, "audience": "model"}),
        said(7, sent_by={"user": "ann"}),
    ]
    assert seqs(withdrawal_rules.rejected_with(asked(8, "ann"), earlier)) == [1, 8]


@pytest.mark.parametrize(
    ("between", "later", "unanswered"),
    [
        (said(2, turn="q1"), said(6, turn="q4"), [3]),
        (said(2, turn="q4"), said(6, turn="q4"), [3]),
        (said(2, text("")), said(6, turn="q4"), [1, 2, 3]),
        (said(2, kept=True), said(6, turn="q4"), [1, 2, 3]),
        (stored(2, "assistant", text(), hidden=True), said(6, turn="q4"), [1, 2, 3]),
        (asked(2), said(6, turn="q1"), []),
    ],
)
def test_a_question_is_unanswered_until_a_model_has_said_something_after_it(
    between: Any, later: Any, unanswered: list[int]
) -> None:
    messages = [asked(1), between, asked(3), asked(4), later]
    assert seqs(withdrawal_rules.unanswered(messages, 4, "q4")) == unanswered


@pytest.mark.parametrize(
    ("answer", "has_question", "needs_note"),
    [
        ([], True, False),
        ([said(2), said(3)], True, True),
        ([said(2), said(3)], False, False),
        ([said(2), said(3), said(5)], True, False),
        ([said(4), said(5, tool("a"))], False, True),
    ],
)
def test_the_model_hears_of_a_withdrawn_answer_that_has_calls_or_leaves_a_question_open(
    answer: Any, has_question: bool, needs_note: bool
) -> None:
    found = call_copies.needs_note(answer, Branch([(1, 3)]), has_question=has_question)
    assert found is needs_note


def test_the_calls_of_a_cleared_answer_do_not_come_back() -> None:
    answer = [said(2), said(3), said(4)]
    hidings = [Hiding(cleared=(Hidden(1, seq, 1),)) for seq in (1, 3, 4)]
    assert [seqs(call_copies.uncleared(answer, each)) for each in hidings] == [[2, 3, 4], [4], []]


def test_h11_the_copies_have_each_call_with_a_result_and_no_words() -> None:
    calling = text("Rude."), call_part("a"), call_part("b")
    answer = [
        stored(2, "assistant", *calling, id="m"),
        stored(3, "tool", result_part("a"), file_key="key"),
        said(4),
    ]

    def copy(message: Any) -> NewMessage:
        return replace(message.as_new(), id=f"{message.name}~copy", hidden=True)

    copies = call_copies.without_words(answer, [], copy)

    metadata = {"audience": "model", "kept": True}
    assert copies == [
        NewMessage("assistant", [*calling[1:]], metadata, id="m~copy"),
        NewMessage("tool", [result_part("a")], metadata, id="seq-3~copy", file_key="key"),
        NewMessage("tool", calls.result_for("b", "unknown").parts, metadata),
    ]
    note = NewMessage("system", [text(call_copies.NOTE)], {"kept": True}, id="withdrawn-2")
    assert call_copies.note(call_copies.note_id(answer), 0) == note
    # Another attempt at the answer has brought the first call already.
    rest = call_copies.without_words(answer, [stored(7, "assistant", call_part("a"))], copy)
    assert [each.parts for each in rest] == [[call_part("b")], copies[-1].parts]


@pytest.mark.parametrize(
    ("newest", "ranges", "place"),
    [
        (None, [(1, 4)], "end"),
        (turn(waiting=(B,)), [(1, 4)], "before_turn"),
        (turn(state="paused"), [(1, 4)], "before_turn"),
        (turn(), [(2, 4)], "end"),
        (turn(state="stopped", waiting=(B, C)), [(1, 3)], "before_waiting"),
        (turn(state="stopped", waiting=(B,)), [(1, 2)], "end"),
    ],
)
def test_the_copies_precede_the_open_questions_of_their_branch(
    newest: Any, ranges: Any, place: str
) -> None:
    assert call_copies.place_in(Branch(ranges), newest) == place


@pytest.mark.parametrize(
    ("earlier_seq", "ranges", "is_fork", "has_branched"),
    [
        (None, [(1, 9)], False, False),
        (None, [(1, 9)], True, True),
        (None, [(2, 9)], False, True),
        (1, [(1, 9)], True, False),
        (5, [(1, 2), (4, 9)], False, False),
        (5, [(1, 3), (5, 9)], False, True),
        (5, [(1, 5), (8, 9)], False, True),
    ],
)
def test_only_a_new_branch_or_a_fork_may_lack_copies(
    earlier_seq: int | None, ranges: Any, is_fork: bool, has_branched: bool
) -> None:
    earlier = None if earlier_seq is None else turn(first=Question(earlier_seq, "earlier"))
    new = turn(first=Question(8, "new"))

    found = call_copies.has_branched(new, earlier, Branch(ranges), 9, is_fork=is_fork)

    assert found is has_branched
