"""Pins: messages that never leave the window, or that return to it."""

import pytest

from context_node.state.api.results import Rewritten
from context_node.state.shard.commands import PinMessage
from support.contexts.window_messages import (
    RULES,
    Message,
    assistant,
    call,
    reasoning,
    result,
    user,
)
from support.disks.stored_shard import StoredShard, error, two_turns


@pytest.fixture
def shard() -> StoredShard:
    return two_turns()


class TestPins:
    def test_a_repeated_pin_changes_nothing(self, shard: StoredShard) -> None:
        assert shard.pin(5) == Rewritten(11)
        assert shard.pin(5) == Rewritten(11)
        assert shard.pin(5, pinned=False) == Rewritten(12)
        assert shard.pin(5, pinned=False) == Rewritten(12)

    def test_w3_a_pinned_unit_survives_evictions(self, shard: StoredShard) -> None:
        shard.pin(4)
        shard.put(token_budget=80)
        assert {3, 4} <= set(shard.seqs())
        shard.pin(4, pinned=False)
        shard.append(assistant(40))
        assert not {3, 4} & set(shard.seqs())

    def test_pinning_an_evicted_message_puts_its_unit_back_at_its_seq(
        self, shard: StoredShard
    ) -> None:
        shard.put(token_budget=90)
        assert shard.seqs() == [1, 6, 9, 10]
        shard.pin(8)
        assert shard.seqs() == [1, 6, 7, 8, 9, 10]

    def test_w2_an_evicted_call_without_a_result_comes_back_with_its_marker(self) -> None:
        shard = StoredShard()
        shard.put(token_budget=1_000)
        for message in (user(), call("a"), user(), assistant(), user()):
            shard.append(message)
        shard.put(token_budget=20)
        shard.put(token_budget=1_000)
        shard.pin(2)
        assert shard.seqs() == [2, None, 5]
        shard.append(result("a"))
        assert shard.seqs() == [2, 6, 5]

    def test_pinning_brings_back_skipped_parts_of_the_unit(self) -> None:
        shard = StoredShard()
        shard.put(token_budget=1_000, strategy="skip_parts", config=b'{"kinds":["tool"]}')
        asked = Message("assistant", (("text", 6), ("call", "a", 10)))
        for message in (user(), asked, result("a", tokens=40), user()):
            shard.append(message)
        shard.put(token_budget=100)
        assert shard.seqs() == [1, 2, 4]
        shard.pin(3)
        assert shard.seqs() == [1, 2, 3, 4]
        assert [
            part["type"] for part in shard.window()["messages"][shard.seqs().index(2)]["parts"]
        ] == ["text", "tool_call"]

    def test_a_message_with_only_orphaned_results_cannot_be_pinned(self) -> None:
        shard = StoredShard()
        shard.put()
        shard.append(user(), result("a"))
        error(shard.pin(2))

    def test_pinning_a_message_that_has_just_left_the_window_is_stale(
        self, shard: StoredShard
    ) -> None:
        shard.put(token_budget=60)
        result, _ = shard.apply(PinMessage("c", shard.at_ms, RULES, 3, True))
        error(result, "stale")

    def test_a_message_that_does_not_exist_cannot_be_pinned(self, shard: StoredShard) -> None:
        assert error(shard.pin(11), "message_not_found") == {"seq": 11, "last_seq": 10}

    def test_pins_of_a_reasoning_unit_count_as_pinned_prefix(self) -> None:
        shard = StoredShard()
        shard.put()
        shard.append(reasoning(10), assistant(10, pinned=True))
        context = shard.context("c")
        assert context is not None and context.window.prefix_tokens == 20
