"""Which turns a stop ends. No node runs here."""

from typing import Any

import pytest

from context_node.service.answers.ending import stop_rules
from context_node.service.answers.ending.stop_rules import Effect, Named, Stop
from context_node.state.shard.branches import Branch
from context_node.state.shard.turns import Caller, Question
from support.turn_rules.values import B, asked, turn

OWNER = ""
ANNS, BOBS, OWNERS = asked(3, "ann"), asked(4, "bob"), asked(5)


def effect(stop: Stop, asker: str = OWNER, **fields: Any) -> Effect:
    """The question is passed only if the rule asks for it, as the leader does."""
    newest = turn(**{"draft_seq": 2, **fields})
    question = asked(1, asker) if stop_rules.needs_question(newest, stop) else None
    return stop_rules.decide(newest, stop, question)


@pytest.mark.parametrize(
    ("user", "asker", "waiting", "ends_newest", "dropped"),
    [
        (None, "ann", [ANNS, BOBS], True, [3, 4]),
        ("ann", "ann", [ANNS, BOBS], True, [3]),
        ("ann", "bob", [ANNS, BOBS], False, [3]),
        ("ann", OWNER, [], False, []),
        (OWNER, OWNER, [ANNS, OWNERS], True, [5]),
        (OWNER, "ann", [BOBS], True, []),
        (OWNER, "ann", [BOBS, OWNERS], False, [5]),
    ],
)
def test_h10_only_the_owner_stops_the_answer_of_another_and_nobody_their_question(
    user: str | None, asker: str, waiting: Any, ends_newest: bool, dropped: list[int]
) -> None:
    found = effect(Stop(user, None, waiting), asker)

    assert found == Effect(ends_newest, dropped, forgets_writer=False)
    assert found.count == ends_newest + len(dropped)


@pytest.mark.parametrize(
    ("user", "named", "ends_newest", "dropped"),
    [
        (None, Named(), False, []),
        (None, Named(is_in_turn=True), True, []),
        ("bob", Named(is_in_turn=True), False, []),
        (OWNER, Named(), False, []),
        (None, Named(waiting=BOBS), False, [4]),
        ("ann", Named(waiting=BOBS), False, []),
    ],
)
def test_a_stop_that_names_a_message_ends_only_its_turn(
    user: str | None, named: Named, ends_newest: bool, dropped: list[int]
) -> None:
    found = effect(Stop(user, named, [ANNS, BOBS]))
    assert (found.ends_newest, found.dropped) == (ends_newest, dropped)


@pytest.mark.parametrize(
    ("asker", "fields", "ends_newest"),
    [
        ("ann", {"draft_seq": 0}, True),
        ("ann", {"draft_seq": 4}, True),
        ("ann", {"draft_seq": 1}, False),
        ("ann", {"draft_seq": 0, "state": "paused"}, False),
        ("bob", {"draft_seq": 0}, False),
    ],
)
def test_a_stop_of_a_question_also_ends_the_turn_that_is_about_to_read_it(
    asker: str, fields: Any, ends_newest: bool
) -> None:
    stop = Stop(None, Named(waiting=ANNS), [ANNS])
    assert effect(stop, asker, **fields).ends_newest is ends_newest


def test_an_id_that_names_a_message_of_the_turn_and_a_waiting_copy_ends_both() -> None:
    stop = Stop(None, Named(is_in_turn=True, waiting=ANNS), [ANNS])
    assert effect(stop, "bob", draft_seq=0) == Effect(True, [3], forgets_writer=False)


def test_the_stop_of_an_app_reads_no_question_that_may_be_in_the_archive() -> None:
    assert not stop_rules.needs_question(turn(), Stop(None, None))
    assert not stop_rules.needs_question(turn(), Stop(None, Named(is_in_turn=True)))


@pytest.mark.parametrize(
    ("fields", "named", "ends_newest", "forgets_writer"),
    [
        ({"state": "paused"}, None, True, False),
        ({"state": "failed"}, None, False, False),
        ({"state": "abandoned"}, None, False, True),
        ({"state": "abandoned", "token": ""}, None, False, False),
        ({"state": "abandoned", "token": "", "caller": Caller("shop", b"")}, None, False, True),
        ({"state": "abandoned"}, Named(), False, False),
        ({"state": "abandoned", "dropped": (B,)}, Named(), False, True),
    ],
)
def test_h12_a_stop_keeps_an_abandoned_turn_from_going_on(
    fields: Any, named: Named | None, ends_newest: bool, forgets_writer: bool
) -> None:
    assert effect(Stop(None, named), **fields) == Effect(ends_newest, [], forgets_writer)


def test_a_turn_has_the_messages_of_its_branch_from_its_question_on_but_none_that_waits() -> None:
    newest = turn(first=Question(2, "q2"), waiting=(B,))
    branch = Branch([(1, 3), (5, 6)])

    own = [seq for seq in range(1, 8) if stop_rules.is_in_turn(newest, branch, [seq])]

    assert own == [2, 5, 6]
    assert stop_rules.is_in_turn(newest, branch, [4, 5])
