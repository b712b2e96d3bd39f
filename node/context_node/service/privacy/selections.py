"""Finds and erases all contexts of a user: those that match a selector.

The matches come a page at a time, shard after shard.
"""

import asyncio
from collections.abc import AsyncIterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

import msgspec

from context_node.admission.scheduler import gather_all, next_slice, take_turn
from context_node.cluster.replication.replica import Replica
from context_node.control.placement.shard_ids import shard_for
from context_node.service.contexts.writes import Writes, purge_all
from context_node.service.lookups import stored_replica
from context_node.service.positions import find_positions
from context_node.service.routing import On, Operations, read, write
from context_node.state.api.errors import OutcomeUnknown, Unavailable
from context_node.state.api.requests import ListContexts
from context_node.state.shard.audit import Actor
from context_node.state.shard.context import read_meta
from context_node.state.shard.index_terms import scalar_text
from context_node.state.shard.list_filter import ListFilter
from context_windows.errors import ApiError

PAGE_CONTEXTS = 1_000
"""Maximum number of matches in a page."""

PURGES_AT_ONCE = 100
"""Maximum number of purges that a node has proposed for erasures and not yet stored. All of them
may be applied in one turn of the event loop, and flushed in another."""


class Selector(msgspec.Struct, frozen=True):
    """The contexts whose id has `prefix` and whose metadata has these values."""

    prefix: str
    metadata: Mapping[str, str]
    profile_id: str = ""
    """The profile of the user whom they name, if its id lacks the prefix."""

    def filter(self) -> ListFilter:
        """A list that has at least the matches."""
        return ListFilter(ListContexts(self.prefix, "any", self.metadata))

    def has_values(self, metadata: bytes) -> bool:
        """Whether this JSON object has all values."""
        present = msgspec.json.decode(metadata) if self.metadata else {}
        return all(
            present.get(name) is not None and _is_spelled(present[name], text)
            for name, text in self.metadata.items()
        )


class Selected(msgspec.Struct, frozen=True, array_like=True):
    """A context of a selection."""

    id: str
    incarnation: int
    messages: int


class PageStart(NamedTuple):
    """A page begins in this shard, after this id."""

    shard: int = 0
    after: str = ""


FIRST_PAGE = PageStart()


@dataclass(slots=True)
class Selection:
    """Some contexts of a selector. `next` starts the next page; None after the last."""

    contexts: list[Selected] = field(default_factory=list)
    next: PageStart | None = None


@dataclass(kw_only=True, eq=False)
class Selections(Operations):
    """The operations on all contexts of a selector. They fail while any shard is unavailable."""

    writes: Writes
    _purging: asyncio.Lock = field(default_factory=asyncio.Lock, init=False)

    async def select(self, selector: Selector, start: PageStart = FIRST_PAGE) -> Selection:
        """A page of matches."""
        page, after = Selection(), start.after
        for shard in range(start.shard, self.shards.count):
            await next_slice()
            room = PAGE_CONTEXTS - len(page.contexts)
            if not room:
                page.next = PageStart(shard)
                break
            found, last = await self.matches_in_shard(shard, selector, after, room)
            page.contexts += found
            if last is not None:
                page.next = PageStart(shard, last)
                break
            after = ""
        return page

    async def selected(self, selector: Selector) -> AsyncIterator[Selected]:
        """The contexts of all pages."""
        start: PageStart | None = FIRST_PAGE
        while start is not None:
            page = await self.select(selector, start)
            for one in page.contexts:
                yield one
            start = page.next

    async def erase(self, selector: Selector, start: PageStart, actor: Actor) -> Selection:
        """Purge a page, and return what was purged. Raises `OutcomeUnknown` if it fails after it
        has begun to purge."""
        page = await self.select(selector, start)
        try:
            return Selection(await self._purge(page.contexts, actor), page.next)
        except ApiError as error:
            raise OutcomeUnknown(
                f"The erasure is not complete; send it again. {error.message}", retry_after_s=1
            ) from error

    @read(On.SHARD_REPLICA)
    async def matches_in_shard(
        self, shard: int, selector: Selector, after: str, limit: int
    ) -> tuple[list[Selected], str | None]:
        """The matches after an id. If more follow, also the id after which they do."""
        replica, found = await self._stored_replica(shard), []
        positions = await find_positions(replica, selector.filter(), (0, after), limit + 1)
        ids = [context_id for _, context_id in positions[:limit]]
        for context_id in [selector.profile_id] * (not after) + ids:
            row = replica.store.context_by_id(context_id)
            if row is not None and selector.has_values((meta := read_meta(row.record)).metadata):
                found.append(Selected(row.id, meta.incarnation, meta.last_seq))
        return found, positions[limit - 1][1] if len(positions) > limit else None

    @write(On.SHARD_LEADER)
    async def purge_in_shard(
        self, shard: int, contexts: list[tuple[str, int]], actor: Actor
    ) -> list[str]:
        """Purge contexts, given as (id, incarnation). Returns the ids of those that existed."""
        replica = self.shards.replica(shard)
        async with self.writes.withdrawals.awaited(replica, dict(contexts)), self._purging:
            await take_turn()
            replica.machine.check_serves()
            commands = [
                self.writes.purge_command(replica, name, actor, known) for name, known in contexts
            ]
            purged = await purge_all(replica, commands)
            await replica.flusher.stored()
            return purged

    async def _stored_replica(self, shard: int) -> Replica:
        """The replica, with all acknowledged writes in its database."""
        replica = await stored_replica(self.shards, shard)
        await take_turn()
        if replica.failure is not None:
            raise Unavailable(replica.failure, retry_after_s=1)
        replica.machine.check_serves()
        return replica

    async def _purge(self, contexts: Sequence[Selected], actor: Actor) -> list[Selected]:
        by_shard: dict[int, list[tuple[str, int]]] = {}
        for one in contexts:
            shard = shard_for(one.id, self.shards.count)
            by_shard.setdefault(shard, []).append((one.id, one.incarnation))
        purged: set[str] = set()

        async def purge(shard: int) -> None:
            for first in range(0, len(by_shard[shard]), PURGES_AT_ONCE):
                some = by_shard[shard][first : first + PURGES_AT_ONCE]
                purged.update(await self.purge_in_shard(shard, some, actor))

        await gather_all(map(purge, by_shard))
        return [one for one in contexts if one.id in purged]


def _is_spelled(value: object, text: str) -> bool:
    """Stricter than a list, which reads the id "0e12" as the number 0. That is another user."""
    is_number = type(value) in (int, float)
    return scalar_text(value) == (text.removesuffix(".0") if is_number else text)
