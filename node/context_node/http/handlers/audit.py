"""The handler that reads the audit trail."""

import re
from datetime import UTC, datetime

import msgspec
from aiohttp import web
from msgspec import UNSET

from context_node.contexts.api.errors import InvalidRequest
from context_node.contexts.shard.audit import AuditEvent, AuditFilter, subject_hash
from context_node.http import tenants
from context_node.http.environment import ENVIRONMENT
from context_node.http.handlers.contexts import timestamp
from context_node.http.requests import IDENTITY, read_query
from context_node.http.responses import json_response
from context_node.http.schema.privacy import AuditEventResponse, AuditQuery, AuditResponse
from context_node.service.privacy.audit import AuditPosition

_CURSOR = re.compile(r"([0-9]{1,18})-([0-9]{1,5})-([0-9]{1,18})")


async def list_events(request: web.Request) -> web.Response:
    """GET /v1/audit: a key with a prefix gets the events of the keys within that prefix."""
    query, identity = read_query(request, AuditQuery), request[IDENTITY]
    if query.context_id:
        tenants.check_context(identity, query.context_id)
    wanted = AuditFilter(
        action=query.action,
        key_name=query.key_name,
        request_id=query.request_id,
        subject=query.context_id and subject_hash(query.context_id),
        prefix=identity.prefix,
        since_ms=_time_ms(query.since) if query.since else 0,
    )
    before = None if query.cursor is None else _position(query.cursor)
    page = await request.app[ENVIRONMENT].service.audit.audit(wanted, before, query.limit)
    cursor = None if page.next is None else "-".join(map(str, page.next))
    body = AuditResponse(list(map(_event_response, page.events)), cursor)
    return json_response(200, msgspec.json.encode(body))


def _time_ms(text: str) -> int:
    try:
        time = datetime.fromisoformat(text)
    except ValueError:
        raise InvalidRequest(
            "since is a time such as 2026-05-03 or 2026-05-03T09:30:00Z.", field="since"
        ) from None
    return round(time.replace(tzinfo=time.tzinfo or UTC).timestamp() * 1000)


def _position(cursor: str) -> AuditPosition:
    if (found := _CURSOR.fullmatch(cursor)) is None:
        raise InvalidRequest("cursor is not valid; start again without it.", field="cursor")
    return AuditPosition(*map(int, found.groups()))


def _event_response(event: AuditEvent) -> AuditEventResponse:
    actor = event.actor
    return AuditEventResponse(
        at=timestamp(event.at_ms),
        action=event.action,
        cause=actor.cause,
        outcome=event.outcome,
        key_id=actor.key_id or UNSET,
        key_name=actor.key_name or UNSET,
        request_id=actor.request_id or UNSET,
        subject=event.subject or UNSET,
        target=event.target or UNSET,
        seq=event.seq or UNSET,
        count=UNSET if event.count is None else event.count,
    )
