"""Adds members to a chat, removes them, and takes an erased member's id out of it."""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass

from context_node.cluster.replication.replica import Replica
from context_node.service.contexts.writes import Writes
from context_node.service.feature_level import FeatureLevel
from context_node.service.lookups import find_context, find_view
from context_node.service.reads.reads import Reads
from context_node.service.routing import On, Operations, write
from context_node.state.api.errors import ApiError, ContextNotFound, ContextTombstoned, accepted
from context_node.state.api.requests import PatchMetadata
from context_node.state.api.views import ContextView
from context_node.state.shard.audit import Actor
from context_node.state.shard.commands import AddMembers, EraseMember, RemoveMembers
from context_node.state.shard.members import MEMBER, MEMBERS_LEVEL, members_of, role_of
from context_node.state.shard.sharing import OPT_OUT_KEY


@dataclass(kw_only=True, eq=False)
class Memberships(Operations):
    """Until the upgrade from 0.6 is finalized, each change is a patch of the metadata."""

    reads: Reads
    writes: Writes
    feature_level: FeatureLevel
    stop_turns_of: Callable[[str, str], Awaitable[object]]
    """Takes a context's id and a member. The caller holds the context's lock."""

    async def change(self, context_id: str, add: list[str], remove: list[str]) -> ContextView:
        """Remove members, and then add others. A removal also works in a deleted chat and on a full
        disk, and stays if the addition raises `TooLarge`."""
        staying = set(add)
        remove = [user for user in remove if user not in staying]
        if await self.feature_level.has(MEMBERS_LEVEL):
            return await self.change_members(context_id, add, remove)
        known = (await self.reads.get_context(context_id)).metadata
        patch = {MEMBER + user: False for user in remove if MEMBER + user in known}
        patch |= {MEMBER + user: True for user in add if role_of(known, user) != "owner"}
        return await self.writes.patch_metadata(context_id, PatchMetadata(patch))

    async def forget(self, context_id: str, user: str, actor: Actor) -> None:
        """Call this last, when the user has been removed and their messages are erased."""
        if await self.feature_level.has(MEMBERS_LEVEL):
            return await self.erase_member(context_id, user, actor)
        patch = {MEMBER + user: None, OPT_OUT_KEY: False}
        with suppress(ContextTombstoned):
            await self.writes.patch_metadata(context_id, PatchMetadata(patch))

    @write(On.SHARD_LEADER)
    async def change_members(
        self, context_id: str, add: list[str], remove: list[str]
    ) -> ContextView:
        await self.feature_level.require(MEMBERS_LEVEL, "Records of members")
        replica, _ = await find_context(self.shards, context_id)
        # With the lock, a question that has passed its check is stored before its sender leaves.
        async with self.writes.cleaning_quotes(context_id), self.write_locks.hold(context_id):
            present = set(members_of(find_view(replica, context_id).metadata))
            if leaving := tuple(user for user in remove if user in present):
                removal = RemoveMembers(context_id, self.now_ms(), self.rules, leaving)
                accepted(await replica.propose(removal))
            for user in leaving:
                with suppress(ApiError):  # On a full disk, the turn ends when its worker is gone.
                    await self.stop_turns_of(context_id, user)
            if add:
                addition = AddMembers(context_id, self.now_ms(), self.rules, tuple(add))
                accepted(await replica.propose(addition))
        return find_view(replica, context_id)

    @write(On.SHARD_LEADER)
    async def erase_member(self, context_id: str, user: str, actor: Actor) -> None:
        await self._erase(self.shards.replica_for(context_id), context_id, user, actor)

    async def erase_restored(
        self, replica: Replica, context_id: str, user: str, actor: Actor
    ) -> None:
        """Erase a member again whom a backup has brought back, while the shard is still closed."""
        with suppress(ContextNotFound):
            await self._erase(replica, context_id, user, actor)

    async def _erase(self, replica: Replica, context_id: str, user: str, actor: Actor) -> None:
        await self.feature_level.require(MEMBERS_LEVEL, "Records of members")
        command = EraseMember(context_id, self.now_ms(), self.rules, user, actor)
        accepted(await replica.propose(command))
