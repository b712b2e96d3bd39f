"""Switches the branches of a `StoredShard`, with the windows that the service reads for that."""

from collections.abc import Coroutine, Iterable
from typing import Any, cast

from context_node.service.history import HistoryReader
from context_node.service.windows.loader import WindowLoader
from context_node.state.api.results import CommandResult
from context_node.state.shard.commands import NewHead, StoredMessage, SwitchBranch
from context_node.state.shard.context import Context
from context_node.state.shard.hiding import Hiding
from context_node.storage.databases.rows import RewriteRow
from context_windows.window.ranges import Range
from support.contexts.window_messages import RULES
from support.disks.stored_shard import StoredShard


class _Leader(HistoryReader):
    """What the service needs of a replica, its store, its flusher and its history."""

    def __init__(self, shard: StoredShard) -> None:
        self._shard = shard
        self.store = self.flusher = self
        self.machine = shard.machine
        self.loader = WindowLoader(self, _keep_counts, RULES)

    def rules_in_force[T](self, rules: T) -> T:
        return rules

    async def stored(self) -> None:
        self._shard.flush()

    async def load_window(self, context_id: str) -> None:
        """The machine loads a window when it needs it."""

    async def stored_messages(
        self, replica: object, context: Context, ranges: Iterable[Range]
    ) -> list[StoredMessage]:
        rows = self._shard.history_rows
        return [StoredMessage(*row) for span in ranges for row in rows(context, *span)]

    def rewrites(self, ordinal: int, first: int, last: int) -> list[RewriteRow]:
        rows = self._shard.rewrites
        versions = range(first, last + 1)
        return [RewriteRow(at, rows[ordinal, at]) for at in versions if (ordinal, at) in rows]

    def last_rewrite(self, ordinal: int, version: int) -> RewriteRow | None:
        return next(reversed(self.rewrites(ordinal, 0, version)), None)


async def _keep_counts(*_: object) -> tuple[()]:
    return ()


def _run[T](coroutine: Coroutine[Any, Any, T]) -> T:
    """The result of a coroutine that at most lets other tasks run."""
    try:
        while coroutine.send(None) is None:
            pass
    except StopIteration as end:
        return cast(T, end.value)
    raise AssertionError("the coroutine waits")


def new_head(shard: StoredShard, context_id: str, seq: int) -> NewHead:
    """What a command needs to make a message the head. Items keep their counts."""
    context = shard.context(context_id)
    if context is None:
        return NewHead(0)
    leader: Any = _Leader(shard)
    shard.flush()
    loader: WindowLoader = leader.loader
    return _run(loader.new_head(leader, context, seq))


def switch(shard: StoredShard, seq: int, context_id: str = "c") -> CommandResult:
    """Make the branch that ends at a message the active one."""
    command = SwitchBranch(context_id, shard.at_ms, RULES, new_head(shard, context_id, seq))
    return shard.apply(command)[0]


def hide(shard: StoredShard, hiding: Hiding, context_id: str = "c") -> CommandResult:
    """Give a context another `Hiding`, and the window for it."""
    context, leader = shard.context(context_id), cast(Any, _Leader(shard))
    assert context is not None
    shard.flush()
    meta = context.meta.copy()
    meta.history.hiding = hiding
    head = _run(leader.loader.window_at(leader, context, meta, meta.head_seq))
    return shard.apply(SwitchBranch(context_id, shard.at_ms, RULES, head, hiding=hiding))[0]
