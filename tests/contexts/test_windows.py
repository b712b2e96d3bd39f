"""The contents of a window: what stays together, and what leaves first."""

import pytest

from context_node.state.api.results import Appended
from context_node.state.shard.commands import Defaults, Rules
from context_windows.compaction.revisions import REVISION
from support.contexts.window_messages import (
    Message,
    assistant,
    call,
    reasoning,
    result,
    system,
    user,
)
from support.disks.stored_shard import StoredShard, fill

MARK = None
"""The seq of a marker in the JSON of a window."""


class TestUnits:
    def test_w2_reasoning_leaves_with_the_next_message_of_its_role(
        self, shard: StoredShard
    ) -> None:
        fill(shard, user(), reasoning(), assistant(), user(), assistant())
        shard.put(token_budget=30, trigger_ratio=0.9, target_ratio=0.8)
        assert shard.seqs() == [4, 5]

    def test_w2_a_pair_leaves_together(self, shard: StoredShard) -> None:
        fill(
            shard,
            user(10),
            call("a"),
            assistant(10),
            result("a"),
            assistant(10),
            token_budget=1_000,
        )
        # All messages are one turn, and its question is floor. The call and its late result leave
        # together.
        shard.put(token_budget=40, trigger_ratio=1.0, target_ratio=0.9)
        assert 2 not in shard.seqs() and 4 not in shard.seqs()

    def test_a_user_message_with_only_results_starts_no_turn(self, shard: StoredShard) -> None:
        fill(
            shard,
            user(10),
            call("a"),
            Message("user", (("result", "a", 6),)),
            assistant(10),
            user(10),
            token_budget=1_000,
        )
        shard.put(token_budget=45, trigger_ratio=0.9, target_ratio=0.8)
        assert shard.seqs() == [1, 4, 5], "the question and the last answer of one turn"

    def test_a_turn_never_starts_inside_a_unit(self, shard: StoredShard) -> None:
        # The reasoning belongs to message 3, so message 2 is inside their unit and in their turn.
        fill(
            shard,
            reasoning(10),
            user(10),
            assistant(10),
            user(10),
            assistant(10),
            token_budget=1_000,
        )
        shard.put(token_budget=42, trigger_ratio=0.9, target_ratio=0.75)
        assert shard.seqs() == [4, 5]

    def test_earlier_turns_leave_whole_and_oldest_first(self, shard: StoredShard) -> None:
        fill(
            shard,
            user(10),
            assistant(10),
            user(10),
            assistant(10),
            user(10),
            assistant(10),
            token_budget=60,
        )
        # 50 tokens are above the trigger of 0.7 · 60. Without the first turn 30 are left, the
        # target.
        assert shard.seqs() == [3, 4, 5, 6]

    def test_summaries_leave_after_earlier_turns_and_before_the_last(
        self, shard: StoredShard
    ) -> None:
        fill(
            shard,
            user(10),
            assistant(10),
            user(10),
            assistant(10),
            user(10),
            assistant(10),
            assistant(10),
            token_budget=1_000,
        )
        shard.rewrite(assistant(10), covers=(3, 4))
        shard.put(token_budget=60, trigger_ratio=0.9, target_ratio=0.7)
        assert shard.seqs() == [None, 5, 6, 7]
        shard.put(token_budget=44)
        assert shard.seqs() == [5, 6, 7]


class TestFloor:
    def test_w3_system_and_pinned_messages_never_leave(self, shard: StoredShard) -> None:
        fill(
            shard,
            system(6),
            user(10, pinned=True),
            *[assistant(10) for _ in range(20)],
            token_budget=60,
        )
        assert shard.seqs()[:2] == [1, 2]

    def test_a_later_system_message_leaves_with_its_turn(self, shard: StoredShard) -> None:
        turn = (user(10), system(10), assistant(10))
        fill(shard, system(10), system(10), *turn * 6, token_budget=120)
        assert shard.seqs() == [1, 2, *range(15, 21)]
        shard.pin(19)
        for message in turn * 2:
            shard.append(message)
        assert shard.seqs() == [1, 2, 19, 21, *range(23, 27)]

    def test_w3_a_pin_holds_its_whole_unit(self, shard: StoredShard) -> None:
        fill(
            shard,
            user(10),
            call("a"),
            result("a", pinned=True),
            *[user(10) for _ in range(10)],
            token_budget=80,
        )
        assert {2, 3} <= set(shard.seqs())
        assert shard.context("c").window.prefix_tokens == 20  # type: ignore[union-attr]

    def test_w2_a_waiting_call_stays(self, shard: StoredShard) -> None:
        fill(
            shard,
            user(10),
            call("a"),
            *[result("b") for _ in range(3)],
            *[system(20) for _ in range(5)],
            token_budget=100,
        )
        assert 2 in shard.seqs()

    def test_w1_the_question_stays_even_above_the_budget(self, shard: StoredShard) -> None:
        fill(
            shard,
            user(20),
            *[
                message
                for n in range(8)
                for message in (call(f"x{n}", tokens=9), result(f"x{n}", tokens=9))
            ],
            token_budget=90,
        )
        assert shard.seqs()[0] == 1
        shard.append(assistant(80))
        assert shard.seqs() == [1, 18]
        assert shard.window()["over_budget_reason"] == "question"

    def test_a_summary_stays_in_place_of_the_question(self, shard: StoredShard) -> None:
        fill(shard, user(10), assistant(10), token_budget=60)
        shard.rewrite(user(20), covers=(1, 2))
        for _ in range(8):
            shard.append(assistant(10))
        assert shard.seqs()[0] is None
        shard.append(user(10))
        shard.append(assistant(30))
        assert shard.seqs() == [11, 12]

    def test_w1_a_message_above_the_budget_is_accepted_and_flagged(
        self, shard: StoredShard
    ) -> None:
        fill(shard, user(10), assistant(200), token_budget=100)
        window = shard.window()
        assert (window["over_budget"], window["over_budget_reason"]) == (True, "newest_unit")
        assert shard.seqs() == [1, 2]
        assert not window["needs_compaction"]

    @pytest.mark.parametrize(
        ("messages", "reason"),
        [
            ((system(120), user(10)), "pinned_prefix"),
            ((user(10), call("a", tokens=120), result("b")), "waiting_calls"),
            ((user(120),), "newest_unit"),
            ((user(90), assistant(20)), "question"),
        ],
    )
    def test_w1_a_window_above_its_budget_says_why(
        self, shard: StoredShard, messages: tuple[Message, ...], reason: str
    ) -> None:
        fill(shard, *messages, token_budget=100)
        assert shard.window()["over_budget_reason"] == reason

    def test_w1_an_eviction_down_to_the_floor_is_reported_as_over_budget(
        self, shard: StoredShard
    ) -> None:
        fill(shard, user(10), token_budget=100)
        _, event = shard.append(user(200))
        assert event is not None and event.compacted and event.over_budget

    def test_room_is_never_below_zero(self, shard: StoredShard) -> None:
        fill(shard, system(150), user(10), assistant(10), assistant(10), token_budget=100)
        assert shard.seqs() == [1, 2, 4]


class TestRatios:
    def test_compaction_starts_above_the_trigger_and_not_at_it(self, shard: StoredShard) -> None:
        fill(shard, *[user(9) for _ in range(7)], token_budget=90)
        # 63 tokens are exactly 0.7 · 90, which floating point makes 62.99.
        assert shard.seqs() == [1, 2, 3, 4, 5, 6, 7]
        shard.append(user(9))
        assert shard.seqs() == [4, 5, 6, 7, 8]

    def test_the_target_is_derived_from_the_trigger_until_it_is_given(
        self, shard: StoredShard
    ) -> None:
        fill(shard, trigger_ratio=0.35)
        assert shard.ratios() == (0.35, pytest.approx(0.25))
        shard.put(trigger_ratio=0.9)
        assert shard.ratios() == (0.9, 0.5)

    def test_an_omitted_trigger_is_the_whole_room_unless_the_client_compacts(self) -> None:
        shard = fill(StoredShard(Defaults()), *[user(10) for _ in range(10)], token_budget=100)
        assert (shard.ratios(), len(shard.seqs())) == ((1.0, 0.5), 10)
        shard.append(user(10))
        assert shard.seqs() == [7, 8, 9, 10, 11]
        shard.put(strategy="manual")
        assert shard.ratios() == (0.7, 0.5)

    def test_prefix_tokens_take_room_from_the_body(self, shard: StoredShard) -> None:
        fill(shard, system(50), *[user(10) for _ in range(4)], token_budget=100)
        assert shard.seqs() == [1, 4, 5]

    def test_lowering_the_budget_compacts_in_the_same_command(self, shard: StoredShard) -> None:
        fill(shard, *[user(10) for _ in range(8)], token_budget=1_000)
        version = shard.context("c").meta.version  # type: ignore[union-attr]
        shard.put(token_budget=50)
        assert shard.seqs() == [7, 8]
        assert shard.window()["version"] == version + 1

    def test_a_window_never_has_more_items_than_the_setting_allows(
        self, shard: StoredShard
    ) -> None:
        shard.put(strategy="last_n")
        for _ in range(15):
            shard.append(user(5), rules=Rules(window_items_max=14, compaction_revision=REVISION))
        assert shard.seqs() == list(range(6, 16))


class TestStability:
    def test_w4_the_prefix_is_the_first_append_until_something_is_rewritten(
        self, shard: StoredShard
    ) -> None:
        shard.put(token_budget=100)
        shard.append(system(10), user(10))
        before = shard.window()
        assert before["stable_through_seq"] == 2
        shard.append(assistant(10))
        after = shard.window()
        assert (after["stable_through_seq"], after["prefix_hash"]) == (2, before["prefix_hash"])

    def test_w4_a_marker_placed_later_is_not_part_of_the_prefix(self, shard: StoredShard) -> None:
        shard.put(token_budget=1_000)
        shard.append(user(), call("a"))
        before = shard.window()
        shard.append(user())
        after = shard.window()
        assert shard.seqs() == [1, 2, MARK, 3]
        assert after["prefix_hash"] == before["prefix_hash"]

    def test_w4_a_rewrite_moves_the_prefix_to_the_newest_message(self, shard: StoredShard) -> None:
        fill(shard, *[user(10) for _ in range(8)], token_budget=100)
        assert shard.window()["stable_through_seq"] == 8

    def test_an_empty_window_has_a_prefix_hash(self, shard: StoredShard) -> None:
        shard.put()
        window = shard.window()
        assert (window["messages"], window["stable_through_seq"], len(window["prefix_hash"])) == (
            [],
            0,
            64,
        )


class TestFitting:
    def test_a_read_with_a_smaller_budget_does_not_change_the_window(
        self, shard: StoredShard
    ) -> None:
        fill(shard, system(10), *[user(10) for _ in range(9)], token_budget=1_000)
        before = shard.window_bytes()
        # The items join one by one. The trigger is 42 of the room of 60: the fifth, seventh and
        # ninth user message exceed it.
        assert shard.seqs(budget=70) == [1, 8, 9, 10]
        assert shard.window_bytes() == before

    def test_fitting_keeps_markers_with_their_calls(self, shard: StoredShard) -> None:
        fill(shard, user(), call("a"), user(), assistant(), call("b"), user(), token_budget=2_000)
        assert shard.seqs(budget=2_000) == shard.seqs()
        assert shard.seqs(budget=260) == [3, 4, 5, MARK, 6]


class TestForced:
    def test_manual_only_reports_that_compaction_is_needed(self, shard: StoredShard) -> None:
        fill(shard, *[user(10) for _ in range(9)], strategy="manual", token_budget=100)
        window = shard.window()
        assert (window["needs_compaction"], "forced" in window, len(window["messages"])) == (
            True,
            False,
            9,
        )

    def test_w1_manual_evicts_above_the_budget_and_reports_forced(self, shard: StoredShard) -> None:
        fill(shard, *[user(10) for _ in range(10)], strategy="manual", token_budget=100)
        result, event = shard.append(user(10))
        assert isinstance(result, Appended) and result.forced
        assert event is not None and event.forced
        assert shard.window()["forced"] and shard.seqs() == [1, None, 9, 10, 11]
