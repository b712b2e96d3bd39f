"""Handlers for the window: read it, and replace messages in it."""

import msgspec
from aiohttp import web

from context_node.admission.scheduler import in_slices
from context_node.contexts.api.errors import InvalidRequest, Unprocessable
from context_node.contexts.api.requests import Compact, ReadWindow
from context_node.contexts.api.views import WindowChange
from context_node.http.auth import require
from context_node.http.environment import ENVIRONMENT
from context_node.http.handlers.contexts import check_min_version
from context_node.http.handlers.media import media_response, window_keys
from context_node.http.handlers.new_messages import new_messages
from context_node.http.handlers.uploads import read_upload
from context_node.http.handlers.window_bodies import window_response, window_with_files
from context_node.http.requests import (
    IDENTITY,
    check_content_type,
    read_context_id,
    read_idempotency_key,
    read_query,
)
from context_node.http.responses import json_response
from context_node.http.schema import json_body
from context_node.http.schema.bodies import CompactBody
from context_node.http.schema.formatted import check_format
from context_node.http.schema.queries import NoQuery, WindowQuery, local_version
from context_node.http.schema.responses import DryRunResponse
from context_node.security.key_format import Scope

_COMPACT = msgspec.json.Decoder(CompactBody)
_ENCODE = msgspec.json.Encoder().encode
CACHE_CONTROL = ("Cache-Control", "no-cache")


async def get(request: web.Request) -> web.Response:
    """GET /v1/contexts/{id}/context"""
    service = request.app[ENVIRONMENT].service
    context_id = read_context_id(request)
    query = read_query(request, WindowQuery)
    check_format(query.format)
    is_about_past = query.at_version is not None or query.explain
    if is_about_past and query.if_version is not None:
        name = "explain" if query.at_version is None else "at_version"
        raise InvalidRequest(
            f"if_version cannot be combined with {name}; omit one of them.", field=name
        )
    if query.nearest is not None and query.at_version is None:
        raise InvalidRequest("nearest needs at_version; add it, or omit nearest.", field="nearest")
    read = ReadWindow(
        format=query.format,
        model=query.model,
        model_family=query.model_family,
        budget_tokens=query.budget_tokens,
        explain=query.explain,
        base=query.base,
        etag=request.headers.get("If-None-Match"),
        if_version=query.if_version,
        at_version=query.at_version,
        nearest=query.nearest,
        local=None if is_about_past else local_version(query),
        has_references=query.media == "reference",
    )
    window = await service.windows.window(context_id, read)
    if not is_about_past:
        check_min_version(query.min_version, window.version)
    leader = service.leader_name(context_id)
    headers = ("ETag", window.etag), CACHE_CONTROL, ("X-Context-Leader", leader)
    if window.pieces is None:
        return web.Response(status=304, headers=headers)
    if window.file_keys:
        return await window_with_files(request, 200, window.pieces, window.file_keys, headers)
    return window_response(request, 200, window.pieces, headers)


async def compact(request: web.Request) -> web.Response:
    """POST /v1/contexts/{id}/compact"""
    environment = request.app[ENVIRONMENT]
    limits = environment.limits
    context_id = read_context_id(request)
    read_query(request, NoQuery)
    check_content_type(request, ("application/json",))
    upload = await read_upload(request, context_id, is_replacement=True)
    data = upload.json
    body, is_repaired = json_body.decode_repaired(data, _COMPACT, limits.json_depth_max)
    replacement = new_messages(
        body.replacement or (), None, "replacement", len(data), limits, upload.read_message
    )
    operation = Compact(
        replacement=await in_slices(replacement),
        covers=_covers(body),
        through_seq=body.through_seq,
        if_version=body.if_version,
        rebuild=body.rebuild is True,
        replace_system=body.replace_system is True,
        key=read_idempotency_key(request),
        if_incarnation=None if body.if_incarnation is None else int(body.if_incarnation),
    )
    if body.include_window and not body.dry_run:
        raise InvalidRequest("include_window works only with dry_run.", field="include_window")
    if body.dry_run:
        require(request[IDENTITY], Scope.READ, "A dry run shows the window, so it also")
        change = await environment.service.previews.preview_compact(
            context_id, operation, body.include_window is True
        )
        json = _ENCODE(_dry_run_response(change))
        return await media_response(request, context_id, json, window_keys(change.window))
    result = await environment.service.writes.compact(context_id, operation)
    return json_response(
        200,
        b'{"version":%d%b}' % (result.version, b',"repaired":true' if is_repaired else b""),
        (("X-Context-Leader", environment.service.leader_name(context_id)),),
    )


def _dry_run_response(change: WindowChange) -> DryRunResponse:
    window = msgspec.UNSET if change.window is None else msgspec.Raw(change.window)
    return DryRunResponse(
        change.version,
        change.tokens_before,
        change.tokens_after,
        change.leaves,
        change.returns,
        window,
    )


def _covers(body: CompactBody) -> tuple[int, int] | None:
    """The range of a rewrite, or None. Raises an `ApiError` for a combination of fields that is
    not allowed."""
    if body.rebuild:
        for name in ("replacement", "covers", "through_seq", "replace_system", "if_incarnation"):
            if getattr(body, name) is not None:
                raise InvalidRequest(
                    f"rebuild cannot be combined with {name}; omit one of them.", field=name
                )
        return None
    if body.replacement is None:
        raise InvalidRequest("replacement is required (or rebuild: true).", field="replacement")
    if body.covers is None:
        return None
    if body.through_seq is not None:
        raise InvalidRequest("Give either covers or through_seq, not both.", field="through_seq")
    if body.replace_system:
        raise InvalidRequest(
            "replace_system works only without covers: a range never includes the system messages"
            " at the beginning.",
            field="replace_system",
        )
    first, last = body.covers
    if first > last:
        raise Unprocessable(
            "covers must be [from_seq, to_seq] with from_seq <= to_seq.", field="covers"
        )
    return first, last
