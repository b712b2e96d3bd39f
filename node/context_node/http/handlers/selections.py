"""Handlers that erase or export all contexts of a user."""

import re
from collections.abc import AsyncIterator, Mapping
from typing import Any

import msgspec
from aiohttp import web

from context_node.contexts.api.errors import ContextNotFound, InvalidRequest
from context_node.contexts.shard.audit import subject_hash
from context_node.http import auth, tenants
from context_node.http.audit import DETAILS
from context_node.http.environment import ENVIRONMENT
from context_node.http.handlers.contexts import context_json
from context_node.http.handlers.media import exported
from context_node.http.handlers.messages import send_lines
from context_node.http.requests import (
    IDENTITY,
    REQUEST_ID,
    check_content_type,
    read_actor,
    read_body,
    read_query,
)
from context_node.http.responses import json_response
from context_node.http.schema import json_body
from context_node.http.schema.exported import exported_fields
from context_node.http.schema.privacy import ErasureBody, ErasureResponse, UserExportQuery
from context_node.http.schema.queries import NoQuery, parse_with_metadata
from context_node.security.key_format import Scope
from context_node.service.privacy.selections import FIRST_PAGE, PageStart, Selector

_ERASURE = msgspec.json.Decoder(ErasureBody)
_PREFIX = re.compile(r"[A-Za-z0-9._:~@-]*")
_CURSOR = re.compile(rf"([0-9a-f]{{8}})\.([0-9]{{1,5}})\.({_PREFIX.pattern})")


async def erase(request: web.Request) -> web.Response:
    """POST /v1/erasures"""
    environment, details = request.app[ENVIRONMENT], request[DETAILS]
    read_query(request, NoQuery)
    auth.require(request[IDENTITY], Scope.READ, "An erasure by prefix or metadata")
    check_content_type(request, ("application/json",))
    data = await read_body(request, environment.limits.metadata_bytes_max)
    body = json_body.decode(data, _ERASURE, environment.limits.json_depth_max)
    details.is_recorded = not body.dry_run
    metadata = {
        name: value if isinstance(value, str) else msgspec.json.encode(value).decode()
        for name, value in body.metadata.items()
    }
    selector = _selector(request, body.prefix, metadata)
    # With the cursor of a dry run, an erasure would skip contexts and still end as complete.
    check = subject_hash(f"{details.subject} {body.dry_run}")[:8]
    start = FIRST_PAGE if body.cursor is None else _page_start(body.cursor, check)
    if body.dry_run:
        page = await environment.service.selections.select(selector, start)
    else:
        page = await environment.service.selections.erase(
            selector, start, read_actor(request, "selector")
        )
    details.count = len(page.contexts)
    receipt = ErasureResponse(
        request_id=request[REQUEST_ID],
        dry_run=body.dry_run,
        complete=page.next is None,
        contexts=len(page.contexts),
        forks=sum(not one.is_match for one in page.contexts),
        messages=sum(one.messages for one in page.contexts),
        ids=sorted(one.id for one in page.contexts),
        next_cursor=page.next and f"{check}.{page.next.shard}.{page.next.after}",
    )
    return json_response(200 if receipt.complete else 202, msgspec.json.encode(receipt))


async def export(request: web.Request) -> web.StreamResponse:
    """GET /v1/export"""
    query, metadata = parse_with_metadata(request.rel_url.raw_query_string, UserExportQuery)
    selector, details = _selector(request, query.prefix, metadata), request[DETAILS]

    async def lines() -> AsyncIterator[bytes]:
        details.count, details.outcome = 0, "incomplete"
        async for one in request.app[ENVIRONMENT].service.selections.selected(selector):
            if query.ids_only:
                yield msgspec.json.encode({"id": one.id}) + b"\n"
            else:
                async for chunk in _context_line(request, one.id, one.incarnation):
                    yield chunk
            details.count += 1
        details.outcome = "ok"

    return await send_lines(request, lines())


def _selector(request: web.Request, prefix: str, metadata: Mapping[str, str]) -> Selector:
    """Also notes it for the audit event. Raises `InvalidRequest` and `Forbidden`."""
    if not prefix and not metadata:
        raise InvalidRequest(
            "Give a prefix or metadata; without either, all contexts would be selected.",
            field="prefix",
        )
    if not _PREFIX.fullmatch(prefix):
        raise InvalidRequest(
            "prefix is the beginning of ids, without wildcards: only A-Z a-z 0-9 . _ : ~ @ -",
            field="prefix",
        )
    if "" in metadata.values():
        raise InvalidRequest("A value of metadata is empty; give that of a user.", field="metadata")
    fields = {"prefix": prefix} if prefix else {}
    fields |= {f"metadata.{name}": metadata[name] for name in sorted(metadata)}
    details, identity = request[DETAILS], request[IDENTITY]
    details.subject = subject_hash("&".join(f"{name}={text}" for name, text in fields.items()))
    details.target = " ".join(fields)
    tenants.check_context(identity, prefix or identity.prefix)
    return Selector(prefix or identity.prefix, metadata, identity.prefix)


def _page_start(cursor: str, check: str) -> PageStart:
    if (found := _CURSOR.fullmatch(cursor)) is None or found[1] != check:
        raise InvalidRequest(
            "cursor belongs to another selector or dry_run; start again without it.", field="cursor"
        )
    return PageStart(int(found[2]), found[3])


async def _context_line(
    request: web.Request, context_id: str, incarnation: int
) -> AsyncIterator[bytes]:
    """The line of one context, in chunks; nothing if it was purged since it was selected."""
    service = request.app[ENVIRONMENT].service
    try:
        view = await service.reads.get_context(context_id)
        chunks = exported(
            service, context_id, service.reads.export(context_id, True), "parts", "inline"
        )
        chunk = await anext(chunks, None)
    except ContextNotFound:
        return
    if int(view.incarnation) != incarnation:
        return
    shown: dict[str, Any] = msgspec.json.decode(context_json(view, request[IDENTITY].scopes))
    yield msgspec.json.encode(exported_fields(shown))[:-1] + b',"messages":['
    is_after_line = False
    while chunk is not None:
        if chunk:  # It may end within a line.
            yield b"," * is_after_line + chunk.removesuffix(b"\n").replace(b"\n", b",")
            is_after_line = chunk.endswith(b"\n")
        chunk = await anext(chunks, None)
    yield b"]}\n"
