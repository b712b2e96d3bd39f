"""Applies the retention to the chats that a restore has left out, which only the archive has."""

from dataclasses import dataclass

from context_node.cluster.replication.audit_log import log_erasure
from context_node.cluster.replication.replica import Replica
from context_node.jobs.archive.old_rows import START, RowKey
from context_node.jobs.archive.postgres import Postgres
from context_node.jobs.backup.row_checks import MALFORMED
from context_node.state.shard.audit import Actor
from context_node.state.shard.context import read_meta
from context_node.state.shard.old_rows import erasure_by_id

SHARD = 0
"""The shard whose leader does this for all chats. Every shard has the policies and the cluster's
retention."""

PAUSE_MS = 3_600_000
"""The time between two passes over the archive."""

_RETENTION = Actor(cause="retention")


@dataclass(eq=False)
class OldRowExpiry:
    """Walks through the archive, a page at a time, so that it does not delay the copying."""

    archive: Postgres
    _after: RowKey = START
    _ended_ms: int | None = None

    async def step(self, replica: Replica, term: int, now_ms: int) -> None:
        """Delete the expired chats of the next page, if that is due. Raises `ArchiveError`."""
        # abs(): the clock may have been set back.
        is_resting = self._ended_ms is not None and abs(now_ms - self._ended_ms) < PAUSE_MS
        if replica.shard != SHARD or is_resting:
            return
        if (page := await self.archive.left_out(self._after)) is None:
            return
        # The clock of Postgres must agree, so that one wrong clock deletes nothing.
        passed_ms, expired = min(now_ms, page.now_ms), list[str]()
        for key in page.chats:
            record = await self.archive.record(key)
            if record is not None and _has_expired(replica, record, passed_ms):
                expired.append(key[0])
        await self.archive.erase_old_rows(replica.shard, term, expired)
        for context_id in expired:
            log_erasure(erasure_by_id(context_id, _RETENTION), context_id)
        self._after = page.last or START
        self._ended_ms = None if page.last else now_ms


def _has_expired(replica: Replica, record: bytes, now_ms: int) -> bool:
    try:
        meta = read_meta(record)
    except MALFORMED:
        return False
    config, machine = meta.overridden or meta.config, replica.machine
    # The restore may have left out the chat's policy too, and that may keep it forever.
    if not config.retention and config.policy.ref and config.policy.ref not in machine.policies:
        return False
    return machine.has_expired(meta, now_ms)
