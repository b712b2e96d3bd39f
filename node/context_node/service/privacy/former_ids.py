"""Records the ids that a user had before a merge, so that an erasure or an export finds them.

A merge cannot move what a guest has said in the chats of others, their usage, or the facts that do
not fit the account's profile. So it leaves a *merge record*: a context without messages, whose
metadata names both users. As a context, it is in each backup and in the archive. Its id has the
form of a profile's, which keeps it out of users' lists and searches. An erasure purges it once
nothing is stored under the guest's id.
"""

from contextlib import suppress
from dataclasses import dataclass
from typing import Final, NamedTuple

from context_node.service.accounts.sums import AccountSums
from context_node.service.contexts.writes import Writes
from context_node.service.lookups import Tenants
from context_node.service.privacy.selectors import Selector
from context_node.service.reads.lists import Lists
from context_node.state.api.errors import ContextNotFound
from context_node.state.api.requests import ListContexts, PolicyChoice, PutContext
from context_node.state.api.views import ContextView
from context_node.state.shard.audit import Actor
from context_node.state.shard.members import MEMBER, OWNER
from context_node.state.shard.sharing import RecallScope

MERGED_USER: Final = "merged_user"
MERGED_INTO: Final = "merged_into"


class Merge(NamedTuple):
    """In the chats under `prefix`, `user` has become `into`."""

    prefix: str
    user: str
    into: str

    @property
    def record_id(self) -> str:
        return RecallScope(self.prefix, f"{MERGED_USER} {self.user}", self.into).profile_id


@dataclass(frozen=True, slots=True)
class FormerIds:
    """Each method is safe to repeat, and fails while any shard is unavailable."""

    lists: Lists
    writes: Writes
    account_sums: AccountSums
    tenants: Tenants

    async def record(self, merge: Merge) -> bool:
        """Record a merge, unless nothing will stay under the old id. Returns whether it has."""
        if not await self._is_needed(merge):
            return False
        metadata = {MERGED_USER: merge.user, MERGED_INTO: merge.into}
        request = PutContext(policy=PolicyChoice("last_n"), metadata=metadata, retention="forever")
        await self.writes.put_context(merge.record_id, request)
        return True

    async def selectors(self, selector: Selector) -> list[Selector]:
        """Return a selector, and then a like one for each id that its user had before."""
        found = [selector]
        for merge in await self._merges_into(selector.prefix, selector.user):
            prefix = max(selector.prefix, merge.prefix, key=len)
            former = Selector(prefix, {**selector.metadata, OWNER: merge.user})
            if former not in found and merge.user != selector.user:
                found.append(former)
        return found

    async def profile_ids(self, selector: Selector) -> list[str]:
        """Return the ids of the profiles that the selector's user may have under former ids."""
        _, *former = await self.selectors(selector)
        return [self._profile_id(each.prefix, each.user) for each in former]

    async def drop_unneeded(self, selector: Selector, actor: Actor) -> None:
        """After a user's erasure, purge those of their records that lead to nothing any more."""
        if not selector.user:
            return
        earlier = await self._merges_into(selector.prefix, selector.user)
        later = await self._merges(selector.prefix, MERGED_USER, selector.user)
        # The oldest goes first, because a retry finds it only through the newer ones.
        for merge in [*reversed(earlier), *later]:
            if not await self._is_needed(merge):
                with suppress(ContextNotFound):
                    await self.writes.purge_context(merge.record_id, actor)

    async def _merges_into(self, prefix: str, user: str) -> list[Merge]:
        """Return the merges into a user, then those into the merged users, and so on."""
        found = await self._merges(prefix, MERGED_INTO, user) if user else []
        for merge in found:  # The list grows meanwhile. Merges can form a circle.
            earlier = await self._merges(
                max(prefix, merge.prefix, key=len), MERGED_INTO, merge.user
            )
            found += [each for each in earlier if each not in found]
        return found

    async def _merges(self, prefix: str, field: str, user: str) -> list[Merge]:
        """Return the merges that name a user in `field`, and concern any chats under `prefix`."""
        request = ListContexts(self.tenants.of(prefix), "any", {field: user})
        merges = [_recorded(view) async for view in self.lists.all_contexts(request)]
        return [
            merge
            for merge in merges
            if merge is not None and user == (merge.user if field == MERGED_USER else merge.into)
            if merge.prefix.startswith(prefix) or prefix.startswith(merge.prefix)
        ]

    async def _is_needed(self, merge: Merge) -> bool:
        for each in merge, *await self._merges_into(merge.prefix, merge.user):
            if await self._has_data(each.prefix, each.user):
                return True
        return False

    async def _has_data(self, prefix: str, user: str) -> bool:
        """Whether a user has ever joined a chat under `prefix`, or has a profile or usage."""
        for request in (
            ListContexts(prefix, "any", {MEMBER + user: "true"}, limit=1),
            ListContexts(prefix, "any", {MEMBER + user: "false"}, limit=1),
            ListContexts(self._profile_id(prefix, user), "any", limit=1),
        ):
            async for _ in self.lists.all_contexts(request):
                return True
        async for _ in self.account_sums.of_user(self.tenants.of(prefix), user):
            return True
        return False

    def _profile_id(self, prefix: str, user: str) -> str:
        return RecallScope(self.tenants.of(prefix), OWNER, user).profile_id


def _recorded(view: ContextView) -> Merge | None:
    """Return the merge that a context records. An app may let its users choose the id and the
    metadata of a chat, but such a chat has an owner, and so cannot pass for a record."""
    user, into = view.metadata.get(MERGED_USER), view.metadata.get(MERGED_INTO)
    if type(user) is not str or type(into) is not str or OWNER in view.metadata:
        return None
    prefix = view.id[: -len(Merge("", user, into).record_id)]
    merge = Merge(prefix, user, into)
    return merge if merge.record_id == view.id else None
