"""Blocks of recalled messages in the state machine."""

from collections.abc import Mapping
from typing import Any

from msgspec.structs import replace

from context_node.state.api.results import Appended
from context_node.state.api.searches import RecallResult
from context_node.state.shard.commands import Defaults
from context_node.state.window.selection import items_in
from support.contexts.recalls import blocks, candidates
from support.contexts.window_messages import assistant, call, user
from support.contexts.window_rules import check_window
from support.disks.stored_shard import StoredShard, fill


def chat(turns: int, **config: Any) -> StoredShard:
    """Messages of 10 tokens in a budget of 200. With 11 turns the window has 11 to 22."""
    messages = [user(), assistant()] * turns
    return fill(StoredShard(Defaults()), *messages, token_budget=200, **config)


def ask(
    shard: StoredShard, scores: Mapping[int, float], tokens: int = 40, size: int = 10, **more: Any
) -> RecallResult:
    """A block costs 10 tokens, and 10 more for each message."""
    result, _ = shard.append(user(size), recall=candidates(shard, scores, tokens, **more))
    check_window(shard.window())
    assert isinstance(result, Appended) and result.recall is not None
    return result.recall


def test_w4_a_block_has_the_best_messages_that_the_window_lacks_and_joins_at_the_end() -> None:
    shard = chat(11)
    before = shard.window()

    result = ask(shard, {22: 9, 7: 8, 1: 7, 2: 6, 3: 5})

    assert result == RecallResult((1, 2, 7), 40)
    assert shard.seqs()[-3:] == [22, None, 23]
    assert shard.window()["messages"][:-2] == before["messages"]
    assert shard.window()["rewritten_version"] == before["rewritten_version"]


def test_a_block_survives_the_compaction_that_it_causes_and_has_what_that_evicts() -> None:
    shard = chat(10)
    assert shard.seqs() == list(range(1, 21))

    assert ask(shard, {20: 9, 1: 8, 2: 7}).seqs == (1, 2)

    shard = chat(14)
    assert 13 in shard.seqs()
    assert ask(shard, {13: 9, 28: 8, 1: 7, 2: 6, 3: 5}).seqs == (1, 2, 13)
    assert shard.seqs()[-2:] == [None, 29]


def test_earlier_blocks_leave_before_any_message_and_their_messages_may_return() -> None:
    shard = chat(11)
    ask(shard, {1: 3, 2: 2}, 30)
    assert ask(shard, {1: 3, 5: 2}, 20).seqs == (5,), "the first block has message 1"
    messages = [seq for seq in shard.seqs() if seq]

    assert ask(shard, {1: 3, 6: 2, 7: 1}, 30).seqs == (1, 6)

    assert shard.seqs() == [*messages, None, 25]
    shard.append(assistant(50))
    assert shard.seqs() == [*messages, 25, 26]


def test_w1_a_block_takes_only_a_share_of_what_the_question_leaves() -> None:
    everything = dict.fromkeys(range(1, 23), 1.0)

    assert ask(chat(11), everything, 1_000).tokens <= 0.75 * 190
    assert ask(chat(11), everything, 1_000, size=190).skipped == "no_room"


def test_a_block_leaves_room_for_a_long_answer_before_its_question() -> None:
    shard = chat(10)
    shard.append(user(), assistant(40))

    assert ask(shard, dict.fromkeys(range(1, 21), 1.0), 1_000).tokens == 100

    assert shard.seqs()[-4:] == [21, 22, None, 23]


def test_auto_compares_the_best_scores_outside_and_inside_the_window() -> None:
    assert ask(chat(11), {1: 1.4, 22: 1}, ratio=1.5).skipped == "not_needed"
    assert ask(chat(11), {1: 1.6, 22: 1}, ratio=1.5).seqs == (1,)
    assert ask(chat(10), {1: 1.6, 20: 1}, ratio=1.5).seqs == (1,), "this append evicts it"


def test_w10_a_block_leaves_when_one_of_its_messages_returns() -> None:
    shard = chat(11)
    ask(shard, {1: 1, 2: 1})

    shard.pin(2)

    assert blocks(shard.window()) == {}


def test_w2_waiting_calls_get_their_markers_before_the_block() -> None:
    shard = chat(11)
    shard.put(token_budget=400)
    shard.append(call("a"))

    ask(shard, {1: 1})

    assert [each["role"] for each in shard.window()["messages"][-3:]] == ["tool", "user", "user"]


def test_a_read_with_a_smaller_budget_keeps_the_block_while_it_fits() -> None:
    shard = chat(11)
    ask(shard, {1: 1})

    assert blocks(shard.window(budget=33)) == {23: [1]}
    assert shard.seqs(budget=25) == [22, 23]


def test_candidates_from_before_an_erasure_or_of_another_incarnation_are_not_quoted() -> None:
    shard = chat(11)
    found = candidates(shard, {1: 2, 2: 1}, 40)
    shard.erase(1)

    shard.append(user(), recall=replace(found, incarnation=found.incarnation + 1))
    shard.append(user(), recall=found)

    assert blocks(shard.window()) == {24: [2]}


def test_blocks_neither_ask_for_a_summary_nor_reach_a_compactor() -> None:
    shard = chat(11)
    shard.put(strategy="manual")

    ask(shard, dict.fromkeys(range(1, 11), 1.0), 1_000)

    window, context = shard.window(), shard.context("c")
    assert context is not None
    assert window["used_tokens"] == 200
    assert not window["needs_compaction"] and "forced" not in window
    inside = items_in(context.window.items, 21, 23, 23)
    assert [item.seq for item in inside] == [21, 22, 23]


def test_a_limit_does_not_count_blocks() -> None:
    shard = chat(11)
    count = len(shard.seqs())
    shard.put(strategy="last_n", config=b'{"limit":%d}' % count)

    ask(shard, {1: 1})

    assert len(shard.seqs()) == count + 2
