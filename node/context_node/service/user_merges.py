"""Makes all that a guest has an account's: their chats, own fields and remembered facts.

The chats move first, because a fact can name only the sources that are in its user's scope. Each
step is safe to repeat, so a failed merge is completed by sending it again. For what cannot move,
see `privacy/former_ids.py`.
"""

import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import NamedTuple

from context_node.service.answers.ending.departures import Departure
from context_node.service.answers.ending.stops import Stops
from context_node.service.answers.shared.context_ref import ContextRef
from context_node.service.contexts.writes import Writes
from context_node.service.feature_level import FeatureLevel
from context_node.service.lookups import Tenants, find_context
from context_node.service.privacy.former_ids import FormerIds, Merge
from context_node.service.profiles import Profiles
from context_node.service.reads.lists import Lists
from context_node.service.routing import On, Operations, write
from context_node.state.api.errors import ApiError, ContextNotFound, accepted
from context_node.state.api.requests import ListContexts
from context_node.state.shard.audit import Actor
from context_node.state.shard.commands import MergeUser
from context_node.state.shard.members import MEMBERS_LEVEL, OWNER, role_of
from context_node.state.shard.sharing import RecallScope, is_profile

PAGE_CHATS = 100
"""After this many chats, a request ends, so that its client does not time out."""

WAIT_S = 5.0
"""How long a request waits, in all, for turns that it would have to stop."""


class Merged(NamedTuple):
    """What one request has done."""

    ids: list[str]
    is_complete: bool = False
    kept_facts: int = 0


@dataclass(kw_only=True, eq=False)
class UserMerges(Operations):
    lists: Lists
    writes: Writes
    stops: Stops
    profiles: Profiles
    former_ids: FormerIds
    tenants: Tenants
    feature_level: FeatureLevel

    async def merge(
        self, prefix: str, user: str, into: str, actor: Actor, on_progress: Callable[[], None]
    ) -> Merged:
        """Move some of a user's chats under `prefix`, and with the last of them the facts. A chat
        that has moved no longer names the user, so the next call needs no position."""
        await self.feature_level.require(MEMBERS_LEVEL, "Merges of users")
        tenant, ids = self.tenants.of(prefix), list[str]()
        # This comes first, so that an erasure also finds what a failed merge has left behind.
        is_recorded = await self.former_ids.record(Merge(prefix, user, into))
        deadline = time.monotonic() + WAIT_S
        async for view in self.lists.all_contexts(ListContexts(prefix, "any", user=user)):
            # The same id in another tenant is another person.
            is_chat = self.tenants.of(view.id) == tenant and not is_profile(view.id)
            if is_chat and role_of(view.metadata, user) in ("owner", "member"):
                if len(ids) == PAGE_CHATS:
                    return Merged(ids)
                with suppress(ContextNotFound):
                    wait_s = max(0.0, deadline - time.monotonic())
                    await self.merge_in_context(view.id, user, into, wait_s)
                    ids.append(view.id)
                on_progress()
        if not is_recorded:  # A waiting question may have been booked meanwhile.
            await self.former_ids.record(Merge(prefix, user, into))
        old, new = RecallScope(tenant, OWNER, user), RecallScope(tenant, OWNER, into)
        return Merged(ids, True, await self.profiles.adopt(new.profile_id, new, old, actor))

    @write(On.SHARD_LEADER)
    async def merge_in_context(self, context_id: str, user: str, into: str, wait_s: float) -> None:
        await self.feature_level.require(MEMBERS_LEVEL, "Merges of users")
        replica, _ = await find_context(self.shards, context_id)
        departure = Departure(self.stops, ContextRef(replica, context_id), user, into)
        wait_s = wait_s if self.router is None else min(wait_s, self.router.wait_s_max)
        await departure.let_turns_finish(wait_s)
        # With the lock, a question that has passed its check is stored before its sender leaves.
        async with self.writes.cleaning_quotes(context_id), self.write_locks.hold(context_id):
            with suppress(ApiError):  # A deleted chat takes no stop, and must move all the same.
                await departure.stop_turns()
            command = MergeUser(context_id, self.now_ms(), self.rules, user, into)
            accepted(await replica.propose(command))
