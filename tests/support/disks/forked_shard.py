"""Forks contexts of a `StoredShard`, with the window that the service reads for it."""

from collections.abc import Coroutine
from typing import Any, TypeVar, cast

from context_node.contexts.api.results import CommandResult
from context_node.contexts.shard.commands import ForkContext, StoredMessage
from context_node.contexts.shard.context import Context
from context_node.contexts.shard.sources import Source, rewrite_ranges
from context_node.service.forks import with_window
from context_node.service.history import HistoryReader
from context_node.storage.state.rows import RewriteRow
from support.contexts.window_messages import RULES
from support.disks.stored_shard import StoredShard

T = TypeVar("T")


class _Leader(HistoryReader):
    """What the service needs of a replica, its store and its history."""

    def __init__(self, shard: StoredShard) -> None:
        self._shard = shard
        self.store = self
        self.machine = shard.machine

    async def stored(self) -> None:
        self._shard.flush()

    async def stored_messages(
        self, replica: object, context: Context, first: int, last: int
    ) -> list[StoredMessage]:
        return [StoredMessage(*row) for row in self._shard.history_rows(context, first, last)]

    def messages(
        self, ordinal: int, ranges: list[tuple[int, int]], sources: tuple[Source, ...]
    ) -> list[tuple[int, bytes, bytes]]:
        return self._shard.rows(ordinal, ranges, sources)

    def rewrites(
        self, ordinal: int, first: int, last: int, sources: tuple[Source, ...]
    ) -> list[RewriteRow]:
        return [
            RewriteRow(version, self._shard.rewrites[owner, version])
            for owner, low, high in rewrite_ranges(ordinal, sources, first, last)
            for version in range(low, high + 1)
            if (owner, version) in self._shard.rewrites
        ]

    def last_rewrite(
        self, ordinal: int, version: int, sources: tuple[Source, ...]
    ) -> RewriteRow | None:
        return next(reversed(self.rewrites(ordinal, 0, version, sources)), None)


def _run(coroutine: Coroutine[Any, Any, T]) -> T:
    """The result of a coroutine that never waits."""
    try:
        coroutine.send(None)
    except StopIteration as end:
        return cast(T, end.value)
    raise AssertionError("the coroutine waits")


def fork(shard: StoredShard, source_id: str, fork_id: str, seq: int) -> CommandResult:
    """Fork a context at a message."""
    source = shard.context(source_id)
    assert source is not None
    leader: Any = _Leader(shard)
    if seq < source.meta.last_seq:
        shard.flush()
    command = ForkContext(fork_id, shard.at_ms, RULES, source_id, source.meta.incarnation, seq)
    return shard.apply(_run(with_window(leader, leader, source, command)))[0]
