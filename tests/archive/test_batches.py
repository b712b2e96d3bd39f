"""Batches while clients write."""

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from context_node.jobs.archive.batches import Backlog, Batch, BatchLimits, next_batch


def meta(last_seq: int, archived_seq: int) -> SimpleNamespace:
    return SimpleNamespace(
        archive=SimpleNamespace(epoch=1, seq=archived_seq, revision=1, trimmed_seq=0),
        last_seq=last_seq,
        sealed_seq=last_seq,
        seals_at_ms=None,
        revision=1,
    )


def test_h6_a_message_for_a_context_just_found_idle_is_in_the_next_batch(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Context "idle" lacks nothing and is removed from the backlog. Before the batch is complete,
    it gets a message."""
    contexts: dict[str, Any] = {
        name: SimpleNamespace(id=name, meta=meta(3, seq), unstored_seq=0)
        for name, seq in (("idle", 3), ("behind", 1))
    }
    replica: Any = SimpleNamespace(machine=SimpleNamespace(archive_epoch=1), context=contexts.get)
    limits = BatchLimits()
    backlog = Backlog(lambda: 0, limits.is_behind)
    for name in contexts:
        backlog.add(name, ())

    def add(batch: Batch, _replica: object, context: Any, _limits: object, _held: int) -> None:
        batch.positions.append(context.id)
        # Runs when the batch yields to other tasks.
        asyncio.get_running_loop().call_soon(lambda: backlog.add("idle", [b"new"]))

    monkeypatch.setattr(Batch, "add", add)
    batch = asyncio.run(next_batch(replica, list(backlog), limits, {}, backlog.drop))
    assert batch.positions == ["behind"]
    assert "idle" in list(backlog) and backlog.messages == 1
