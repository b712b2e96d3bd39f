"""Handlers for `contextstore backup create`."""

import msgspec
from aiohttp import web

from context_node.backup.pages import PageRequest
from context_node.contexts.api.errors import InvalidRequest
from context_node.contexts.shard.cluster_state import BackupRecord
from context_node.http.environment import ENVIRONMENT
from context_node.http.requests import check_content_type, read_body, read_query
from context_node.http.responses import json_response
from context_node.http.schema import json_body
from context_node.http.schema.cluster_bodies import BackupBody
from context_node.http.schema.queries import NoQuery

MSGPACK = "application/msgpack"
BODY_BYTES_MAX = 64 * 1024

_PAGE = msgspec.msgpack.Decoder(PageRequest)
_BACKUP = msgspec.json.Decoder(BackupBody)


async def origin(request: web.Request) -> web.Response:
    """GET /v1/cluster/backup"""
    read_query(request, NoQuery)
    found = await request.app[ENVIRONMENT].service.backups.backup_origin()
    return json_response(200, msgspec.json.encode(found))


async def page(request: web.Request) -> web.Response:
    """POST /v1/cluster/backup"""
    service = request.app[ENVIRONMENT].service
    read_query(request, NoQuery)
    check_content_type(request, (MSGPACK,))
    try:
        shard, query, index_min = _PAGE.decode(await read_body(request, BODY_BYTES_MAX))
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
        raise InvalidRequest(
            "The body is not valid; only `contextstore backup create` can use this route.",
            field="body",
        ) from None
    if not service.backups.has_shard(shard):
        raise InvalidRequest(f"The cluster has no shard {shard}.", field="body")
    return web.Response(
        body=await service.backups.backup_page(shard, query, index_min), content_type=MSGPACK
    )


async def note(request: web.Request) -> web.Response:
    """PUT /v1/cluster/backup"""
    environment = request.app[ENVIRONMENT]
    read_query(request, NoQuery)
    check_content_type(request, ("application/json",))
    body = json_body.decode(
        await read_body(request, BODY_BYTES_MAX), _BACKUP, environment.limits.json_depth_max
    )
    await environment.service.backups.note_backup(BackupRecord(**msgspec.structs.asdict(body)))
    return web.Response(status=204)
