"""Handlers for `contextstore backup create`."""

import msgspec
from aiohttp import web

from context_node.backup.pages import Origin, PageRequest
from context_node.contexts.api.errors import InvalidRequest
from context_node.contexts.shard.cluster_state import BackupRecord
from context_node.http.calls import Call
from context_node.http.routing import ADMIN, MSGPACK, Routes
from context_node.http.schema.bodies import BackupBody

BACKUP = "/v1/cluster/backup"
BODY_BYTES_MAX = 64 * 1024

# Exempt, because the node paces these calls itself, and a backup must finish under load.
routes = Routes("Cluster", is_exempt=True, errors=(422,), body_bytes_max=lambda _: BODY_BYTES_MAX)


@routes.add("GET", BACKUP, ADMIN, errors=())
async def get_backup_origin(call: Call) -> Origin:
    """Show what a backup records about the cluster."""
    return await call.service.backups.backup_origin()


@routes.add("POST", BACKUP, ADMIN, is_write=False, body_types=(MSGPACK,), content_type=MSGPACK)
async def read_backup_page(call: Call, body: PageRequest) -> web.Response:
    """Read rows of a shard (only for `contextstore backup create`).

    The binary format of body and response changes with the command."""
    shard, query, index_min = body
    if not call.service.backups.has_shard(shard):
        raise InvalidRequest(f"The cluster has no shard {shard}.", field="body")
    page = await call.service.backups.backup_page(shard, query, index_min)
    return web.Response(body=page, content_type=MSGPACK)


@routes.add("PUT", BACKUP, ADMIN)
async def note_backup(call: Call, body: BackupBody) -> None:
    """Record a complete backup.

    `GET /v1/cluster` and the metrics show the one that began last."""
    await call.service.backups.note_backup(BackupRecord(**msgspec.structs.asdict(body)))
