"""Tool calls, their results and blank messages in a window."""

from collections.abc import Sequence

import pytest

from context_node.state.api.results import Appended
from context_windows.window import window
from context_windows.window.items import Item
from context_windows.window.units import Links, link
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


def ui(call_id: str, state: str, tokens: int = 6) -> Message:
    return Message("assistant", (("ui", call_id, state, tokens),))


class TestPairs:
    def test_a_result_pairs_with_the_latest_call_of_its_id_without_one(
        self, shard: StoredShard
    ) -> None:
        fill(shard, user(), call("a"), call("a"), result("a"), user(), token_budget=1_000)
        # The second call has the result, so the first gets a marker, directly before the user
        # message.
        assert shard.seqs() == [1, 2, 3, 4, MARK, 5]
        assert shard.window()["messages"][4]["parts"][0]["tool_call_id"] == "a"

    def test_w2_a_call_waits_through_results_calls_reasoning_and_system_messages(
        self, shard: StoredShard
    ) -> None:
        fill(shard, user(), call("a"), call("b"), result("b"), reasoning(), system())
        assert shard.seqs() == [1, 2, 3, 4, 5, 6]
        shard.append(result("a"))
        shard.append(user())
        assert shard.seqs() == [1, 2, 3, 4, 5, 6, 7, 8]

    def test_w2_a_call_without_a_result_gets_a_marker(self, shard: StoredShard) -> None:
        fill(shard, user(), call("a", "b"), user())
        window = shard.window()["messages"]
        assert [message["seq"] for message in window] == [1, 2, MARK, MARK, 3]
        assert [message["parts"][0]["tool_call_id"] for message in window[2:4]] == ["a", "b"]

    def test_a_late_result_replaces_its_marker_and_is_a_rewrite(self, shard: StoredShard) -> None:
        fill(shard, user(), call("a"), user())
        _, event = shard.append(result("a"))
        assert event is not None and event.compacted
        assert shard.seqs() == [1, 2, 4, 3]
        assert shard.window()["stable_through_seq"] == 4

    def test_late_results_of_one_message_each_replace_their_marker(
        self, shard: StoredShard
    ) -> None:
        fill(shard, call("a"), user(), call("b"), user())
        shard.append(Message("user", (("result", "a", 5), ("result", "b", 5), ("text", 5))))
        assert shard.seqs() == [1, 5, 2, 3, 5, 4, 5]
        assert [
            len(message["parts"]) for message in shard.window()["messages"] if message["seq"] == 5
        ] == [1, 1, 1]

    def test_a_result_whose_call_is_not_in_the_window_goes_to_history_only(
        self, shard: StoredShard
    ) -> None:
        fill(shard, user())
        outcome, _ = shard.append(result("a"))
        assert isinstance(outcome, Appended) and outcome.last_seq == 2
        assert shard.seqs() == [1]
        assert shard.window()["segments"] == [
            {"type": "live", "from_seq": 1, "to_seq": 1},
            {"type": "gap", "from_seq": 2, "to_seq": 2},
        ]

    def test_only_the_orphaned_part_of_a_message_is_left_out(self, shard: StoredShard) -> None:
        fill(shard, user(), Message("user", (("result", "a", 5), ("text", 7))))
        message = shard.window()["messages"][1]
        assert [part["type"] for part in message["parts"]] == ["text"]
        assert message["token_count"] == 4 + 7

    def test_a_call_and_its_result_may_be_in_one_message(self, shard: StoredShard) -> None:
        fill(
            shard,
            user(),
            Message("assistant", (("call", "a", 5), ("result", "a", 5), ("text", 5))),
            user(),
        )
        assert shard.seqs() == [1, 2, 3]

    def test_a_ui_part_continues_a_call_and_answers_it_once_ended(self, shard: StoredShard) -> None:
        fill(shard, user(), ui("a", "input-streaming"), ui("a", "input-available"))
        shard.append(ui("a", "output-available"))
        shard.append(user())
        assert shard.seqs() == [1, 2, 3, 4, 5]

    @pytest.mark.parametrize("state", ["output-available", "output-error", "output-denied"])
    def test_a_ui_part_that_has_ended_needs_no_result(self, shard: StoredShard, state: str) -> None:
        fill(shard, user(), ui("a", state), user())
        assert shard.seqs() == [1, 2, 3]

    @pytest.mark.parametrize("state", ["input-available", "output-available"])
    def test_a_ui_part_replaces_no_marker(self, shard: StoredShard, state: str) -> None:
        """Its id may be in use again: the part must not leave its message for an earlier place."""
        fill(shard, ui("a", "input-available"), user())
        shard.append(Message("assistant", (("text", 5), ("ui", "a", state, 5), ("text", 5))))
        assert shard.seqs() == [1, MARK, 2, 3]


class TestBlankMessages:
    def test_a_message_without_content_is_in_the_history_only(self, shard: StoredShard) -> None:
        blank = Message("assistant", (("mark", 0), ("blank", 1)))
        fill(shard, user(), call("a"), blank, result("a"), blank, reasoning(), blank, assistant())
        assert shard.seqs() == [1, 2, 4, 6, 8]
        assert shard.window()["last_seq"] == 8

    def test_a_message_before_the_system_prompt_may_be_blank(self, shard: StoredShard) -> None:
        blank = Message("user", (("mark", 0),))
        fill(shard, blank, system(10), *[user(10)] * 20, token_budget=60)
        assert shard.seqs()[0] == 2

    def test_blank_parts_do_not_separate_reasoning_from_its_message(
        self, shard: StoredShard
    ) -> None:
        thinking = Message("assistant", (("mark", 0), ("reasoning", 10)))
        fill(shard, user(), thinking, assistant(), user(), assistant(), token_budget=1_000)
        shard.put(token_budget=30, trigger_ratio=0.9, target_ratio=0.8)
        assert shard.seqs() == [4, 5]


class TestFurtherResults:
    def test_the_newest_result_takes_the_place_of_the_earlier_one(self, shard: StoredShard) -> None:
        fill(shard, user(), call("a"), result("a"), assistant(), token_budget=1_000)
        _, event = shard.append(result("a", tokens=9))
        assert event is not None and event.compacted
        assert shard.seqs() == [1, 2, 5, 4]

    def test_other_parts_of_the_earlier_message_stay_around_it(self, shard: StoredShard) -> None:
        parts = (("result", "a", 5), ("result", "b", 5), ("text", 5))
        fill(shard, user(), call("a", "b"), Message("user", parts), token_budget=1_000)
        shard.append(result("b"))
        assert shard.seqs() == [1, 2, 3, 4, 3]
        assert [len(message["parts"]) for message in shard.window()["messages"]] == [1, 2, 1, 1, 1]

    def test_a_running_or_pinned_result_stays(self, shard: StoredShard) -> None:
        running = Message("tool", (("running", "a", 5),))
        fill(shard, call("a"), running, user(), result("a"), user(), token_budget=1_000)
        assert shard.seqs() == [1, 2, 3, 4, 5]
        shard.append(result("a"))
        assert shard.seqs() == [1, 2, 3, 6, 5]
        shard.pin(6)
        shard.append(result("a"))
        assert shard.seqs() == [1, 2, 3, 6, 5, 7]

    def test_the_last_result_of_a_message_counts(self, shard: StoredShard) -> None:
        parts = (("result", "a", 5), ("result", "a", 7))
        fill(shard, call("a"), Message("tool", parts), token_budget=1_000)
        assert shard.window()["messages"][1]["token_count"] == 4 + 7


class TestReturningCalls:
    def test_a_late_result_brings_back_the_unit_of_its_call(self, shard: StoredShard) -> None:
        turns = [user(10), assistant(10)] * 5
        fill(shard, user(10), call("a", "b"), result("b"), *turns, token_budget=100)
        assert not {1, 2, 3} & set(shard.seqs())
        _, event = shard.append(result("a"))
        assert event is not None and event.compacted
        assert shard.seqs()[:3] == [2, 3, 14]
        assert 1 not in shard.seqs()

    def test_a_further_result_brings_back_a_call_that_had_one(self, shard: StoredShard) -> None:
        turns = [user(10), assistant(10)] * 5
        fill(shard, user(10), call("a"), result("a"), *turns, token_budget=100)
        shard.append(result("a"))
        assert shard.seqs()[:2] == [2, 14]

    def test_the_returned_unit_is_evicted_like_any_other(self, shard: StoredShard) -> None:
        turns = [user(10), assistant(10)] * 5
        fill(shard, user(10), call("a"), *turns, token_budget=100)
        shard.append(result("a"))
        assert 2 in shard.seqs()
        for message in turns:
            shard.append(message)
        assert 2 not in shard.seqs()


def test_a_result_without_a_call_is_compared_only_with_calls_of_its_id(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A batch may have a thousand of them, and a window ten thousand items."""
    linked: list[int] = []

    def counted(items: Sequence[Item]) -> Links:
        linked.append(len(items))
        return link(items)

    shard = StoredShard(folds=False)
    shard.put()
    shard.append(*[user(5)] * 50, call("a"), result("a"), call("b"), result("b"))
    monkeypatch.setattr(window, "link", counted)
    shard.append(result("none"), result("a"))
    assert linked == [1, 3, 54], "the whole window is linked once, at the end"
