"""Proposes many purges in one shard."""

from collections.abc import Sequence

from context_node.admission.scheduler import gather_all
from context_node.contexts.api.errors import ContextNotFound, VersionConflict, accepted
from context_node.contexts.shard.commands import Purge
from context_node.replication.replica import Replica


async def purge_all(replica: Replica, commands: Sequence[Purge]) -> list[str]:
    """Returns the ids that these commands have purged: a context may be gone already, or a
    condition may fail. Raises an `ApiError` if any other may be left, after all have ended."""

    async def purge(command: Purge) -> bool:
        try:
            accepted(await replica.propose(command))
        except (ContextNotFound, VersionConflict):
            return False
        return True

    results = await gather_all(map(purge, commands))
    return [one.context_id for one, is_purged in zip(commands, results, strict=True) if is_purged]
