"""A folded window behaves as the whole one (W5), and an append to it reads only its newest rows."""

from dataclasses import replace
from random import Random

import pytest

from context_node.state.api.views import WindowMetadata
from context_node.state.render import window_metadata
from context_node.state.shard.commands import Purge
from context_node.state.shard.context import Context, Epoch, RowsGone
from support.contexts.random_commands import Step, perform, random_step
from support.contexts.window_messages import RULES, Message, assistant, call, result, system, user
from support.disks.stored_shard import StoredShard
from support.machine.effort import examples

TURNS = 50


def _loaded(shard: StoredShard) -> Context:
    context = shard.context("c")
    assert context is not None
    return context


def _metadata(shard: StoredShard, context: Context) -> WindowMetadata:
    plan, meta = shard.machine.live_plan(context, RULES), context.meta
    return window_metadata(context.window, plan, version=meta.version, last_seq=meta.last_seq)


def _view(shard: StoredShard, name: str, back: int) -> object:
    """What readers see, without unfolding the window."""
    context = shard.context(name)
    if context is None:
        return None
    window = context.window
    newest = [item.body for item in window.items_from(max(0, window.count - back))]
    return _metadata(shard, context), newest, context.epoch, context.sealed_count


def _life(rng: Random) -> list[Step]:
    """Half of the lives have few rewrites, so that their windows stay folded."""
    kinds = [("append", "grow"), ("append", "grow", "tombstone", "revive")]
    only = rng.choice([*[(each,) for each in kinds], (), ()])
    first = random_step(rng.getrandbits(32), ("put",))
    if only:
        first.arguments["budget"] = rng.choice((900, 5_000))
    steps = [random_step(rng.getrandbits(32), *only) for _ in range(60)]
    return [first._replace(context_id="c"), *steps]


@pytest.mark.slow
@pytest.mark.generated
def test_w5_two_machines_agree_although_one_folds_at_any_time() -> None:
    for seed in range(examples(120)):
        whole, folding, rng = StoredShard(folds=False), StoredShard(folds=False), Random(seed)
        for step in _life(rng):
            for pause in rng.choices(("", "flush", "fold", "fold", "forget", "restart"), k=2):
                if pause:
                    getattr(folding, pause)()
            assert perform(whole, step) == perform(folding, step), seed
            name, back = step.context_id, rng.choice((0, 1, 3, 100))
            if rng.random() < 0.5:
                folding.fold()
                assert _view(whole, name, back) == _view(folding, name, back), seed
                assert whole.dump() == folding.dump(), seed
        assert whole.dump() == folding.dump(), seed


@pytest.mark.slow
@pytest.mark.generated
def test_w4_the_sealed_items_only_grow_during_an_epoch() -> None:
    for seed in range(examples(120)):
        shard, rng = StoredShard(), Random(seed)
        sealed: dict[Epoch, list[bytes]] = {}
        for step in _life(rng):
            perform(shard, step)
            if rng.random() < 0.2:
                shard.restart()
            if (context := shard.context(step.context_id)) is not None:
                items = context.window.items_from(0)[: context.sealed_count]
                before, now = sealed.get(context.epoch, []), [item.body for item in items]
                assert now[: len(before)] == before, seed
                sealed[context.epoch] = now


def _long(strategy: str = "last_n", token_budget: int = 100_000) -> StoredShard:
    """A shard with a long window that was compacted, and has an old call without a result."""
    shard = StoredShard(folds=False)
    shard.put(strategy=strategy, token_budget=token_budget)
    shard.append(system(), user(), call("abandoned"), user())
    for turn in range(TURNS):
        shard.append(user(), call(f"call {turn}"), result(f"call {turn}"), assistant())
    shard.rewrite(user(), covers=(5, 8))
    return shard


OPEN = Message("assistant", (("text", 5),), "open", open=True)


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("first", "second", "rows"),
    [
        ([assistant()], [user()], 0),
        ([user()], [call("new")], 0),
        ([call("new")], [result("new")], 1),
        ([call("new")], [user()], 1),
        ([call("call 3"), call("other"), result("other")], [result("call 3")], 3),
        ([Message("assistant", (("reasoning", 5),))], [assistant()], 1),
        ([user()], [user(), call("new"), result("new"), assistant()], 0),
        ([OPEN], [replace(OPEN, parts=(("text", 9),))], 2),  # also the row that it replaces
        ([call("new"), OPEN], [replace(OPEN, parts=(("text", 9),))], 3),
    ],
)
def test_an_append_to_a_cold_context_and_its_metadata_read_only_what_is_not_closed(
    first: list[Message], second: list[Message], rows: int
) -> None:
    cold, warm = _long(), _long()
    for shard in (cold, warm):
        shard.append(*first)
    cold.restart()

    assert cold.append(*second)[0] == warm.append(*second)[0]
    assert _view(cold, "c", 1) == _view(warm, "c", 1)
    assert cold.dump() == warm.dump()
    assert cold.rows_read == rows


def test_a_late_result_finds_its_folded_call() -> None:
    cold, warm = _long(), _long()
    cold.restart()

    assert cold.append(result("abandoned"))[0] == warm.append(result("abandoned"))[0]
    assert cold.window() == warm.window()
    assert cold.window()["messages"][3]["seq"] == _loaded(cold).meta.last_seq


def test_a_manual_window_above_its_trigger_is_examined_once() -> None:
    shard = _long("manual", token_budget=_loaded(_long()).window.tokens * 5 // 4)
    shard.restart()
    assert _metadata(shard, _loaded(shard)).needs_compaction
    shard.fold()
    shard.rows_read = 0

    for message in (user(), OPEN, replace(OPEN, parts=(("text", 9),))):
        shard.append(message)
        assert _metadata(shard, _loaded(shard)).needs_compaction

    assert shard.rows_read == 0


def test_a_context_with_unstored_messages_keeps_only_these_in_memory() -> None:
    shard = _long()
    shard.flush()
    shard.append(user(), assistant())
    window = shard.window()

    shard.fold()

    assert _loaded(shard).window.loaded_count == 2
    assert shard.window() == window


def test_a_reader_that_kept_a_purged_context_is_told_to_try_again() -> None:
    shard = _long()
    shard.restart()
    kept = _loaded(shard)

    shard.apply(Purge("c", shard.at_ms, RULES))
    shard.flush()

    with pytest.raises(RowsGone):
        kept.window.copy()
