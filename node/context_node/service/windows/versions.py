"""Finds the nearest version whose window can still be read.

Only the last form of a message that grew is stored. So the versions from its first save to the one
before its last are gone: most versions of a streamed chat. Those before a restore from the archive
are gone too, and in a fork those of other branches.
"""

from typing import Literal

from context_node.admission.scheduler import next_slice
from context_node.contexts.shard.context import Context
from context_node.contexts.shard.past_windows import read_rewrite
from context_node.contexts.shard.shard_state import not_found
from context_node.contexts.window.items import info_decoder
from context_node.replication.replica import Replica
from context_node.service.base.history import HistoryReader
from context_node.service.windows.past_windows import next_known_version


class Versions:
    """The versions of one context. The caller awaits `Replica.stored` first."""

    def __init__(self, histories: HistoryReader, replica: Replica, context: Context) -> None:
        self._histories = histories
        self._replica = replica
        self._context = context
        self._last_seq, self._present = context.meta.last_seq, context.meta.version

    async def nearest(self, version: int, side: Literal["earlier", "later"]) -> int:
        """The nearest version on this side of one that is gone. It is a later one if no earlier one
        has messages. Raises `ContextNotFound` and `ArchiveUnavailable`."""
        if side == "earlier" and (earlier := await self._at_most(version)):
            return earlier
        while version < self._present and await self._at_most(version) != version:
            if (known := next_known_version(self._replica, self._context, version)) > version:
                version = known
                continue
            seq = await self._count_upto(version) + 1
            version = await self._version_of(seq) if seq <= self._last_seq else self._present
        return version

    async def _at_most(self, version: int) -> int:
        """The newest version up to this one that is not gone; 0 if there is none."""
        store, context = self._replica.store, self._context
        seq = await self._count_upto(version)
        saved = await self._version_of(seq) if seq else 0
        while (found := store.last_rewrite(context.ordinal, version)) is not None:
            newest_seq = read_rewrite(found.record).last_seq
            if newest_seq < 0:
                return 0
            if newest_seq <= seq:
                return max(found.version, saved)
            # This window has an earlier form of the next message.
            version = found.version - 1
            if version < saved:
                seq = await self._count_upto(version)
                saved = await self._version_of(seq) if seq else 0
            await next_slice()
        return saved

    async def _count_upto(self, version: int) -> int:
        """The number of messages that had their last form at `version`."""
        low, high = 0, self._last_seq
        while low < high:
            middle = (low + high + 1) // 2
            if await self._version_of(middle) <= version:
                low = middle
            else:
                high = middle - 1
        return low

    async def _version_of(self, seq: int) -> int:
        rows = await self._histories.stored_messages(self._replica, self._context, seq, seq)
        if not rows:
            raise not_found(self._context.id)  # It was purged during the read.
        return info_decoder.decode(rows[0].info).version
