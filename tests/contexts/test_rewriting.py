"""Rewriting a window by hand."""

import pytest

from context_node.state.api.results import Rewritten
from context_node.state.shard.commands import (
    PatchMetadataCommand,
    RebuildWindow,
    Tombstone,
)
from support.contexts.window_messages import (
    RULES,
    Message,
    assistant,
    call,
    result,
    system,
    user,
)
from support.disks.stored_shard import StoredShard, error, two_turns


@pytest.fixture
def shard() -> StoredShard:
    return two_turns()


class TestRange:
    def test_w6_replacing_a_range_keeps_later_messages(self, shard: StoredShard) -> None:
        assert shard.rewrite(assistant(7), covers=(2, 5)) == Rewritten(11)
        window = shard.window()
        assert shard.seqs() == [1, None, 6, 7, 8, 9, 10]
        assert window["messages"][1]["covers"] == [2, 5]
        assert window["segments"] == [
            {"type": "live", "from_seq": 1, "to_seq": 1},
            {"type": "summary", "from_seq": 2, "to_seq": 5},
            {"type": "live", "from_seq": 6, "to_seq": 10},
        ]

    def test_prefix_items_inside_a_range_stay_where_they_are(self, shard: StoredShard) -> None:
        shard.pin(2)
        shard.rewrite(assistant(7), covers=(1, 5))
        assert shard.seqs() == [1, 2, None, 6, 7, 8, 9, 10]
        assert [segment["type"] for segment in shard.window()["segments"]] == [
            "live",
            "summary",
            "live",
        ]

    def test_a_live_message_inside_a_summary_has_its_own_segment(self, shard: StoredShard) -> None:
        shard.pin(5)
        shard.rewrite(assistant(7), covers=(2, 9))
        assert [
            (each["type"], each["from_seq"], each["to_seq"]) for each in shard.window()["segments"]
        ] == [
            ("live", 1, 1),
            ("summary", 2, 4),
            ("live", 5, 5),
            ("summary", 6, 9),
            ("live", 10, 10),
        ]

    def test_system_messages_in_the_replacement_of_a_range_become_user_messages(
        self, shard: StoredShard
    ) -> None:
        shard.rewrite(system(7), covers=(2, 5))
        context = shard.context("c")
        assert context is not None
        assert shard.window()["messages"][1]["role"] == "user"
        assert context.window.prefix_tokens == system().tokens

    def test_an_empty_replacement_removes_a_range(self, shard: StoredShard) -> None:
        shard.rewrite(covers=(2, 5))
        assert shard.seqs() == [1, 6, 7, 8, 9, 10]

    def test_w1_a_window_is_never_left_empty(self) -> None:
        shard = StoredShard()
        shard.put()
        shard.append(user())
        assert error(shard.rewrite(covers=(1, 1)))["field"] == "replacement"

    @pytest.mark.parametrize(
        ("covers", "nearest"),
        [
            ((2, 3), [2, 2]),
            ((4, 5), [5, 5]),
            ((3, 7), [3, 6]),
            ((5, 11), [5, 10]),
            ((0, 2), [1, 2]),
            ((6, 5), [5, 6]),
            ((11, 12), [10, 10]),
        ],
    )
    def test_w2_an_invalid_range_is_refused_with_the_nearest_valid_one(
        self, shard: StoredShard, covers: tuple[int, int], nearest: list[int]
    ) -> None:
        details = error(shard.rewrite(assistant(), covers=covers))
        assert (details["field"], details["nearest"]) == ("covers", nearest)
        assert isinstance(shard.rewrite(assistant(), covers=(nearest[0], nearest[1])), Rewritten)

    def test_a_range_inside_a_unit_grows_to_the_whole_unit(self, shard: StoredShard) -> None:
        assert error(shard.rewrite(assistant(), covers=(3, 3)))["nearest"] == [3, 4]

    def test_an_empty_history_has_no_valid_range(self) -> None:
        shard = StoredShard()
        shard.put()
        assert error(shard.rewrite(assistant(), covers=(1, 1)))["nearest"] is None

    def test_a_range_must_not_split_an_earlier_summary(self, shard: StoredShard) -> None:
        shard.rewrite(assistant(), covers=(2, 5))
        assert error(shard.rewrite(assistant(), covers=(4, 8)))["nearest"] in ([2, 8], [6, 8])
        assert isinstance(shard.rewrite(assistant(), covers=(2, 8)), Rewritten)

    def test_w2_a_range_must_not_contain_a_waiting_call(self, shard: StoredShard) -> None:
        shard.append(call("c"))
        assert error(shard.rewrite(assistant(), covers=(9, 11)))["nearest"] == [9, 10]

    def test_evicted_messages_count_as_covered(self, shard: StoredShard) -> None:
        shard.put(token_budget=60)
        assert shard.seqs() == [1, 6, 9, 10]
        assert isinstance(shard.rewrite(assistant(), covers=(2, 5)), Rewritten)
        assert shard.seqs() == [1, None, 6, 9, 10]

    def test_w6_only_an_earlier_rewrite_by_hand_conflicts_with_a_range(
        self, shard: StoredShard
    ) -> None:
        seen = 10
        shard.append(user())
        shard.put(token_budget=90)
        assert isinstance(shard.rewrite(assistant(), covers=(9, 9), if_version=seen), Rewritten)
        assert (
            error(shard.rewrite(assistant(), covers=(9, 9), if_version=seen), "version_conflict")[
                "last_seq"
            ]
            == 11
        )
        shard.pin(10)
        assert error(
            shard.rewrite(assistant(), covers=(10, 11), if_version=seen), "version_conflict"
        )
        assert error(
            shard.rewrite(assistant(), covers=(11, 11), if_version=999), "version_conflict"
        )

    def test_a_replacement_must_contain_both_calls_and_results(self, shard: StoredShard) -> None:
        assert error(shard.rewrite(call("x"), covers=(2, 5)))["field"] == "replacement"
        assert error(shard.rewrite(result("x"), covers=(2, 5)))["field"] == "replacement"
        assert (
            error(shard.rewrite(call("x"), assistant(), result("x"), covers=(2, 5)))["field"]
            == "replacement"
        )
        assert isinstance(shard.rewrite(call("x"), result("x"), covers=(2, 5)), Rewritten)

    def test_a_replacement_must_not_answer_calls_outside_it(self) -> None:
        shard = StoredShard()
        shard.put()
        for message in (user(), call("a"), call("b"), result("b")):
            shard.append(message)
        ended = Message("assistant", (("ui", "a", "output-available", 5),))
        assert error(shard.rewrite(ended, covers=(3, 4)))["field"] == "replacement"

    def test_a_replacement_does_not_replace_markers_outside_it(self) -> None:
        shard = StoredShard()
        shard.put()
        for message in (user(), call("a"), user(), assistant(), user()):
            shard.append(message)
        ended = Message("assistant", (("ui", "a", "output-available", 5),))
        assert isinstance(shard.rewrite(ended, covers=(4, 4)), Rewritten)
        assert shard.seqs() == [1, 2, None, 3, None, 5]
        shard.append(result("a"))
        assert shard.seqs() == [1, 2, 6, 3, None, 5]

    def test_a_rewrite_above_the_budget_is_refused(self, shard: StoredShard) -> None:
        details = error(shard.rewrite(assistant(990), covers=(2, 5)))
        assert details["token_budget"] == 1_000 and details["tokens"] > 1_000

    def test_summaries_can_be_evicted(self, shard: StoredShard) -> None:
        shard.rewrite(assistant(50), covers=(2, 5))
        shard.put(token_budget=60)
        assert shard.seqs() == [1, 6, 9, 10]


class TestWhole:
    def test_it_replaces_all_but_the_pinned_prefix(self, shard: StoredShard) -> None:
        shard.rewrite(user(7), assistant(7))
        assert shard.seqs() == [1, None, None]
        assert shard.window()["messages"][1]["covers"] == [1, 10]

    def test_w6_through_seq_keeps_later_messages(self, shard: StoredShard) -> None:
        shard.rewrite(user(7), through_seq=5)
        assert shard.seqs() == [1, None, 6, 7, 8, 9, 10]

    def test_a_through_seq_that_splits_a_unit_is_refused_with_a_valid_one(
        self, shard: StoredShard
    ) -> None:
        assert error(shard.rewrite(user(7), through_seq=3))["nearest"] in (2, 4)
        assert error(shard.rewrite(user(7), through_seq=11))["nearest"] == 10

    def test_if_version_is_strict(self, shard: StoredShard) -> None:
        assert error(shard.rewrite(user(7), if_version=9), "version_conflict") == {
            "version": 10,
            "last_seq": 10,
        }
        assert isinstance(shard.rewrite(user(7), if_version=10), Rewritten)

    def test_system_messages_of_the_replacement_replace_the_old_ones(
        self, shard: StoredShard
    ) -> None:
        shard.rewrite(system(8), user(7), replace_system=True)
        messages = shard.window()["messages"]
        assert [(message["seq"], message["role"]) for message in messages] == [
            (None, "system"),
            (None, "user"),
        ]
        shard.put(token_budget=20)
        shard.append(user(12))
        assert shard.window()["messages"][0]["role"] == "system", "W3"

    def test_w3_without_being_asked_a_replacement_keeps_the_system_messages(
        self, shard: StoredShard
    ) -> None:
        other = Message("system", (("text", 4), ("opaque", 4)))
        shard.rewrite(system(8), other, assistant(7))
        messages = shard.window()["messages"]
        assert [(message["seq"], message["role"]) for message in messages] == [
            (1, "system"),
            (None, "user"),
            (None, "assistant"),
        ], "a system message that stays is not repeated; others become user messages"

    def test_w2_waiting_calls_stay_unless_the_replacement_contains_them(
        self, shard: StoredShard
    ) -> None:
        shard.append(call("c"))
        shard.rewrite(user(7))
        assert shard.seqs() == [1, None, 11]
        shard.rewrite(user(7), call("c"))
        assert shard.seqs() == [1, None, None]
        shard.append(result("c"))
        shard.append(user())
        assert shard.seqs() == [1, None, None, 12, 13]

    def test_an_empty_replacement_must_leave_more_than_system_messages(
        self, shard: StoredShard
    ) -> None:
        error(shard.rewrite())
        error(shard.rewrite(system(9), replace_system=True))
        shard.pin(2)
        assert isinstance(shard.rewrite(), Rewritten)
        assert shard.seqs() == [1, 2]

    def test_a_window_can_be_seeded_before_the_first_message(self) -> None:
        shard = StoredShard()
        shard.put()
        shard.rewrite(user(7))
        shard.append(user())
        assert shard.seqs() == [None, 1]
        assert shard.window()["messages"][0]["covers"] == [0, 0]
        assert shard.window()["segments"] == [{"type": "live", "from_seq": 1, "to_seq": 1}]


class TestRebuild:
    def test_evicted_messages_come_back(self, shard: StoredShard) -> None:
        shard.put(token_budget=60)
        shard.put(token_budget=1_000)
        assert shard.seqs() == [1, 6, 9, 10]
        assert shard.rebuild() == Rewritten(12)
        assert shard.seqs() == list(range(1, 11))
        assert shard.window()["stable_through_seq"] == 10

    def test_w6_messages_newer_than_the_read_stay(self, shard: StoredShard) -> None:
        shard.append(user())
        shard.append(call("w"))
        command = RebuildWindow("c", shard.at_ms, RULES, (), 10)
        assert shard.apply(command)[0] == Rewritten(13)
        assert shard.seqs() == [1, 11, 12]

    def test_w1_it_stays_within_the_budget_and_keeps_pins(self, shard: StoredShard) -> None:
        shard.pin(3)
        shard.put(token_budget=80)
        shard.rebuild()
        window = shard.window()
        assert not window["over_budget"] and {1, 3, 4, 10} <= set(shard.seqs())

    def test_w3_it_keeps_a_pinned_result_that_came_late(self) -> None:
        shard = StoredShard()
        shard.put()
        for message in (call("a"), user(), result("a", pinned=True)):
            shard.append(message)
        shard.put(token_budget=40)
        shard.rebuild()
        assert shard.seqs() == [1, 3, 2]

    def test_w2_a_waiting_call_outside_the_read_stays(self, shard: StoredShard) -> None:
        shard.append(call("w"))
        shard.apply(RebuildWindow("c", shard.at_ms, RULES, (), 11))
        assert shard.seqs() == [1, 11]


def test_an_if_version_before_the_remembered_rewrites_is_a_conflict(
    shard: StoredShard,
) -> None:
    for _ in range(130):
        shard.pin(5)
        shard.pin(5, pinned=False)
    assert error(shard.rewrite(assistant(), covers=(2, 4), if_version=10), "version_conflict")
    assert isinstance(shard.rewrite(assistant(), covers=(2, 4), if_version=250), Rewritten)


def test_a_rewrite_by_hand_stands_until_the_next_append(shard: StoredShard) -> None:
    shard.put(token_budget=120)
    shard.rewrite(assistant(60), assistant(40))
    before = shard.window()
    assert before["used_tokens"] > 0.7 * 120
    shard.apply(PatchMetadataCommand("c", shard.at_ms, RULES, b'{"a":1}'))
    shard.apply(Tombstone("c", shard.at_ms, RULES))
    shard.put()
    assert shard.window() == before
    shard.append(user())
    assert shard.window()["used_tokens"] < 0.7 * 120


def test_a_window_that_was_sent_back_leaves_before_newer_turns() -> None:
    shard = StoredShard()
    shard.put(token_budget=400, trigger_ratio=1.0, target_ratio=0.9)
    shard.append(system(), user())
    turns = [message for _ in range(5) for message in (user(20), assistant(20))]
    shard.rewrite(system(8), *turns, replace_system=True)
    for last_seq in range(4, 24, 2):
        shard.append(user(20), assistant(20))
        sent = shard.window()["messages"][1:]
        seqs = [each["seq"] for each in sent if not each["metadata"].get("notes")]
        assert None not in seqs or seqs[2 - last_seq :] == list(range(3, last_seq + 1))
        assert len(seqs) % 2 == 0
    assert None not in seqs


def test_the_window_of_a_version_counts_for_the_next_flush(shard: StoredShard) -> None:
    shard.flush()
    shard.rewrite(assistant(7), covers=(2, 5))

    changes = shard.machine.changes
    assert changes.pending_bytes == len(changes.rewrites[0][2]) > 0
