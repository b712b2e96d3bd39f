"""Handlers for `contextstore backup restore` and `contextstore restore`. Their bodies are
MessagePack, because they contain rows as a node stores them. The leader of each shard validates
them."""

from typing import Annotated

import msgspec

from context_node.contexts.api.errors import InvalidRequest
from context_node.contexts.shard.commands import PolicyRecord
from context_node.contexts.shard.loads import ClusterRestore, Completion, LoadPart
from context_node.http.calls import Call, valid_id
from context_node.http.routing import ADMIN, CONTEXT, MSGPACK, Routes

routes = Routes(
    "Cluster",
    errors=(422,),
    body_types=(MSGPACK,),
    body_bytes_max=lambda limits: limits.restore_bytes_max,
)

RESTORE = "/v1/cluster/restore"
BACKUP_CHARACTERS_MAX = 512
ID_BYTES_MAX = 4096
"""The other cluster may have had a higher `id_bytes_max`."""

Erasures = Annotated[list[tuple[str, int]], msgspec.Meta(max_length=1_000)]


@routes.add("GET", RESTORE, ADMIN, errors=())
async def get_restore(call: Call) -> ClusterRestore:
    """Show how far a backup is restored."""
    return await call.service.backups.get_restore()


@routes.add("PUT", RESTORE, ADMIN)
async def begin_restore(call: Call, body: tuple[str, list[PolicyRecord], bool]) -> ClusterRestore:
    """Begin a restore (only for `contextstore backup restore` and `contextstore restore`).

    The binary format of the body changes with the command. May be repeated."""
    backup, policies, is_backup = body
    if not 0 < len(backup) <= BACKUP_CHARACTERS_MAX:
        raise InvalidRequest("The name of the backup is empty or too long.", field="body")
    for record in policies:
        valid_id(record.name, ID_BYTES_MAX, "policy name")
    restores = call.service.backups
    # The shards stay open during a restore from the archive, which loads one context at a time.
    return await (restores.begin_restore if is_backup else restores.add_policies)(backup, policies)


@routes.add("POST", RESTORE, ADMIN, is_repeated=True)
async def restore_part(call: Call, body: tuple[int, LoadPart]) -> None:
    """Restore part of a backup (only for `contextstore backup restore`).

    The binary format of the body changes with the command. May be repeated."""
    shard, part = body
    _check_shard(call, shard)
    for batch in part.batches:
        if batch.end is not None:
            valid_id(batch.end.id, ID_BYTES_MAX)
    await call.service.backups.restore_part(shard, part)


@routes.add("PATCH", RESTORE, ADMIN, is_repeated=True)
async def repeat_erasures(call: Call, body: tuple[int, str, Erasures]) -> None:
    """Repeat erasures in a restored backup (only for `contextstore backup restore`).

    The binary format of the body changes with the command. May be repeated."""
    _check_shard(call, body[0])
    await call.service.backups.repeat_erasures(*body, call.actor("restore"))


@routes.add("POST", CONTEXT + "/restore", ADMIN, errors=(409, 422), is_repeated=True)
async def restore_context(
    call: Call, context_id: str, body: tuple[LoadPart, Completion | None]
) -> None:
    """Restore part of an archived context (only for `contextstore restore`).

    The binary format of the body changes with the command. Parts may be repeated. The context
    exists once its last part has arrived."""
    await call.service.loads.restore_context(context_id, *body, call.actor("restore"))


def _check_shard(call: Call, shard: int) -> None:
    if not 0 <= shard < call.service.shard_map().shards:
        raise InvalidRequest(f"The cluster has no shard {shard}.", field="body")
