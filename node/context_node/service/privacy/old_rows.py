"""Lets erasures reach the chats that a restore has left out, which only the archive has."""

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass

from context_node.control.placement.shard_ids import shard_for
from context_node.service.feature_level import FeatureLevel
from context_node.service.privacy.selectors import Selector
from context_node.service.routing import On, Operations, write
from context_node.state.api.errors import accepted
from context_node.state.shard.audit import Actor, AuditEvent, NoteCall
from context_node.state.shard.lineage import LINEAGE_LEVEL, Lineage
from context_node.state.shard.old_rows import erasure_by_id, erasure_by_selector


@dataclass(kw_only=True, eq=False)
class OldRows(Operations):
    """Records erasures in a shard's audit trail. The archiver carries them out when it copies the
    trail, so they wait while Postgres is down. Each is safe to repeat."""

    feature_level: FeatureLevel
    has_archive: bool
    stored_lineage: Callable[[], Awaitable[Lineage]]

    async def erase_selected(self, selectors: Sequence[Selector], actor: Actor) -> None:
        """Erase the old rows of the chats that match a selector, or that its user has joined."""
        events = [erasure_by_selector(each.prefix, each.metadata, actor) for each in selectors]
        events += [erasure_by_id(each.profile_id, actor) for each in selectors if each.profile_id]
        await self._record(events)

    async def erase_chat(self, context_id: str, actor: Actor) -> None:
        """Erase the old rows of a chat that the cluster does not have."""
        await self._record([erasure_by_id(context_id, actor)])

    async def _record(self, events: list[AuditEvent]) -> None:
        if await self._may_have_old_rows():
            for event in events:
                await self.note_erasure(shard_for(event.subject, self.shards.count), event)

    async def _may_have_old_rows(self) -> bool:
        if not await self.feature_level.has(LINEAGE_LEVEL):
            return False
        # A restored cluster may be given its original's archive at any later time.
        if any(replica.machine.restore.incarnation_base for replica in self.shards.all()):
            return True
        if not self.has_archive:
            return False
        # It may have reclaimed its archive, or this node may have no replica of a shard.
        lineage = await self.stored_lineage()
        return bool(lineage.replaces or lineage.restored)

    @write(On.SHARD_LEADER)
    async def note_erasure(self, shard: int, event: AuditEvent) -> None:
        replica = self.shards.replica(shard)
        replica.machine.check_serves()
        accepted(await replica.propose(NoteCall(self.now_ms(), event)))
