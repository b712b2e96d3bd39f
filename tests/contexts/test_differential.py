"""The same log gives the same state, byte for byte, even if a machine drops contexts from memory or
restarts (W5)."""

from random import Random

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from support.contexts.random_commands import Step, logs, perform
from support.contexts.window_rules import check_window
from support.disks.stored_shard import StoredShard
from support.machine.effort import examples

pytestmark = pytest.mark.generated


def _totals(shard: StoredShard) -> dict[str, object]:
    """Everything in all windows except caches."""
    seen = {}
    for name in ("c", "d"):
        context = shard.context(name)
        if context is not None:
            window = context.window
            bodies = [item.body for item in window.items]
            open_calls = {
                call_id: [
                    (
                        call.item.seq,
                        call.part,
                        call.marker is not None,
                        call.unit_totals.root().tokens,
                        call.unit_totals.root().in_prefix,
                    )
                    for call in calls
                ]
                for call_id, calls in window.open_calls.items()
            }
            numbers = (
                window.tokens,
                window.size_bytes,
                window.prefix_tokens,
                window.prefix_count,
                window.waiting,
                window.stable_count,
            )
            flags = (
                sorted(window.pending_reasoning),
                window.is_stale,
                window.stable_seq,
                window.forced,
            )
            seen[name] = (
                bodies,
                numbers,
                flags,
                open_calls,
                context.rewritten,
                context.rewritten_floor,
            )
    return seen


@pytest.mark.slow
@pytest.mark.full
@settings(max_examples=examples(400), suppress_health_check=list(HealthCheck))
@given(moves=logs(60), seed=st.integers(0, 2**32 - 1))
def test_w5_two_machines_agree_although_one_forgets_and_restarts(
    moves: list[Step], seed: int
) -> None:
    steady, restless = StoredShard(), StoredShard()
    rng = Random(seed)
    for move in moves:
        pause = rng.choice(("", "", "", "flush", "forget", "restart"))
        if pause:
            getattr(restless, pause)()
        assert perform(steady, move) == perform(restless, move)
        restless_view = _totals(restless)
        assert _totals(steady) == restless_view
        restless.forget()
        # A window that is read back has the same totals and open calls as one that stayed in
        # memory.
        assert _totals(restless) == restless_view
        for name in restless_view:
            response = steady.window_bytes(name)
            assert response == restless.window_bytes(name)
            check_window(steady.window(name))
    restless.restart()
    assert steady.dump() == restless.dump()
    assert (steady.machine.clock_ms, steady.machine.next_ordinal) == (
        restless.machine.clock_ms,
        restless.machine.next_ordinal,
    )
