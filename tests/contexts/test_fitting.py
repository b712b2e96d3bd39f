"""Reads with another budget: a fitted window that follows the stored one equals a new one (W5)."""

from dataclasses import replace

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from context_node.state.render import render_window, window_metadata
from context_node.state.window.fitting import Fitting
from context_windows.compaction.plan import Plan, Strategy
from context_windows.window.window import Window
from support.contexts.random_commands import Step, logs, perform
from support.contexts.window_messages import RULES, call, result, system, user
from support.disks.stored_shard import StoredShard
from support.machine.effort import examples

PLAN = Plan(400, 0.7, 0.5, Strategy(), RULES.window_items_max)


def body(window: Window, plan: Plan) -> bytes:
    return render_window(window_metadata(window, plan, version=1, last_seq=99), window.items)


@pytest.mark.slow
@pytest.mark.generated
@settings(max_examples=examples(300), suppress_health_check=list(HealthCheck))
@given(moves=logs(60), budget=st.integers(1, 1_500))
def test_w5_a_window_that_follows_equals_a_new_one(moves: list[Step], budget: int) -> None:
    shard = StoredShard()
    fittings: dict[str, Fitting] = {}
    for move in moves:
        perform(shard, move)
        for name in ("c", "d"):
            context = shard.context(name)
            if context is None:
                continue
            plan = replace(shard.machine.live_plan(context, RULES), budget=budget)
            fresh = Fitting(context.window, plan)
            known = fittings.get(name)
            if known is None or not known.follow(context.window, plan):
                fittings[name] = fresh
            else:
                assert body(known.window, plan) == body(fresh.window, plan)
                assert known.items == fresh.items


def test_a_fitted_window_follows_appends_and_nothing_else() -> None:
    shard = StoredShard()
    shard.put(token_budget=10_000)
    shard.append(system())
    window = shard.machine.contexts["c"].window
    fitting = Fitting(window, PLAN)
    for number in range(30):
        shard.append(user(40), call(f"{number}"))
        shard.append(result(f"{number}"))
        assert fitting.follow(window, PLAN)
    assert len(fitting.window.items) < len(window.items) == 91
    assert not fitting.follow(window, replace(PLAN, budget=401))
    shard.pin(3)
    assert not fitting.follow(window, PLAN)
