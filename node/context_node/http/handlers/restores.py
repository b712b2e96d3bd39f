"""Handlers for `contextstore backup restore`. Their bodies are MessagePack, because they contain
rows as a node stores them. The leader of each shard validates them."""

from typing import Annotated

import msgspec

from context_node.contexts.api.backup_parts import BackupPart, ClusterRestore
from context_node.contexts.api.errors import InvalidRequest
from context_node.contexts.shard.commands import PolicyRecord
from context_node.http.calls import Call, valid_id
from context_node.http.routing import ADMIN, MSGPACK, Routes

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
    return await call.service.backup_restores.get_restore()


@routes.add("PUT", RESTORE, ADMIN)
async def begin_restore(call: Call, body: tuple[str, list[PolicyRecord]]) -> ClusterRestore:
    """Begin to restore a backup (only for `contextstore backup restore`).

    The binary format of the body changes with the command. May be repeated."""
    backup, policies = body
    if not 0 < len(backup) <= BACKUP_CHARACTERS_MAX:
        raise InvalidRequest("The name of the backup is empty or too long.", field="body")
    for record in policies:
        valid_id(record.name, ID_BYTES_MAX, "policy name")
    return await call.service.backup_restores.begin_restore(backup, policies)


@routes.add("POST", RESTORE, ADMIN, is_repeated=True)
async def restore_part(call: Call, body: tuple[int, BackupPart]) -> None:
    """Restore part of a backup (only for `contextstore backup restore`).

    The binary format of the body changes with the command. May be repeated."""
    shard, part = body
    _check_shard(call, shard)
    for piece in part.pieces:
        if piece.end is not None and piece.end.id:
            valid_id(piece.end.id, ID_BYTES_MAX)
    await call.service.backup_restores.restore_part(shard, part)


@routes.add("PATCH", RESTORE, ADMIN, is_repeated=True)
async def repeat_erasures(call: Call, body: tuple[int, str, Erasures]) -> None:
    """Repeat erasures in a restored backup (only for `contextstore backup restore`).

    The binary format of the body changes with the command. May be repeated."""
    _check_shard(call, body[0])
    await call.service.backup_restores.repeat_erasures(*body, call.actor("restore"))


def _check_shard(call: Call, shard: int) -> None:
    if not 0 <= shard < call.service.shard_map().shards:
        raise InvalidRequest(f"The cluster has no shard {shard}.", field="body")
