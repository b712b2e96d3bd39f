"""Writes and reads the audit trail, which records erasures and administrative calls. Its events are
spread over several Raft groups, so a read merges them into one list."""

import asyncio
import logging
from dataclasses import dataclass
from typing import NamedTuple

from context_node.admission.scheduler import take_turn
from context_node.cluster.replication.audit_log import log_event
from context_node.cluster.replication.shards import SYSTEM_SHARD
from context_node.service.routing import On, Operations, read, write
from context_node.state.api.errors import ApiError, accepted
from context_node.state.shard.audit import AuditEvent, AuditFilter, NoteCall
from context_node.storage.databases.audit import (
    OWN,
    RESTORED,
    NumberedEvent,
    newest_first,
    read_events,
)

logger = logging.getLogger("contextstore.audit")

NUMBER_MAX = 2**63 - 1
STORE_TIMEOUT_S = 2.0


class AuditPosition(NamedTuple):
    """The sort key of an audit event across all shards, also used as a pagination cursor."""

    at_ms: int
    shard: int
    number: int


class AuditPage(NamedTuple):
    """One page of audit events, newest first. `next` is the cursor for the next page, or None on
    the last."""

    events: list[AuditEvent]
    next: AuditPosition | None


@dataclass(kw_only=True, eq=False)
class Audit(Operations):
    """Records events in the audit trail, and lists them."""

    async def record_call(self, event: AuditEvent) -> None:
        """Log an audit event for an API call, and try to store it in the replicated audit trail.

        Storing is best effort, because administrators must still be able to call a cluster that has
        lost its quorum.
        """
        log_event(event)
        try:
            async with asyncio.timeout(STORE_TIMEOUT_S):
                await self.note_call(event)
        except ApiError, TimeoutError:
            fields = {"action": event.action, "request_id": event.actor.request_id}
            logger.warning(
                "an audit event was logged, but may be missing from the audit trail",
                extra={"event": "audit_not_stored", **fields},
            )

    @write(On.SYSTEM_LEADER)
    async def note_call(self, event: AuditEvent) -> None:
        """Store an audit event in the Raft group that holds cluster-wide data."""
        system = self.shards.replica(SYSTEM_SHARD)
        accepted(await system.propose(NoteCall(self.now_ms(), event)))

    async def audit(
        self, wanted: AuditFilter, before: AuditPosition | None, limit: int
    ) -> AuditPage:
        """Return a page of up to `limit` matching audit events from all shards, newest first.
        `before` is the previous page's cursor, or None for the first page."""
        at_ms, last_shard, number = before or (NUMBER_MAX, 0, 0)
        found: list[tuple[AuditPosition, AuditEvent]] = []
        for shard in (*range(self.shards.count), SYSTEM_SHARD):
            # Events of the same millisecond are ordered by shard. So at the cursor's time, lower
            # shards have all their events left, and higher shards none.
            below = NUMBER_MAX if shard < last_shard else -NUMBER_MAX
            below = number if shard == last_shard else below
            events = await self.shard_audit(shard, wanted, (at_ms, below), limit + 1)
            await take_turn()
            found += [(AuditPosition(event.at_ms, shard, at), event) for at, event in events]
            found = sorted(found, key=lambda one: one[0], reverse=True)[: limit + 1]
        following = found[limit - 1][0] if len(found) > limit else None
        return AuditPage([event for _, event in found[:limit]], following)

    @read(On.SHARD_REPLICA)
    async def shard_audit(
        self, shard: int, wanted: AuditFilter, before: tuple[int, int], limit: int
    ) -> list[NumberedEvent]:
        """Return a page of one shard's audit events that match `wanted`.

        The cluster's own events come first, then any that were restored from a backup. Each group
        has up to `limit` events, newest first. `before` is the pagination cursor: `(time in ms,
        event number)`.
        """
        replica = await self.shards.current(shard)
        if replica.machine.changes.audit or replica.machine.changes.restored_events:
            await replica.flusher.stored()
        await take_turn()
        own = newest_first(wanted, before, limit, OWN, is_in_order=not replica.machine.reached_ms)
        restored = newest_first(wanted, before, limit, RESTORED, is_in_order=True)
        return read_events([*replica.store.query(*own), *replica.store.query(*restored)])
