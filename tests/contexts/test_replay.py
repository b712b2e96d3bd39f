"""A replay gives the windows that a context with the same settings would have had."""

from dataclasses import replace

import pytest

from context_node.state.shard.commands import NEWEST_RULES
from context_node.state.window.trials import Stopped, Trial
from context_windows.compaction.compactors import Webhook
from context_windows.compaction.plan import Plan, Strategy
from context_windows.window.synthetic_items import SummaryItem
from support.contexts.window_messages import Message, assistant, user
from support.disks.stored_shard import StoredShard


def test_a_replay_ends_with_the_window_of_a_context_with_the_same_settings() -> None:
    shard, whole = StoredShard(), StoredShard()
    shard.put(token_budget=600)
    whole.put(token_budget=100_000)
    rewrites = set()
    for _ in range(30):
        for message in (user(15), assistant(25)):
            for each in (shard, whole):
                each.append(message)
            rewrites.add(shard.window()["rewritten_version"])
    context = whole.context("c")
    assert context is not None
    plan = replace(shard.machine.live_plan(context, NEWEST_RULES), budget=600)
    replay = Trial(context.window.items, plan)
    assert [item.seq or None for item in replay.window.items] == shard.seqs()
    assert replay.rewrites == len(rewrites - {0})
    assert replay.calls == 31
    assert 0.3 < replay.cached_tokens / replay.sent_tokens < 1


def test_without_rewrites_a_call_repeats_everything_that_the_one_before_sent() -> None:
    shard = StoredShard()
    shard.put()
    for _ in range(3):
        shard.append(user(6), assistant(6))
    context = shard.context("c")
    assert context is not None
    replay = Trial(context.window.items, Plan(10_000, 1, 0.5, Strategy(), 100))
    sizes = [1, 3, 5, 6]  # before each answer, and at the end
    cost = context.window.items[0].tokens
    assert replay.sent_tokens == cost * sum(sizes)
    assert replay.cached_tokens == cost * sum(sizes[:-1])
    assert (replay.calls, replay.rewrites) == (4, 0)


def test_w1_a_compactor_outside_leaves_a_replacement_of_its_maximum_size() -> None:
    shard = StoredShard()
    shard.put(token_budget=100_000)
    for _ in range(30):
        shard.append(user(15), assistant(25))
    context = shard.context("c")
    assert context is not None
    strategy = Strategy(manual=True, compactor=Webhook(url="https://example.com", max_tokens=50))
    plan = Plan(400, 0.7, 0.5, strategy, 10_000)
    replay = Trial(context.window.items, plan)
    summary, *rest = replay.window.items
    assert (type(summary), summary.seq, summary.tokens) == (SummaryItem, 1, 50)
    assert [item.seq for item in rest] == [*range(summary.to_seq + 1, 61)]
    assert replay.window.tokens == sum(item.tokens for item in replay.window.items) <= 400
    assert replay.rewrites > 1 and not replay.window.forced


def test_the_summary_of_earlier_turns_survives_a_long_turn_of_tool_calls() -> None:
    shard = StoredShard()
    shard.put(token_budget=100_000)
    for _ in range(12):
        shard.append(user(20), assistant(30))
    shard.append(user(20))
    for number in range(20):
        shard.append(Message("assistant", (("call", f"c{number}", 10),)))
        shard.append(Message("tool", (("result", f"c{number}", 260),)))
    context = shard.context("c")
    assert context is not None
    strategy = Strategy(manual=True, compactor=Webhook(url="https://example.com"))
    plan = Plan(1000, 0.7, 0.5, strategy, 10_000)
    earlier, question, later, *_ = Trial(context.window.items, plan).window.items
    assert (type(earlier), earlier.seq, earlier.to_seq) == (SummaryItem, 1, 24)
    assert (question.seq, type(later), later.seq) == (25, SummaryItem, 26)


def test_a_replay_ends_when_nobody_waits_for_it() -> None:
    shard = StoredShard()
    shard.put()
    shard.append(user(6), assistant(6))
    context = shard.context("c")
    assert context is not None
    asked = iter((False, True))
    with pytest.raises(Stopped):
        Trial(context.window.items, Plan(10_000, 1, 0.5, Strategy(), 100), lambda: next(asked))
