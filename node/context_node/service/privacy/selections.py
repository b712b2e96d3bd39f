"""Finds and erases all contexts of a user: those that match a selector, and all their forks.

The matches come a page at a time, shard after shard. Forks can be in any shard, so each page asks
all shards for them.

Invariant: a match is purged after its forks. So an erasure that is cut leaves the match, and a
repeat finds the rest through it.
"""

import asyncio
from collections.abc import AsyncIterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

import msgspec

from context_node.admission.scheduler import gather_all, next_slice, take_turn
from context_node.contexts.api.errors import ApiError, OutcomeUnknown, Unavailable
from context_node.contexts.api.requests import ListContexts
from context_node.contexts.shard.audit import Actor
from context_node.contexts.shard.branches import ancestor_id
from context_node.contexts.shard.context import ContextMeta, read_meta
from context_node.contexts.shard.index_terms import root_term, scalar_text
from context_node.contexts.shard.list_filter import ListFilter
from context_node.replication.replica import Replica
from context_node.replication.shards import shard_for
from context_node.service.contexts.writes import Writes, purge_all
from context_node.service.files.files import Files
from context_node.service.lookups import stored_replica
from context_node.service.positions import find_positions
from context_node.service.routing import On, Operations, read, write

PAGE_CONTEXTS = 1_000
"""Maximum number of matches in a page. One call of an erasure takes about as many forks too."""

PURGES_AT_ONCE = 100
"""Maximum number of purges that a node has proposed for erasures and not yet stored. All of them
may be applied in one turn of the event loop, and flushed in another."""


class Selector(msgspec.Struct, frozen=True):
    """The contexts whose id has `prefix` and whose metadata has these values."""

    prefix: str
    metadata: Mapping[str, str]
    within: str = ""
    """Only forks whose id begins with this count: the prefix of the API key."""

    def filter(self) -> ListFilter:
        """A list that has at least the matches."""
        return ListFilter(ListContexts(self.prefix, "any", self.metadata))

    def compare(self, metadata: bytes) -> list[bool | None]:
        """For each value, whether this JSON object has it; None if that field has no value."""
        present = msgspec.json.decode(metadata) if self.metadata else {}
        return [
            None if present.get(name) is None else _is_spelled(present[name], text)
            for name, text in self.metadata.items()
        ]


class Selected(msgspec.Struct, frozen=True, array_like=True):
    """A context of a selection."""

    id: str
    incarnation: int
    messages: int
    is_match: bool
    """If not, it is selected only as a fork."""
    is_foreign: bool
    """Whether its metadata has another value than the selector: it is another user's fork."""
    root_id: str
    ancestor_id: bytes
    ancestors: tuple[bytes, ...]
    """The last three as in `Lineage`."""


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
    files: Files
    _purging: asyncio.Lock = field(default_factory=asyncio.Lock, init=False)

    async def select(self, selector: Selector, start: PageStart = FIRST_PAGE) -> Selection:
        """A page of matches with their forks. Each context is in one page."""
        page = await self._matches(selector, start)
        forks = await self._forks(selector, page.contexts)
        own = {one.ancestor_id for one in page.contexts}
        matching = own | {one.ancestor_id for one in forks if one.is_match}
        # A fork belongs to the page of its nearest ancestor that matches.
        page.contexts += [
            one
            for one in forks
            if not one.is_match
            and next(each for each in reversed(one.ancestors) if each in matching) in own
        ]
        return page

    async def selected(self, selector: Selector) -> AsyncIterator[Selected]:
        """The contexts of all pages, for an export. So the forks of other users are left out: what
        they have from this user is in their source, and the rest is not this user's to read."""
        start: PageStart | None = FIRST_PAGE
        while start is not None:
            page = await self.select(selector, start)
            for one in page.contexts:
                if not one.is_foreign:
                    yield one
            start = page.next

    async def erase(self, selector: Selector, start: PageStart, actor: Actor) -> Selection:
        """Purge a page, and return what was purged. Raises `OutcomeUnknown` if it fails after it
        has begun to purge."""
        page, done = await self._matches(selector, start), Selection(next=start)
        forks = await self._forks(selector, page.contexts, PAGE_CONTEXTS)
        try:
            done.contexts += await self._purge(forks, actor)
            if len(forks) < PAGE_CONTEXTS:
                done.contexts += await self._purge(page.contexts, actor)
                # Clients may have forked them since the search.
                while forks := await self._forks(selector, page.contexts, PAGE_CONTEXTS):
                    done.contexts += await self._purge(forks, actor)
                done.next = page.next
        except ApiError as error:
            raise OutcomeUnknown(
                f"The erasure is not complete; send it again. {error.message}", retry_after_s=1
            ) from error
        return done

    @read(On.SHARD_REPLICA)
    async def matches_in_shard(
        self, shard: int, selector: Selector, after: str, limit: int
    ) -> tuple[list[Selected], str | None]:
        """The matches after an id. If more follow, also the id after which they do."""
        replica, found = await self._stored_replica(shard), []
        positions = await find_positions(replica, selector.filter(), (0, after), limit + 1)
        for _, context_id in positions[:limit]:
            row = replica.store.context_by_id(context_id)
            if (
                row is not None
                and (one := _selected(row.id, read_meta(row.record), selector)).is_match
            ):
                found.append(one)
        return found, positions[limit - 1][1] if len(positions) > limit else None

    @read(On.SHARD_REPLICA)
    async def forks_in_shard(
        self,
        shard: int,
        selector: Selector,
        roots: list[str],
        ancestor_ids: list[bytes],
        after: int,
        is_erasing: bool,
    ) -> tuple[list[Selected], int | None]:
        """The descendants of the contexts with these ancestor ids, among the next members of
        their families after an ordinal. If more may follow, also the ordinal after which they do.
        `is_erasing` cancels the descendants that are still being copied."""
        ancestors = set(ancestor_ids)
        if is_erasing:
            await self.files.cancel_forks(
                self.shards.replica(shard), lambda fork, _: not ancestors.isdisjoint(fork.ancestors)
            )
        replica = await self._stored_replica(shard)
        rows = replica.store.listings.with_terms(list(map(root_term, roots)), after, PAGE_CONTEXTS)
        members = [_selected(row.id, read_meta(row.record), selector) for row in rows]
        found = [
            one
            for one in members
            if one.id.startswith(selector.within) and not ancestors.isdisjoint(one.ancestors)
        ]
        return found, rows[-1].ordinal if len(rows) == PAGE_CONTEXTS else None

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
            await replica.stored()
            return purged

    async def _stored_replica(self, shard: int) -> Replica:
        """The replica, with all acknowledged writes in its database."""
        replica = await stored_replica(self.shards, shard)
        await take_turn()
        if replica.failure is not None:
            raise Unavailable(replica.failure, retry_after_s=1)
        replica.machine.check_serves()
        return replica

    async def _matches(self, selector: Selector, start: PageStart) -> Selection:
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

    async def _forks(
        self, selector: Selector, matches: Sequence[Selected], enough: int | None = None
    ) -> list[Selected]:
        """The other contexts that descend from `matches`: all, or for an erasure at least
        `enough`."""
        roots = sorted({one.root_id for one in matches})
        ancestor_ids = [one.ancestor_id for one in matches]
        known, forks = {(one.id, one.incarnation) for one in matches}, list[Selected]()
        for shard in range(self.shards.count if matches else 0):
            after: int | None = 0
            while after is not None and (enough is None or len(forks) < enough):
                await next_slice()
                found, after = await self.forks_in_shard(
                    shard, selector, roots, ancestor_ids, after, enough is not None
                )
                forks += [one for one in found if (one.id, one.incarnation) not in known]
        return forks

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


def _selected(context_id: str, meta: ContextMeta, selector: Selector) -> Selected:
    lineage, values = meta.lineage, selector.compare(meta.metadata)
    return Selected(
        id=context_id,
        incarnation=meta.incarnation,
        messages=meta.last_seq,
        is_match=context_id.startswith(selector.prefix) and all(values),
        is_foreign=False in values,
        root_id=context_id if lineage is None else lineage.root_id,
        ancestor_id=ancestor_id(context_id, meta.created_at_ms),
        ancestors=() if lineage is None else lineage.ancestors,
    )
