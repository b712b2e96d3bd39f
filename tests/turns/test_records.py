"""What becomes of a turn's record and its open calls when it is interrupted. No node runs here."""

from typing import Any

import pytest
from msgspec.structs import replace

from context_node.service.answers.content import calls
from context_node.service.answers.entries import steps
from context_node.service.answers.entries.steps import Change, next_step
from context_node.service.answers.shared import orphans
from context_node.service.answers.shared.orphans import Orphan
from context_node.state.api.answers import LEASE_S
from context_node.state.api.errors import TurnEnded, Unprocessable
from context_node.state.api.marks import Marks
from context_node.state.apply.turns import stop_turn_if_gone
from context_node.state.shard.context import TOMBSTONED, ContextMeta, HistoryMeta
from context_node.state.shard.erasures import Erasure
from context_node.state.shard.hiding import Hidden, Hiding
from context_node.state.shard.open_messages import OpenMessage
from context_node.state.shard.turns import ASKED_MAX, LOST_TOKENS_MAX, Caller, Trial, Turn
from context_windows.preparation.new_messages import NewMessage, StepOf
from support.turn_rules.values import (
    A,
    B,
    C,
    call_part,
    calling,
    result_part,
    said,
    stored,
    text,
    tool,
    turn,
    ui,
)

TEXT = NewMessage("assistant", [text()])
SHOP = Caller("shop", b"{}")


def after_removal(old: Turn | None, erased: int = 0, hidden: int = 0, **fields: Any) -> Turn | None:
    """Return the record after a message of a history of four was erased or hidden."""
    history = HistoryMeta(
        erasures=(Erasure(erased, 1),) if erased else (),
        hiding=Hiding((Hidden(hidden, hidden, 1),)) if hidden else None,
    )
    no_config: Any = None
    meta = ContextMeta(1, no_config, 0, 0, 0, last_seq=4, history=history, turn=old, **fields)
    stop_turn_if_gone(meta, [erased])
    return meta.turn


@pytest.mark.parametrize("state", ["running", "paused"])
@pytest.mark.parametrize(
    ("removal", "is_stopped"),
    [
        ({}, False),
        ({"hidden": 1}, True),
        ({"hidden": 2}, False),
        ({"hidden": 3}, True),
        ({"erased": 2}, True),
        ({"erased": 4}, False),
        ({"erased": 4, "hidden": 1}, True),
        ({"status": TOMBSTONED}, True),
    ],
)
def test_h8_a_turn_stops_if_its_question_or_its_end_is_gone_or_it_has_read_erased_words(
    state: str, removal: Any, is_stopped: bool
) -> None:
    old = turn(state=state, last_seq=3)
    assert after_removal(old, **removal) == replace(old, state="stopped" if is_stopped else state)


def test_h8_no_question_waits_that_is_gone_and_no_ended_turn_keeps_a_closed_draft() -> None:
    running = turn(last_seq=2, draft_seq=2, waiting=(B, C))
    failed = replace(running, state="failed")

    assert after_removal(running, erased=3) == replace(running, waiting=(C,))
    assert after_removal(running, hidden=4) == replace(running, waiting=(B,))
    assert after_removal(failed, hidden=1) == replace(failed, draft_seq=0)


def test_h8_a_stopped_turn_keeps_a_draft_that_is_still_open() -> None:
    running = turn(last_seq=4, draft_seq=4)
    stopped = after_removal(running, hidden=1, opened=[OpenMessage(4, "m", 0)])
    assert stopped == replace(running, state="stopped")


def test_h8_an_erasure_in_a_chat_without_a_turn_makes_none() -> None:
    assert after_removal(None, erased=1) is None


def test_an_ended_turn_takes_no_write_and_says_how_it_has_ended() -> None:
    with pytest.raises(TurnEnded) as refusal:
        next_step(turn(state="abandoned"), [TEXT], Change())
    assert refusal.value.details == {"state": "abandoned"}


def test_a_record_has_a_limit_on_its_lost_writers_and_its_asked_calls() -> None:
    lost, asked = (tuple(map(str, range(count))) for count in (LOST_TOKENS_MAX, ASKED_MAX))

    assert turn(lost_tokens=lost).after("abandon").lost_tokens == (*lost[1:], "token")
    assert turn(token="").after("abandon").lost_tokens == turn().after("stop").lost_tokens == ()
    assert turn(asked=asked, undecided=("a",)).remembering(None).asked == (*asked[1:], "a")


@pytest.mark.parametrize("state", ["completed", "length", "stopped"])
def test_a_backup_keeps_the_record_of_a_turn_that_cannot_go_on(state: str) -> None:
    assert turn(state=state).as_copy() == turn(state=state)


def test_h10_neighbouring_questions_with_one_key_wait_for_one_turn() -> None:
    second, third = replace(B, seq=4), replace(B, seq=6)
    other = replace(C, seq=5)
    assert turn(waiting=(B, second, other, third)).batches == [(B, second), (other,), (third,)]


def test_a_question_keeps_its_request_when_it_waits_for_the_next_turn() -> None:
    callers = [replace(SHOP, seq=question.seq) for question in (B, C)]
    old = turn(waiting=(B, C)).with_callers(callers)

    new = turn().followed_by([C], old)

    assert (new.waiting, new.waiting_callers) == ((C,), (callers[1],))
    assert (new.caller_of((B,)), new.caller_of((B, A, C))) == (None, callers[1])


def test_h11_an_ending_gives_each_open_call_a_result_and_the_cancelled_ones_last() -> None:
    old = turn(calls=("a", "b"), started=("b",))

    step = next_step(old, [replace(calling("c"), open=True)], Change("failed", is_rejected=True))

    own = {"turn": "A"}
    assert [(message.metadata, message.open) for message in step.messages] == [
        (own, False),
        ({"outcomes": {"b": "unknown"}, **own, "lease": "token"}, True),
        ({"outcomes": {"c": "rejected"}, **own}, False),
        ({"outcomes": {"a": "cancelled"}, **own}, False),
        ({**own, "ending": "failed"}, False),
    ]
    assert steps.ending_alone(old, "failed") == step.messages[-1]


def test_h11_a_ui_message_stays_open_for_the_result_of_a_tool_that_was_running() -> None:
    draft = replace(ui(tool("a")), open=False)

    step = next_step(turn(started=("a",)), [draft], Change("failed"))

    (last,) = step.messages
    assert (last.open, Marks.of(last.metadata).lease, step.keeps_draft) == (True, "token", False)


def test_an_ending_notes_its_trial_which_only_a_stopped_draft_can_still_confirm() -> None:
    old, draft = turn(trial=Trial((1,), "", (), 900)), replace(TEXT, open=True)

    failed = next_step(old, [draft], Change("failed", refused="filter"))

    metadata = failed.messages[-1].metadata
    assert metadata["left_out"] == {"seqs": [1], "refused_tokens": 900}
    assert (metadata["refused"], failed.turn.trial) == ("filter", None)
    assert next_step(old, [draft], Change("stopped")).turn.trial == old.trial


def test_a_save_keeps_the_draft_and_a_finished_step_reserves_the_next() -> None:
    marks = {"turn": "A", "unfinished": True, "lease": "token"}
    empty = replace(ui(), window_version=7)

    saved = next_step(turn(), [TEXT, ui(text())], Change())
    finished = next_step(turn(), [TEXT, empty], Change())

    assert (saved.keeps_draft, saved.new_draft, saved.messages[1].metadata) == (True, None, marks)
    assert (len(finished.messages), finished.keeps_draft) == (1, False)
    assert finished.new_draft == replace(ui(), metadata=marks, step_of=StepOf("A"))
    assert next_step(turn(), [empty], Change()).keeps_draft


@pytest.mark.parametrize(
    ("change", "field"),
    [(Change(start=["z"]), "start"), (Change(pause=["z"]), "pause"), (Change(pause=[]), "pause")],
)
def test_h11_a_write_names_only_open_calls_and_does_not_pause_while_one_runs(
    change: Change, field: str
) -> None:
    old = turn(calls=("a",), started=() if change.pause else ("a",))

    with pytest.raises(Unprocessable) as refusal:
        next_step(old, [], change)

    assert refusal.value.details == {"field": field}


def test_h12_another_writer_keeps_a_draft_up_to_its_last_tool_part_that_may_have_run() -> None:
    draft = replace(ui(text(), tool("a"), text(), tool("b")), source={"format": "ai-sdk"})

    kept = steps.finished_part_of(draft, turn(started=("a",)))

    unknown = tool("a", "output-error", errorText=calls.TEXTS["unknown"])
    assert (kept.parts, kept.source) == (ui(text(), unknown).parts, None)
    assert steps.finished_part_of(draft, turn()) == replace(ui(), open=False)
    streaming = ui(tool("a", "input-streaming"))
    assert steps.finished_part_of(streaming, turn(started=None)) == replace(ui(), open=False)
    assert steps.finished_part_of(TEXT, turn()) == NewMessage("assistant", [text("")])


@pytest.mark.parametrize(
    ("fields", "uncertain"),
    [
        ({"started": ("b",)}, {"look", "pay"}),
        ({"started": ()}, {"look"}),
        ({"started": None}, {"look", "pay"}),
        ({"started": None, "state": "abandoned"}, {"look"}),
        ({"started": None, "draft_seq": 5}, {"look", "pay", "send"}),
    ],
)
def test_h12_a_tool_is_uncertain_if_its_outcome_is_unknown_or_it_may_be_running(
    fields: Any, uncertain: set[str]
) -> None:
    unknown = stored(3, "tool", result_part("a"), marks={"outcomes": {"a": "unknown"}})
    sending = said(5, tool("c", type="tool-send"))
    messages = [said(2, call_part("a", "look")), unknown, said(4, call_part("b")), sending]

    assert orphans.uncertain_tools(messages, turn(calls=("b",), **fields)) == uncertain


def test_h12_a_call_that_is_not_among_the_messages_counts_as_a_tool_without_a_name() -> None:
    unknown = stored(3, "tool", result_part("a"), marks={"outcomes": {"a": "unknown"}})

    assert orphans.uncertain_tools([unknown], turn()) == {""}
    assert orphans.uncertain_tools([], turn(calls=("a",), started=None)) == {""}


def test_h12_an_orphan_says_whose_it_is_and_whether_it_waits() -> None:
    waiting = replace(SHOP, seq=B.seq)
    ended = turn(state="completed", caller=SHOP, waiting=(B,), next_caller=waiting)

    assert orphans.orphan_of(turn(caller=SHOP), 60) == Orphan(SHOP, A.seq, is_waiting=False)
    assert orphans.orphan_of(ended, 60) == Orphan(waiting, B.seq, is_waiting=True)
    assert orphans.orphan_of(turn(state="failed", caller=SHOP), 60) is None
    assert orphans.patience_s(ended, is_offered=True) == LEASE_S
    assert orphans.with_needed_callers(turn(caller=SHOP)).caller == SHOP
