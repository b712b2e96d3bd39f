"""The contexts that wait for a compactor, without a node."""

from context_node.cluster.replication.shard_directory import ShardDirectory
from context_node.jobs.summaries.scheduler import DueContexts, Key


def test_contexts_that_wait_for_a_slot_are_ready_in_order_when_their_endpoint_has_one() -> None:
    due = DueContexts(ShardDirectory(1))
    for name, address in (("a", "slow"), ("b", "full"), ("c", "full")):
        due.add((0, name))
        waiting = due.get((0, name))
        assert waiting is not None
        waiting.address, waiting.at_ms = address, 1_000

    assert _ready(due, "slow", "full") == []
    assert _ready(due, "slow") == [(0, "b"), (0, "c")]


def _ready(due: DueContexts, *full: str) -> list[Key]:
    return [key for key, _ in due.ready(500, full=full)]
