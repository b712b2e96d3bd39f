"""The contexts that wait for a compactor, without a node."""

from context_node.compactors.scheduler import DueContexts, Key
from context_node.replication.shard_directory import ShardDirectory


def test_a_free_slot_goes_to_the_context_that_has_waited_for_it_longest() -> None:
    due = DueContexts(ShardDirectory(1))
    for name, address in (("a", "slow"), ("b", "full"), ("c", "full")):
        due.add((0, name), is_for_worker=False)
        waiting = due.get((0, name))
        assert waiting is not None
        waiting.address, waiting.at_ms = address, 1_000

    assert _ready(due) == []
    due.next_for("full")
    assert _ready(due) == [(0, "b")]
    due.next_for("full")
    assert _ready(due) == [(0, "b"), (0, "c")]
    due.next_for("full")
    assert _ready(due) == [(0, "b"), (0, "c")]


def _ready(due: DueContexts) -> list[Key]:
    return list(due.ready(500, is_for_worker=False))
