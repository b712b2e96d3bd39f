"""The endpoints that the `contextstore` command line calls to create and restore backups.

Database rows travel as MessagePack, in the form in which nodes store them. Each shard's leader
validates the rows that it restores.
"""

from typing import Annotated

import msgspec
from aiohttp import web

from context_node.http.calls import Call, valid_id
from context_node.http.routing import ADMIN, CONTEXT, MSGPACK, Routes
from context_node.http.schema.bodies import BackupBody, ReplaceBody, SiteBody
from context_node.jobs.backup.erasures import FILE_EVENTS, PART_EVENTS
from context_node.jobs.backup.pages import Origin, PageRequest
from context_node.jobs.backup.usage_rows import PART_ROWS
from context_node.state.api.errors import InvalidRequest
from context_node.state.shard.accounts import QUARTER_MS, UsageRow
from context_node.state.shard.audit import EVENTS_MAX, AuditEvent
from context_node.state.shard.cluster_state import BackupRecord
from context_node.state.shard.commands import PolicyRecord
from context_node.state.shard.lineage import Lineage
from context_node.state.shard.loads import (
    CANCELLED,
    REBASE,
    ClusterRestore,
    Completion,
    LoadPart,
    restore_of,
)

BACKUP = "/v1/cluster/backup"
BODY_BYTES_MAX = 64 * 1024

RESTORE = "/v1/cluster/restore"
BACKUP_CHARACTERS_MAX = 512
ID_BYTES_MAX = 4096
"""Maximum length of a context id or policy name in a backup that is being restored. It is generous,
because the cluster that made the backup has already validated them."""

Erasures = Annotated[list[tuple[str, int | str]], msgspec.Meta(max_length=1_000)]
Events = Annotated[list[AuditEvent], msgspec.Meta(max_length=PART_EVENTS)]
SavedEvents = Annotated[list[AuditEvent], msgspec.Meta(max_length=FILE_EVENTS)]
UsageRows = Annotated[list[UsageRow], msgspec.Meta(max_length=PART_ROWS)]
USAGE_BYTES_MAX = PART_ROWS * 8192
EVENTS_BYTES_MAX = PART_EVENTS * 2048
YEAR_10000_MS = 253_402_300_800_000


class NextContexts(msgspec.Struct, frozen=True):
    """Where the next request goes on in a shard."""

    after: str
    """The id of the last context that was looked at, or empty if the shard is done."""


# Exempt, because the node paces these calls itself, and a backup must finish under load.
backup_routes = Routes(
    "Cluster", is_exempt=True, errors=(422,), body_bytes_max=lambda _: BODY_BYTES_MAX
)
restore_routes = Routes(
    "Cluster",
    errors=(422,),
    body_types=(MSGPACK,),
    body_bytes_max=lambda limits: limits.restore_bytes_max,
)


@backup_routes.add("GET", BACKUP, ADMIN, errors=())
async def get_backup_origin(call: Call) -> Origin:
    """Show the details of this cluster that are saved with each backup."""
    return await call.service.backups.backup_origin()


@backup_routes.add(
    "POST", BACKUP, ADMIN, is_write=False, body_types=(MSGPACK,), content_type=MSGPACK
)
async def read_backup_page(call: Call, body: PageRequest) -> web.Response:
    """Read rows of a shard (only for `contextstore backup create`).

    The request and the response use an internal binary format, which may change between releases.
    """
    shard, query, index_min = body
    if not call.service.backups.has_shard(shard):
        raise InvalidRequest(f"The cluster has no shard {shard}.", field="body")
    page = await call.service.backups.backup_page(shard, query, index_min)
    return web.Response(body=page, content_type=MSGPACK)


@backup_routes.add("PUT", BACKUP, ADMIN)
async def note_backup(call: Call, body: BackupBody) -> None:
    """Record that a backup has finished.

    This lets `GET /v1/cluster` and the metrics report when the cluster was last backed up. Of two
    overlapping backups, the one that started later is reported.
    """
    await call.service.backups.note_backup(BackupRecord(**msgspec.structs.asdict(body)))


@backup_routes.add("PUT", "/v1/cluster/site", ADMIN, is_repeated=True)
async def set_site(call: Call, body: SiteBody) -> None:
    """Record where the cluster runs.

    A cluster that is restored at the site of its original replaces it. At any other site it is a
    copy. The Kubernetes operator makes this call.
    """
    await call.service.lineages.set_site(body.site)


@backup_routes.add("POST", "/v1/cluster/replace", ADMIN)
async def replace_cluster(call: Call, body: ReplaceBody) -> None:
    """Let a restored cluster replace its original.

    It then takes over the original's archive, once that has been silent for 30 seconds, and may use
    its destination of backups. A retry is safe.
    """
    await call.service.lineages.replace_cluster(body.cluster_id, is_forced=body.force)


@backup_routes.add("PUT", RESTORE + "/source", ADMIN)
async def record_restore(call: Call, body: Lineage) -> None:
    """Record where a restore has its data from (only for the commands that restore).

    The body may change between releases. A retry is safe.
    """
    await call.service.lineages.record_restore(body)


@backup_routes.add("POST", RESTORE + "/source", ADMIN)
async def finish_restore(call: Call) -> Lineage:
    """Record that a restore has loaded everything (only for the commands that restore)."""
    return await call.service.lineages.finish_restore()


@restore_routes.add("GET", RESTORE, ADMIN, errors=())
async def get_restore(call: Call) -> ClusterRestore:
    """Show the progress of a restore."""
    return await call.service.backups.get_restore()


@restore_routes.add("PUT", RESTORE, ADMIN)
async def begin_restore(call: Call, body: tuple[str, list[PolicyRecord], bool]) -> ClusterRestore:
    """Begin a restore (only for `contextstore backup restore` and `contextstore archive restore`).

    The body has an internal binary format, which may change between releases. A retry is safe.
    """
    backup, policies, is_backup = body
    if not 0 < len(backup) <= BACKUP_CHARACTERS_MAX or backup in (CANCELLED, REBASE):
        raise InvalidRequest("The name of the backup is not valid.", field="body")
    for record in policies:
        valid_id(record.name, ID_BYTES_MAX, "policy name")
    restores = call.service.backups
    # The shards stay open during a restore from the archive, which loads one context at a time.
    return await (restores.begin_restore if is_backup else restores.add_policies)(backup, policies)


@restore_routes.add("DELETE", RESTORE, ADMIN, errors=())
async def cancel_restore(call: Call) -> ClusterRestore:
    """Cancel an unfinished restore, and remove the contexts restored so far.

    Each call removes one batch of contexts, so repeat it until `is_running` is false for every
    shard in the response. A restore that has finished is not undone.
    """
    return await call.service.backups.cancel_restore(call.actor("restore"))


@restore_routes.add("POST", RESTORE, ADMIN, is_repeated=True)
async def restore_part(call: Call, body: tuple[int, LoadPart]) -> None:
    """Restore part of a backup (only for `contextstore backup restore`).

    The body has an internal binary format, which may change between releases. A retry is safe.
    """
    shard, part = body
    _check_shard(call, shard)
    for batch in part.batches:
        if batch.end is not None:
            valid_id(batch.end.id, ID_BYTES_MAX)
    await call.service.backups.restore_part(shard, part)


@restore_routes.add("PATCH", RESTORE, ADMIN, is_repeated=True)
async def repeat_erasures(call: Call, body: tuple[int, str, Erasures]) -> None:
    """Repeat erasures in a restored backup (only for `contextstore backup restore`).

    This keeps a restore from bringing back data that was erased after the backup was made. The body
    has an internal binary format, which may change between releases. A retry is safe.
    """
    _check_shard(call, body[0])
    await call.service.backups.repeat_erasures(*body, call.actor("restore"))


@restore_routes.add("POST", RESTORE + "/erasures", ADMIN, is_repeated=True)
async def repeat_saved_erasures(call: Call, body: tuple[int, str, SavedEvents]) -> NextContexts:
    """Repeat an original's erasures in its replacement (only for the commands that back up).

    The body has an internal binary format, which may change between releases. A retry is safe.
    """
    _check_shard(call, body[0])
    _check_times(body[2])
    return NextContexts(await call.service.missed_erasures.repeat_saved_erasures(*body))


@restore_routes.add(
    "POST", RESTORE + "/audit", ADMIN, is_repeated=True, body_bytes_max=lambda _: EVENTS_BYTES_MAX
)
async def restore_audit(call: Call, body: tuple[int, str, int, int, Events]) -> None:
    """Restore part of the audit trail (only for `contextstore backup restore`).

    The body has an internal binary format, which may change between releases. A retry is safe.
    """
    shard, _, total, skipped, events = body
    if not call.service.backups.has_shard(shard):
        raise InvalidRequest(f"The cluster has no shard {shard}.", field="body")
    if not 0 <= skipped <= total - len(events) or total > EVENTS_MAX:
        raise InvalidRequest("The positions of the events are out of range.", field="body")
    _check_times(events)
    await call.service.backups.restore_events(*body)


@restore_routes.add(
    "POST", RESTORE + "/usage", ADMIN, is_repeated=True, body_bytes_max=lambda _: USAGE_BYTES_MAX
)
async def restore_usage(call: Call, body: tuple[int, UsageRows, bool]) -> None:
    """Restore part of the usage of accounts (only for the commands that restore).

    The body has an internal binary format, which may change between releases. A retry is safe.
    """
    _check_shard(call, body[0])
    for row in body[1]:
        is_quarter = row.span == 1 and 0 <= row.quarter < YEAR_10000_MS // QUARTER_MS
        if not (is_quarter and row.is_total in (0, 1) and max(map(abs, row.counts)) < 2**60):
            raise InvalidRequest("A sum is out of range.", field="body")
    await call.service.account_sums.restore_usage(*body)


@restore_routes.add("POST", CONTEXT + "/restore", ADMIN, errors=(409, 422), is_repeated=True)
async def restore_context(
    call: Call, context_id: str, body: tuple[LoadPart, Completion | None]
) -> None:
    """Restore part of an archived context (only for the commands that restore).

    A context from the Postgres archive is uploaded in one or more requests, and becomes visible
    after the last one. The body has an internal binary format, which may change between releases. A
    retry is safe.
    """
    service = call.service
    if restore_of(body[0].name):
        await service.backups.recover_context(context_id, *body, call.actor("restore"))
    else:
        await service.loads.restore_context(context_id, *body, call.actor("restore"))


def _check_times(events: list[AuditEvent]) -> None:
    times = (at_ms for event in events for at_ms in (event.at_ms, event.reached_ms))
    if not all(0 <= at_ms < YEAR_10000_MS for at_ms in times):
        raise InvalidRequest("The time of an event is out of range.", field="body")


def _check_shard(call: Call, shard: int) -> None:
    if not 0 <= shard < call.service.shard_map().shards:
        raise InvalidRequest(f"The cluster has no shard {shard}.", field="body")
