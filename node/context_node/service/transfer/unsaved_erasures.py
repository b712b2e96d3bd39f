"""Makes a shard keep the records of the erasures that its backups lack.

A restore needs them, however many there are. They stay on disk, beyond the audit trail's usual
limit, until a later backup has saved them. A cluster without any backup keeps none beyond it.
"""

from context_node.cluster.replication.replica import Replica
from context_node.state.api.errors import accepted
from context_node.state.shard.audit import NoteSavedErasures
from context_node.storage.databases.audit import last_before

STEP_EVENTS = 10_000
"""How many records one entry releases. Other requests wait while they are deleted."""


async def keep_erasures_since(replica: Replica, since_ms: int, now_ms: int) -> None:
    """Keep the records from `since_ms` on, and release the earlier ones. Call this on the shard's
    leader, from feature level 7 on. It is safe to repeat."""
    while True:
        await replica.flusher.stored()
        saved = replica.machine.saved_erasures
        number = replica.store.query(*last_before(since_ms, saved or 0, STEP_EVENTS))[0][0]
        if number == saved:
            return
        accepted(await replica.propose(NoteSavedErasures(now_ms, number)))
