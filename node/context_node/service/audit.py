"""Records calls in the system group, and reads the audit events of all groups as one list."""

from typing import NamedTuple

from context_node.admission.scheduler import next_slice
from context_node.contexts.api.errors import accepted
from context_node.contexts.shard.audit import AuditEvent, NoteCall
from context_node.replication.shards import SYSTEM_SHARD
from context_node.service.operations import Operations
from context_node.service.routing import On, read, write
from context_node.storage.state.audit import AuditFilter, NumberedEvent, newest_first, read_events

NUMBER_MAX = 2**63 - 1


class AuditPosition(NamedTuple):
    """Orders the events of all groups."""

    at_ms: int
    shard: int
    number: int


class AuditPage(NamedTuple):
    """Events, the newest first. `next` starts the next page; None at the end."""

    events: list[AuditEvent]
    next: AuditPosition | None


class Audit(Operations):
    """The operations of the audit trail."""

    @write(On.SYSTEM_LEADER)
    async def note_call(self, event: AuditEvent) -> None:
        """Record a call."""
        system = self._shards.replica(SYSTEM_SHARD)
        accepted(await system.propose(NoteCall(self._now_ms(), event)))

    async def audit(
        self, wanted: AuditFilter, before: AuditPosition | None, limit: int
    ) -> AuditPage:
        """The newest `limit` of the selected events before a position."""
        at_ms, last_shard, number = before or (NUMBER_MAX, 0, 0)
        found: list[tuple[AuditPosition, AuditEvent]] = []
        for shard in (*range(self._shards.count), SYSTEM_SHARD):
            await next_slice()
            below = number if shard == last_shard else NUMBER_MAX if shard < last_shard else 0
            events = await self.shard_audit(shard, wanted, (at_ms, below), limit + 1)
            found += [(AuditPosition(event.at_ms, shard, at), event) for at, event in events]
            found = sorted(found, key=lambda one: one[0], reverse=True)[: limit + 1]
        following = found[limit - 1][0] if len(found) > limit else None
        return AuditPage([event for _, event in found[:limit]], following)

    @read(On.SHARD_REPLICA)
    async def shard_audit(
        self, shard: int, wanted: AuditFilter, before: tuple[int, int], limit: int
    ) -> list[NumberedEvent]:
        """`newest_first` of one group."""
        replica = self._shards.replica(shard)
        await replica.read_barrier()
        if replica.machine.changes.audit:
            await replica.stored()
        return read_events(replica.store.query(*newest_first(wanted, before, limit)))
