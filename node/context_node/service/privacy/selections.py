"""Finds or erases all of a user's data, one page at a time.

The data includes the user's chats, which are selected by id prefix and metadata. It also includes
the user's *profile*, a separate context of facts remembered about them. A profile's id does not
identify the user, so it is found through the chats. It is left out if an unselected chat still uses
it. The LangGraph thread of a chat goes with that chat, whatever the thread's own metadata says.
"""

import asyncio
from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import aclosing
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

import msgspec

from context_node.admission.scheduler import gather_all, next_slice, take_turn
from context_node.cluster.replication.replica import Replica
from context_node.control.placement.shard_ids import shard_for
from context_node.service.contexts.writes import Writes, purge_all
from context_node.service.files.files import Files
from context_node.service.lookups import Tenants, pause, stored_replica
from context_node.service.positions import find_positions
from context_node.service.privacy.former_ids import FormerIds
from context_node.service.privacy.selectors import Selector
from context_node.service.privacy.threads import Threads
from context_node.service.routing import On, Operations, read, write
from context_node.service.search.scopes import chats_in_scope
from context_node.state.api.errors import ApiError, OutcomeUnknown, Unavailable
from context_node.state.shard.audit import Actor
from context_node.state.shard.context import ACTIVE, read_meta
from context_node.state.shard.list_filter import CHECKPOINTS_SIGN
from context_node.state.shard.members import OWNER
from context_node.state.shard.sharing import RecallScope, is_profile, named_scopes

PAGE_CONTEXTS = 1_000
"""The most matching contexts in one page, when listing or erasing all of a user's data."""

SCOPES_AT_ONCE, RECORDS_AT_ONCE = 1_000, 50
"""Batch sizes for finding the facts remembered about users, in order to export or erase them.

Users are processed `SCOPES_AT_ONCE` at a time, and one database query looks up `RECORDS_AT_ONCE` of
them.
"""

PURGES_AT_ONCE = 100
"""How many contexts a node purges at once when it erases a user. A larger batch would block other
requests for too long."""

PASSES_MAX = 16
"""How often an erasure searches again for forks that were made while it ran."""


class Selected(msgspec.Struct, frozen=True, array_like=True):
    """A context that has been selected for export or erasure, with its number of messages."""

    id: str
    incarnation: int
    messages: int
    is_fork: bool = False


class PageStart(NamedTuple):
    """A pagination cursor: the next page begins in `shard`, after the context id `after`."""

    shard: int = 0
    after: str = ""
    has_kept_profiles: bool = False
    """Whether an earlier page of this export or erasure left out the facts remembered about a user.
    That happens when only some of the user's chats are selected."""


FIRST_PAGE = PageStart()


@dataclass(slots=True)
class Selection:
    """One page of the contexts selected for export or erasure. `next` is the cursor for the
    following page, or None on the last page."""

    contexts: list[Selected] = field(default_factory=list)
    next: PageStart | None = None
    kept_profiles: list[str] = field(default_factory=list)
    """The ids of the user profiles that this export or erasure skips, because chats outside the
    selection also use them. A profile holds the facts remembered about a user. The list is always
    empty when selecting by metadata."""


@dataclass(kw_only=True, eq=False)
class Selections(Operations):
    """The operations that list or erase all of a user's contexts. They fail while any shard is
    unavailable."""

    writes: Writes
    files: Files
    tenants: Tenants
    former_ids: FormerIds
    threads: Threads
    _purging: asyncio.Lock = field(default_factory=asyncio.Lock, init=False)

    async def select(self, selector: Selector, start: PageStart = FIRST_PAGE) -> Selection:
        """Return one page of the contexts that match `selector`, for export or erasure.

        Facts remembered about a user are kept in a context of their own. That context is included
        too, if all chats that use those facts match `selector`.
        """
        page = await self._matches(selector, start)
        profiles, kept = await self._profiles(selector, page.contexts)
        related = await self.threads.contexts_of([one.id for one in page.contexts])
        # The profiles of a user's former ids go with the user's own, so on only one page.
        if not selector.other_fields:
            has_own_profile = start == FIRST_PAGE
        else:
            own_id = RecallScope(self.tenants.of(selector.prefix), OWNER, selector.user).profile_id
            has_own_profile = any(one.id == own_id for one in profiles)
        if has_own_profile:
            related += await self.former_ids.profile_ids(selector)
        page.contexts += profiles
        for shard, ids in self._by_shard(dict.fromkeys(related)).items():
            page.contexts += await self.unselected_in_shard(shard, selector, ids)
        page.kept_profiles = [] if selector.metadata else kept
        has_kept = start.has_kept_profiles or bool(page.kept_profiles)
        page.next = page.next and page.next._replace(has_kept_profiles=has_kept)
        return page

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

    async def selected(self, selector: Selector) -> AsyncIterator[Selected]:
        """Yield every matching context, fetching pages as needed."""
        start: PageStart | None = FIRST_PAGE
        while start is not None:
            page = await self.select(selector, start)
            for one in page.contexts:
                yield one
            start = page.next

    async def erase(
        self,
        selector: Selector,
        start: PageStart,
        actor: Actor,
        closed_prefix: str | None = None,
        selected: Selection | None = None,
    ) -> Selection:
        """Permanently delete the next batch of contexts that match `selector`, beginning at the
        pagination cursor `start`. From feature level 7 on, a `closed_prefix` leaves the tasks that
        close their owners' public forks under it. Pass the batch as `selected` if you have read it.

        Returns the deleted contexts and the next cursor. Raises `OutcomeUnknown` if it fails
        partway.
        """
        page = selected or await self.select(selector, start)
        profiles = [one for one in page.contexts if is_profile(one.id)]
        others = [one for one in page.contexts if not is_profile(one.id)]
        threads = [one for one in others if CHECKPOINTS_SIGN in one.id]
        chats = [one for one in others if CHECKPOINTS_SIGN not in one.id]
        try:
            # Profiles and threads go first, because a repeat finds them only through their chats.
            purged = await self._purge(profiles, actor, None)
            purged += await self._purge(threads, actor, closed_prefix)
            purged += await self._purge(chats, actor, closed_prefix)
            if page.next is None:
                purged += await self._purge_new_forks(selector, actor, closed_prefix)
            return Selection(purged, page.next, page.kept_profiles)
        except ApiError as error:
            raise OutcomeUnknown(
                f"The erasure is not complete; send it again. {error.message}", retry_after_s=1
            ) from error

    async def _purge_new_forks(
        self, selector: Selector, actor: Actor, closed_prefix: str | None
    ) -> list[Selected]:
        """Purge the forks that have appeared where the erasure had already searched. Any other new
        match is a later chat of the user, and stays."""
        purged = list[Selected]()
        for _ in range(PASSES_MAX):
            page = await self._matches(selector, FIRST_PAGE)
            forks = [found for found in page.contexts if found.is_fork]
            while page.next is not None:
                page = await self._matches(selector, page.next)
                forks += [found for found in page.contexts if found.is_fork]
            if not forks:
                return purged
            purged += await self._purge(forks, actor, closed_prefix)
        raise Unavailable("The user's chats keep being forked.")

    @read(On.SHARD_REPLICA)
    async def matches_in_shard(
        self, shard: int, selector: Selector, after: str, limit: int
    ) -> tuple[list[Selected], str | None]:
        """Find up to `limit` contexts in one shard that match `selector`, starting after the
        context id `after`. Returns `(contexts, cursor)`, where `cursor` is the `after` for the next
        call, or None at the end."""
        replica, found = await self._stored_replica(shard), []
        positions = await find_positions(replica, selector.filter(), (0, after), limit + 1)
        ids = [context_id for _, context_id in positions[:limit]]
        for context_id in [selector.profile_id] * (not after) + ids:
            row = replica.store.context_by_id(context_id)
            if row is None:
                continue
            meta = read_meta(row.record)
            if selector.has_values(meta.shown_metadata):
                is_fork = meta.history.copied_seq > 0
                found.append(Selected(row.id, meta.incarnation, meta.last_seq, is_fork))
        return found, positions[limit - 1][1] if len(positions) > limit else None

    async def _profiles(
        self, selector: Selector, chats: Sequence[Selected]
    ) -> tuple[list[Selected], list[str]]:
        """Find the user profiles (collections of remembered facts) that `chats` use.

        Returns two lists: the profiles used only by chats that match `selector`, and the ids of the
        profiles that other chats use too.
        """
        profiles: dict[RecallScope, Selected] = {}
        for shard, ids in self._by_shard(one.id for one in chats).items():
            profiles.update(await self.profiles_of_chats(shard, selector, ids))
        first_ids = await self._first_chats(selector, [*profiles], is_selected=True)
        on_page = {one.id for one in chats}
        # Handle a profile only on the page of its first chat, so that it appears once.
        scopes = [scope for scope, first_id in first_ids.items() if first_id in on_page]
        shared = await self._first_chats(selector, scopes, is_selected=False)
        own = [profiles[scope] for scope in scopes if scope not in shared]
        return own, [scope.profile_id for scope in shared]

    @read(On.SHARD_REPLICA)
    async def profiles_of_chats(
        self, shard: int, selector: Selector, context_ids: list[str]
    ) -> list[tuple[RecallScope, Selected]]:
        """Find the profiles to export or erase along with the given chats. A profile is a separate
        context that holds the facts remembered about a user.

        Returns `(user, profile)` pairs. Profiles that match the request's filter, `selector`, are
        left out because they are covered already.
        """
        replica, found = await self.shards.current(shard), dict[RecallScope, Selected]()
        scopes: dict[str, RecallScope] = {}
        for number, context_id in enumerate(context_ids, 1):
            await pause(replica)
            row = replica.store.context_by_id(context_id)
            if row is not None and not is_profile(context_id):
                # Try every metadata field, because an app can keep a profile without configuring
                # recall.
                named = named_scopes(self.tenants.of(context_id), read_meta(row.record).metadata)
                scopes |= {scope.profile_id: scope for scope in named}
            if len(scopes) >= SCOPES_AT_ONCE or number == len(context_ids):
                for other, ids in self._by_shard(scopes).items():
                    profiles = await self.unselected_in_shard(other, selector, ids)
                    found |= {scopes[one.id]: one for one in profiles}
                scopes.clear()
        return [*found.items()]

    @read(On.SHARD_REPLICA)
    async def unselected_in_shard(
        self, shard: int, selector: Selector, context_ids: list[str]
    ) -> list[Selected]:
        """Return the existing contexts among `context_ids` that do not match `selector`, the filter
        of an export or erasure request."""
        replica, found = await self._stored_replica(shard), []
        for start in range(0, len(context_ids), RECORDS_AT_ONCE):
            await pause(replica)
            some = context_ids[start : start + RECORDS_AT_ONCE]
            for context_id, _, record in replica.store.records(some):
                if not selector.matches(context_id, (meta := read_meta(record)).metadata):
                    found.append(Selected(context_id, meta.incarnation, meta.last_seq))
        return found

    async def _first_chats(
        self, selector: Selector, scopes: Sequence[RecallScope], *, is_selected: bool
    ) -> dict[RecallScope, str]:
        """Search all shards for the first matching chat of each group in `scopes`. A group is
        usually one user's chats.

        If `is_selected` is true, the chat must match `selector`. Otherwise it must be an undeleted
        chat outside that selection. Returns `{group: chat id}`.
        """
        found: dict[RecallScope, str] = {}
        for shard in range(self.shards.count):
            if left := [scope for scope in scopes if scope not in found]:
                found.update(await self.first_chats_in_shard(shard, selector, left, is_selected))
        return found

    @read(On.SHARD_REPLICA)
    async def first_chats_in_shard(
        self, shard: int, selector: Selector, scopes: list[RecallScope], is_selected: bool
    ) -> list[tuple[RecallScope, str]]:
        """Search one shard for the first matching chat of each group in `scopes`. A group is
        usually one user's chats.

        If `is_selected` is true, the chat must match `selector`. Otherwise it must be an undeleted
        chat outside that selection. Returns `(group, chat id)` pairs.
        """
        replica, found = await self._stored_replica(shard), []
        for scope in scopes:
            async with aclosing(chats_in_scope(replica, scope, self.tenants)) as chats:
                async for context_id, meta in chats:
                    is_match = selector.matches(context_id, meta.metadata)
                    if is_match == is_selected and (is_match or meta.status == ACTIVE):
                        found.append((scope, context_id))
                        break
        return found

    def _by_shard(self, context_ids: Iterable[str]) -> dict[int, list[str]]:
        found: dict[int, list[str]] = {}
        for context_id in context_ids:
            found.setdefault(shard_for(context_id, self.shards.count), []).append(context_id)
        return found

    @write(On.SHARD_LEADER)
    async def purge_in_shard(
        self, shard: int, contexts: list[tuple[str, int]], actor: Actor
    ) -> list[str]:
        """Permanently erase contexts of one shard, and return the ids of those that existed.

        `contexts` holds `(id, incarnation)` pairs. A context that has since been created again
        under the same id has another incarnation number, and is not erased.
        """
        return await self._purge_here(shard, contexts, actor, None)

    @write(On.SHARD_LEADER)
    async def purge_and_close_in_shard(
        self, shard: int, contexts: list[tuple[str, int]], actor: Actor, prefix: str
    ) -> list[str]:
        """As `purge_in_shard`, and leave the tasks that close their public forks under `prefix`."""
        return await self._purge_here(shard, contexts, actor, prefix)

    async def _purge_here(
        self, shard: int, contexts: list[tuple[str, int]], actor: Actor, closed_prefix: str | None
    ) -> list[str]:
        replica = self.shards.replica(shard)
        await self.writes.before_purge(contexts)
        async with self.writes.quote_cleanups.awaited(replica, dict(contexts)), self._purging:
            await take_turn()
            replica.machine.check_serves()
            commands = [
                self.writes.purge_command(replica, name, actor, known, closed_prefix)
                for name, known in contexts
            ]
            purged = await purge_all(replica, commands)
            await replica.flusher.stored()
            return purged

    async def _stored_replica(self, shard: int) -> Replica:
        """Return this node's replica of a shard, after waiting until all acknowledged writes have
        reached its database. Raises `Unavailable` if the replica has stopped."""
        replica = await stored_replica(self.shards, shard)
        await take_turn()
        if replica.failure is not None:
            raise Unavailable(replica.failure, retry_after_s=1)
        replica.machine.check_serves()
        return replica

    async def _purge(
        self, contexts: Sequence[Selected], actor: Actor, prefix: str | None
    ) -> list[Selected]:
        by_shard: dict[int, list[tuple[str, int]]] = {}
        for one in contexts:
            shard = shard_for(one.id, self.shards.count)
            by_shard.setdefault(shard, []).append((one.id, one.incarnation))
        purged: set[str] = set()

        async def purge(shard: int) -> None:
            for first in range(0, len(by_shard[shard]), PURGES_AT_ONCE):
                some = by_shard[shard][first : first + PURGES_AT_ONCE]
                if prefix is None:
                    purged.update(await self.purge_in_shard(shard, some, actor))
                else:
                    purged.update(await self.purge_and_close_in_shard(shard, some, actor, prefix))

        await gather_all(map(purge, by_shard))
        if contexts:  # A fork that is being copied has their text, and no search finds it yet.
            cancel = partial(self.files.cancel_forks, source_ids=[one.id for one in contexts])
            await gather_all(map(cancel, range(self.shards.count)))
        return [one for one in contexts if one.id in purged]
