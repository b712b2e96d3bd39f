"""Limits for messages that are never evicted (S1, S2): one client must not make a context expensive
for all."""

from typing import Any

import pytest

from context_node.state.api.results import Appended, CommandResult, ErrorResult
from context_node.state.apply.checks import WAITING_CALLS_MAX
from context_node.state.apply.machine import Machine
from context_node.state.shard.commands import NEWEST_RULES, AppendMessages, Defaults, Rules
from context_node.state.window.fitting import STUCK_MAX, fit
from context_windows.compaction import shrinking
from context_windows.compaction.plan import WINDOW_BYTES_MAX, Plan, Strategy
from context_windows.compaction.revisions import REVISION
from context_windows.preparation.new_messages import NewMessage
from context_windows.preparation.prepared_messages import prepare_message

RULES = NEWEST_RULES


def append(
    machine: Machine, index: int, *messages: NewMessage, rules: Rules = RULES
) -> CommandResult:
    prepared_messages = tuple(
        prepare_message(message, [1] * len(message.parts)) for message in messages
    )
    return machine.apply(
        index,
        AppendMessages(
            "a",
            index,
            rules,
            prepared_messages,
            len(prepared_messages) > 1,
            create=Defaults(token_budget=10_000_000),
        ),
    )[0]


def calls(first: int, count: int) -> NewMessage:
    return NewMessage(
        "assistant",
        [
            {"type": "tool_call", "tool_call_id": f"c{first + at}", "name": "f", "input": {}}
            for at in range(count)
        ],
    )


def results(first: int, count: int) -> NewMessage:
    return NewMessage(
        "tool",
        [
            {"type": "tool_result", "tool_call_id": f"c{first + at}", "output": "x"}
            for at in range(count)
        ],
    )


def text(role: str, words: str, **more: Any) -> NewMessage:
    return NewMessage(role, [{"type": "text", "text": words}], **more)


def test_s1_calls_above_the_limit_are_refused_until_results_arrive() -> None:
    machine = Machine()
    for at in range(4):
        assert isinstance(append(machine, at + 1, calls(at * 250, 250)), Appended)
    refused = append(machine, 5, calls(1_000, 1))
    assert (
        isinstance(refused, ErrorResult)
        and refused.code == "unprocessable"
        and refused.details == {"waiting": WAITING_CALLS_MAX}
    )
    assert isinstance(append(machine, 6, results(0, 250)), Appended)
    assert isinstance(append(machine, 7, calls(1_000, 1)), Appended)


def test_s1_a_batch_cannot_exceed_the_limit_of_waiting_calls() -> None:
    machine = Machine()
    assert isinstance(append(machine, 1, *(calls(at * 250, 250) for at in range(5))), ErrorResult)
    assert not machine.contexts, "a refused append creates nothing"
    answered = [each for at in range(5) for each in (calls(at * 250, 250), results(at * 250, 250))]
    assert isinstance(append(machine, 2, *answered), Appended), (
        "calls that are answered in the same batch do not wait"
    )


def test_s1_system_messages_above_the_limit_are_refused() -> None:
    machine, rules = Machine(), Rules(window_items_max=1_200, compaction_revision=REVISION)
    assert isinstance(append(machine, 1, *[text("system", "x")] * 1_000, rules=rules), Appended)
    assert isinstance(append(machine, 2, *[text("system", "x")] * 300, rules=rules), ErrorResult)
    assert isinstance(append(machine, 3, text("user", "still open"), rules=rules), Appended)


@pytest.mark.slow
def test_w1_bytes_limit_a_window_whose_messages_have_no_tokens() -> None:
    """A client's own token_count may be 0, but its text still takes memory and time."""
    machine = Machine()
    for at in range(80):
        append(
            machine,
            at + 1,
            text("user" if at % 2 == 0 else "assistant", "x" * 900_000, token_count=0),
        )
    window = machine.contexts["a"].window
    assert window.size_bytes <= WINDOW_BYTES_MAX
    assert window.size_bytes == sum(len(item.body) for item in window.items)
    assert window.items[-1].seq == 80


def test_s2_a_read_with_a_tiny_budget_scans_the_window_only_a_few_times(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    machine = Machine()
    for at, role in enumerate(["system", "system", "system", "user"]):
        append(machine, at + 1, *[text(role, "x")] * 700)
    scans: list[int] = []
    evict = shrinking.evict
    monkeypatch.setattr(
        shrinking,
        "evict",
        lambda window, *more: scans.append(len(window.items)) or evict(window, *more),
    )
    fitted = fit(machine.contexts["a"].window, Plan(1, 0.7, 0.5, Strategy(), 10_000))
    assert [item.role for item in fitted.items].count("system") == 2_100
    assert len(fitted.items) == 2_101, "the floor: the pinned prefix and the newest unit"
    assert 1 <= len(scans) <= 4 * STUCK_MAX
