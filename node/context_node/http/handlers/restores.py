"""Handlers for `contextstore backup restore`. Their bodies are MessagePack, because they contain
rows as a node stores them. The leader of each shard validates them."""

from typing import Annotated, TypeVar

import msgspec
from aiohttp import web

from context_node.contexts.api.backup_parts import BackupPart
from context_node.contexts.api.errors import InvalidRequest
from context_node.contexts.shard.commands import PolicyRecord
from context_node.http.environment import ENVIRONMENT
from context_node.http.requests import (
    check_content_type,
    read_actor,
    read_body,
    read_query,
    valid_id,
)
from context_node.http.responses import json_response
from context_node.http.schema.queries import NoQuery

MSGPACK = "application/msgpack"
BACKUP_CHARACTERS_MAX = 512
ID_BYTES_MAX = 4096
"""The other cluster may have had a higher `id_bytes_max`."""

T = TypeVar("T")
_BEGIN = msgspec.msgpack.Decoder(tuple[str, list[PolicyRecord]])
_PART = msgspec.msgpack.Decoder(tuple[int, BackupPart])
_ERASURES = msgspec.msgpack.Decoder(
    tuple[int, str, Annotated[list[tuple[str, int]], msgspec.Meta(max_length=1_000)]]
)


async def get(request: web.Request) -> web.Response:
    """GET /v1/cluster/restore"""
    read_query(request, NoQuery)
    found = await request.app[ENVIRONMENT].service.backup_restores.get_restore()
    return json_response(200, msgspec.json.encode(found))


async def begin(request: web.Request) -> web.Response:
    """PUT /v1/cluster/restore"""
    backup, policies = await read_msgpack(request, _BEGIN)
    if not 0 < len(backup) <= BACKUP_CHARACTERS_MAX:
        raise InvalidRequest("The name of the backup is empty or too long.", field="body")
    for record in policies:
        valid_id(record.name, ID_BYTES_MAX, "policy name")
    found = await request.app[ENVIRONMENT].service.backup_restores.begin_restore(backup, policies)
    return json_response(200, msgspec.json.encode(found))


async def add_part(request: web.Request) -> web.Response:
    """POST /v1/cluster/restore"""
    service = request.app[ENVIRONMENT].service
    shard, part = await read_msgpack(request, _PART)
    if not 0 <= shard < service.shard_map().shards:
        raise InvalidRequest(f"The cluster has no shard {shard}.", field="body")
    for piece in part.pieces:
        if piece.end is not None and piece.end.id:
            valid_id(piece.end.id, ID_BYTES_MAX)
    await service.backup_restores.restore_part(shard, part)
    return web.Response(status=204)


async def repeat_erasures(request: web.Request) -> web.Response:
    """PATCH /v1/cluster/restore"""
    service = request.app[ENVIRONMENT].service
    shard, backup, erasures = await read_msgpack(request, _ERASURES)
    if not 0 <= shard < service.shard_map().shards:
        raise InvalidRequest(f"The cluster has no shard {shard}.", field="body")
    await service.backup_restores.repeat_erasures(
        shard, backup, erasures, read_actor(request, "restore")
    )
    return web.Response(status=204)


async def read_msgpack(request: web.Request, decoder: "msgspec.msgpack.Decoder[T]") -> T:
    """The body of a request of a restore. Raises `InvalidRequest` and `TooLarge`."""
    read_query(request, NoQuery)
    check_content_type(request, (MSGPACK,))
    data = await read_body(request, request.app[ENVIRONMENT].limits.restore_bytes_max)
    try:
        return decoder.decode(data)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
        raise InvalidRequest(
            "The body is not valid; only the commands of `contextstore` can use this route.",
            field="body",
        ) from None
