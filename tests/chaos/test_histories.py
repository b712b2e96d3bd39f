"""The checkers of client histories accept correct histories and find each kind of violation:
examples by hand."""

from dataclasses import replace

import pytest

from support.fault_runs.histories import (
    Append,
    LogOperation,
    Mark,
    Read,
    Rule,
    Seen,
    Tail,
    by_context,
    check_log,
)
from support.fault_runs.history_checks import assert_smallest, numbered, op, rules, with_final_read
from support.fault_runs.linearizability import (
    Get,
    KvModel,
    LogModel,
    Outcome,
    Put,
    Swap,
    check_linearizable,
)

pytestmark = pytest.mark.slow

# --- registers --------------------------------------------------------------------------------

GOOD_REGISTERS = {
    "no operations": [],
    "one after another": [op(1, 0, 1, Put("x", "a"), True), op(2, 2, 3, Get("x"), "a")],
    "a read during a write sees the old value": [
        op(1, 0, 10, Put("x", "a"), True),
        op(2, 2, 3, Get("x"), ""),
    ],
    "a read during a write sees the new value": [
        op(1, 0, 10, Put("x", "a"), True),
        op(2, 2, 3, Get("x"), "a"),
    ],
    "a call at the time of a return may come first": [
        op(1, 0, 5, Put("x", "a"), True),
        op(2, 5, 6, Get("x"), ""),
    ],
    "a timed-out write that took effect late": [
        op(1, 0, None, Put("x", "a")),
        op(2, 10, 11, Get("x"), ""),
        op(2, 20, 21, Get("x"), "a"),
    ],
    "a timed-out write that never took effect": [
        op(1, 0, None, Put("x", "a")),
        op(2, 10, 11, Get("x"), ""),
        op(2, 20, 21, Get("x"), ""),
    ],
    "a timed-out write that took effect after later ones": [
        op(1, 0, None, Put("x", "a")),
        op(2, 10, 11, Put("x", "b"), True),
        op(2, 20, 21, Get("x"), "b"),
        op(2, 30, 31, Get("x"), "a"),
    ],
    "a timed-out swap that can only have failed": [
        op(1, 0, None, Swap("x", "no", "a")),
        op(2, 10, 11, Get("x"), ""),
    ],
    "keys are independent": [
        op(1, 0, 1, Put("x", "a"), True),
        op(1, 2, 3, Get("y"), ""),
        op(1, 4, 5, Get("x"), "a"),
    ],
    "of two swaps one fails": [
        op(1, 0, 9, Swap("x", "", "a"), True),
        op(2, 1, 8, Swap("x", "", "b"), False),
    ],
}

BAD_REGISTERS = {
    "a stale read": (
        [op(1, 0, 1, Put("x", "a"), True), op(2, 2, 3, Get("x"), ""), op(2, 4, 5, Get("x"), "a")],
        2,
    ),
    "a lost update": (
        [
            op(1, 0, 9, Swap("x", "", "a"), True),
            op(2, 1, 8, Swap("x", "", "b"), True),
            op(1, 20, 21, Get("x"), "b"),
        ],
        2,
    ),
    "a value that was never written": ([op(1, 0, 1, Get("x"), "a")], 1),
    "a value before its write was called": (
        [op(1, 0, 1, Get("x"), "a"), op(1, 2, 3, Put("x", "a"), True)],
        1,
    ),
    "two reads during a write go back": (
        [
            op(1, 0, 100, Put("x", "a"), True),
            op(2, 10, 20, Get("x"), "a"),
            op(3, 30, 40, Get("x"), ""),
        ],
        3,
    ),
    "a timed-out write was seen and is gone": (
        [op(1, 0, None, Put("x", "a")), op(2, 10, 11, Get("x"), "a"), op(3, 20, 21, Get("x"), "")],
        3,
    ),
    "a timed-out write took effect twice": (
        [
            op(1, 0, None, Put("x", "a")),
            op(2, 10, 11, Get("x"), "a"),
            op(2, 12, 13, Put("x", "b"), True),
            op(2, 14, 15, Get("x"), "a"),
        ],
        4,
    ),
}


@pytest.mark.parametrize("name", GOOD_REGISTERS)
def test_a_linearizable_history_is_accepted(name: str) -> None:
    assert check_linearizable(GOOD_REGISTERS[name], KvModel()).ok


@pytest.mark.parametrize("name", BAD_REGISTERS)
def test_a_history_that_is_not_linearizable_fails_with_its_smallest_prefix(name: str) -> None:
    operations, prefix_length = BAD_REGISTERS[name]
    verdict = check_linearizable(operations, KvModel())
    assert verdict.outcome is Outcome.NOT_OK
    assert len(verdict.prefix) == prefix_length
    assert verdict.explanation.startswith("no order explains client")
    assert_smallest(verdict.prefix, KvModel())


def test_the_prefix_contains_no_later_responses() -> None:
    slow, stale = op(1, 0, 100, Put("x", "a"), True), op(3, 30, 40, Get("x"), "")
    verdict = check_linearizable(
        [slow, op(2, 10, 20, Get("x"), "a"), stale, op(2, 50, 60, Get("x"), "zzz")], KvModel()
    )
    assert verdict.prefix == (
        replace(slow, returned_at=None, output=Mark.UNKNOWN),
        op(2, 10, 20, Get("x"), "a"),
        stale,
    )
    assert str(stale) in verdict.explanation


def test_a_search_that_reaches_its_limit_is_undecided_unless_another_key_fails() -> None:
    hard = [
        op(client, client, 1000 + client, Put("x", str(client)), True) for client in range(12)
    ] + [op(99, 2000, 2001, Get("x"), "no")]
    verdict = check_linearizable(hard, KvModel(), steps_max=500)
    assert verdict.outcome is Outcome.UNDECIDED
    assert "500" in verdict.explanation
    assert not verdict.ok
    assert (
        check_linearizable([*hard, op(1, 0, 1, Get("y"), "a")], KvModel(), steps_max=500).outcome
        is Outcome.NOT_OK
    )


def test_a_long_history_needs_no_recursion() -> None:
    operations = [op(1, 10 * i, 10 * i + 25, Append(str(i)), i + 1) for i in range(5_000)]
    assert check_linearizable(operations, LogModel()).ok


def test_timed_out_appends_without_effect_cost_no_search() -> None:
    operations: list[LogOperation] = []
    for i in range(200):
        operations += [
            op(1, 10 * i, None, Append(f"unknown-{i}")),
            op(2, 10 * i + 1, 10 * i + 2, Append(f"known-{i}"), i + 1),
        ]
    verdict = check_linearizable(operations, LogModel())
    assert verdict.ok
    assert verdict.steps == 200


def test_an_operation_has_a_response_exactly_if_it_returned() -> None:
    for returned_at, output in ((5, Mark.UNKNOWN), (None, 1), (-1, 1)):
        with pytest.raises(ValueError):
            op(1, 0, returned_at, Append("a"), output)


# --- logs -------------------------------------------------------------------------------------

A1, B2 = op(1, 0, 1, Append("a"), 1), op(1, 2, 3, Append("b"), 2)
LOST_AGAIN = [A1, op(2, 2, None, Append("b")), op(3, 10, 11, Read(), 2), op(4, 20, 21, Read(), 1)]

GOOD_LOGS: dict[str, tuple[list[LogOperation], list[str]]] = {
    "no operations": ([], []),
    "one after another": (
        [A1, B2, op(1, 4, 5, Read(), 2), op(1, 6, 7, Tail(1), Seen(("b",), 2))],
        ["a", "b"],
    ),
    "overlapping appends in either order": (
        [op(1, 0, 9, Append("a"), 2), op(2, 1, 8, Append("b"), 1)],
        ["b", "a"],
    ),
    "a read during an append sees it": (
        [op(1, 0, 9, Append("a"), 1), op(2, 1, 2, Tail(9), Seen(("a",), 1))],
        ["a"],
    ),
    "a read during an append misses it": (
        [op(1, 0, 9, Append("a"), 1), op(2, 1, 2, Tail(9), Seen((), 0))],
        ["a"],
    ),
    "two overlapping reads go back": (
        [op(1, 0, 9, Append("a"), 1), op(2, 1, 4, Read(), 1), op(3, 3, 5, Read(), 0)],
        ["a"],
    ),
    "a call at the time of a return may come first": (
        [op(1, 0, 5, Append("a"), 2), op(2, 5, 6, Append("b"), 1)],
        ["b", "a"],
    ),
    "timed out and late": (
        [op(1, 0, None, Append("a")), op(2, 9, 10, Read(), 0), op(2, 20, 21, Read(), 1)],
        ["a"],
    ),
    "timed out and without effect": ([op(1, 0, None, Append("a")), op(2, 9, 10, Read(), 0)], []),
    "timed out and behind one that was called later": (
        [op(1, 0, None, Append("a")), op(2, 9, 10, Append("b"), 1)],
        ["b", "a"],
    ),
    "a retry gets the same seq": ([A1, B2, op(1, 4, 5, Append("a"), 1)], ["a", "b"]),
    "a retry after no response": (
        [op(1, 0, None, Append("a")), op(2, 1, 2, Append("b"), 1), op(1, 4, 5, Append("a"), 2)],
        ["b", "a"],
    ),
    "a retry before the first try took effect": (
        [op(1, 0, None, Append("a")), op(1, 4, 5, Append("a"), 1), B2],
        ["a", "b"],
    ),
    "refused and absent": ([op(1, 0, 1, Append("a"), Mark.REFUSED), op(1, 2, 3, Read(), 0)], []),
    "refused, then accepted": (
        [op(1, 0, 1, Append("a"), Mark.REFUSED), op(1, 2, 3, Append("a"), 1)],
        ["a"],
    ),
    "refused while an earlier try is pending": (
        [op(1, 0, None, Append("a")), op(1, 2, 3, Append("a"), Mark.REFUSED)],
        ["a"],
    ),
    "a refused read": ([A1, op(1, 2, 3, Read(), Mark.REFUSED), op(1, 4, None, Read())], ["a"]),
}

BAD_LOGS: dict[str, tuple[list[LogOperation], list[str], set[str]]] = {
    "an acknowledged message is gone": ([A1], [], {"LOST"}),
    "an acknowledged message is gone and another has its seq": (
        [A1, op(2, 0, None, Append("b"))],
        ["b"],
        {"LOST"},
    ),
    "a message appears twice": ([A1], ["a", "a"], {"DOUBLED"}),
    "a message is at another seq": (
        [op(1, 0, 9, Append("a"), 1), op(2, 0, None, Append("b"))],
        ["b", "a"],
        {"MOVED"},
    ),
    "a retry got another seq": ([A1, B2, op(1, 4, 5, Append("a"), 3)], ["a", "b"], {"MOVED"}),
    "two messages got the same seq": (
        [op(1, 0, 9, Append("a"), 1), op(2, 0, 9, Append("b"), 1)],
        ["a", "b"],
        {"MOVED"},
    ),
    "a message that was never sent": ([A1], ["a", "b"], {"PHANTOM"}),
    "a refused message is in the log": (
        [op(1, 0, 1, Append("a"), Mark.REFUSED)],
        ["a"],
        {"REFUSED"},
    ),
    "seqs against real time": (
        [op(1, 0, 1, Append("a"), 2), op(2, 2, 3, Append("b"), 1)],
        ["b", "a"],
        {"ORDER"},
    ),
    "before a timed-out append was called": (
        [op(1, 0, 1, Append("a"), 2), op(2, 2, None, Append("b"))],
        ["b", "a"],
        {"ORDER"},
    ),
    "before a refused one was called again": (
        [
            op(1, 0, 1, Append("b"), Mark.REFUSED),
            op(1, 2, 3, Append("a"), 2),
            op(2, 4, 5, Append("b"), 1),
        ],
        ["b", "a"],
        {"ORDER"},
    ),
    "a stale read": ([A1, B2, op(2, 4, 5, Read(), 1)], ["a", "b"], {"STALE"}),
    "seqs against real time, and a retry later": (
        [op(1, 0, 1, Append("a"), 2), op(2, 2, 3, Append("b"), 1), op(1, 4, 5, Append("a"), 2)],
        ["b", "a"],
        {"ORDER"},
    ),
    "a stale read before a retry": (
        [A1, op(2, 2, 3, Read(), 0), op(1, 4, 5, Append("a"), 1)],
        ["a"],
        {"STALE"},
    ),
    "a stale tail": ([A1, B2, op(2, 4, 5, Tail(5), Seen(("a",), 1))], ["a", "b"], {"STALE"}),
    "a read of the future": (
        [op(2, 0, 1, Read(), 1), op(1, 2, 3, Append("a"), 1)],
        ["a"],
        {"FUTURE"},
    ),
    "reads go back": (
        [op(1, 0, 100, Append("a"), 1), op(2, 10, 11, Read(), 1), op(3, 20, 21, Read(), 0)],
        ["a"],
        {"BACKWARDS"},
    ),
    "reads of one client go back": (
        [op(1, 0, None, Append("a")), op(2, 10, 11, Read(), 1), op(2, 20, 21, Read(), 0)],
        ["a"],
        {"BACKWARDS"},
    ),
    "a timed-out append was seen and is gone": (LOST_AGAIN, ["a"], {"CONTENT", "BACKWARDS"}),
    "a tail shows another order": (
        [A1, B2, op(1, 4, 5, Tail(2), Seen(("b", "a"), 2))],
        ["a", "b"],
        {"CONTENT"},
    ),
    "a tail shows a message that is not in the log": (
        [A1, op(1, 4, 5, Tail(2), Seen(("x",), 1))],
        ["a"],
        {"CONTENT"},
    ),
    "a tail shows too little": (
        [A1, B2, op(1, 4, 5, Tail(2), Seen(("b",), 2))],
        ["a", "b"],
        {"CONTENT"},
    ),
    "a tail shows too much": (
        [A1, B2, op(1, 4, 5, Tail(1), Seen(("a", "b"), 2))],
        ["a", "b"],
        {"CONTENT"},
    ),
    "a tail shows more than its last seq": (
        [A1, op(1, 4, 5, Tail(2), Seen(("a", "a"), 1))],
        ["a"],
        {"CONTENT"},
    ),
    "a read shows a seq beyond the end": ([A1, op(1, 4, 5, Read(), 2)], ["a"], {"CONTENT"}),
}


@pytest.mark.parametrize("name", GOOD_LOGS)
def test_both_checkers_accept_a_correct_log(name: str) -> None:
    operations, message_ids = GOOD_LOGS[name]
    assert check_log(operations, numbered(message_ids)) == []
    assert check_linearizable(with_final_read(operations, numbered(message_ids)), LogModel()).ok


@pytest.mark.parametrize("name", BAD_LOGS)
def test_both_checkers_refuse_a_wrong_log_and_check_log_names_the_rule(name: str) -> None:
    operations, message_ids, broken = BAD_LOGS[name]
    history = numbered(message_ids)
    assert rules(operations, history) == broken
    verdict = check_linearizable(with_final_read(operations, history), LogModel())
    assert verdict.outcome is Outcome.NOT_OK
    assert_smallest(verdict.prefix, LogModel())


def test_a_hole_between_seqs_is_found() -> None:
    assert rules([A1, op(1, 2, 3, Append("b"), 3)], [(1, "a"), (3, "b")]) == {"HOLE"}
    assert rules([op(1, 0, 1, Append("a"), 2)], [(2, "a")]) == {"HOLE"}
    assert rules(
        [op(1, 0, 9, Append("a"), 1), op(2, 0, 9, Append("b"), 1)], [(1, "a"), (1, "b")]
    ) == {"HOLE"}
    assert "HOLE" in rules([A1, B2], [(2, "b"), (1, "a")])


def test_every_rule_of_check_log_has_an_example_that_breaks_it() -> None:
    elsewhere = {"REPLICAS", "FAULT"}  # the chaos run checks these
    broken = {"HOLE"}.union(*(rules for _, _, rules in BAD_LOGS.values()))
    assert broken == {rule.name for rule in Rule} - elsewhere


def test_a_violation_names_its_operations() -> None:
    stale = op(2, 4, 5, Read(), 1)
    (violation,) = check_log([A1, B2, stale], numbered(["a", "b"]))
    assert violation.operations == (B2, stale)
    assert str(violation).splitlines()[1:] == [f"  {B2}", f"  {stale}"]


def test_contexts_are_checked_separately() -> None:
    operations = [
        op(1, 0, 1, Append("a", "left"), 1),
        op(1, 2, 3, Append("a", "right"), 1),
        op(1, 4, 5, Read("left"), 1),
    ]
    assert check_linearizable(operations, LogModel()).ok
    with pytest.raises(ValueError, match="by_context"):
        check_log(operations, [])
    assert all(check_log(part, [(1, "a")]) == [] for part in by_context(operations).values())
