"""Handlers for messages: append, page, tail, pin, export."""

import logging
from collections.abc import AsyncIterator, Sequence
from contextlib import nullcontext

import msgspec
from aiohttp import web

from context_node.admission.scheduler import in_slices, in_thread
from context_node.contexts.api.errors import ApiError, InvalidRequest
from context_node.contexts.api.requests import Append, NewMessage, ReadWindow, Shown
from context_node.contexts.api.results import ErrorResult
from context_node.contexts.api.views import Page
from context_node.http.auth import require
from context_node.http.environment import ENVIRONMENT, Environment
from context_node.http.handlers.media import exported, media_response, with_fitting_files
from context_node.http.handlers.new_messages import new_messages
from context_node.http.handlers.uploads import Upload, read_upload
from context_node.http.handlers.window_bodies import window_response, window_with_files
from context_node.http.limits import HttpLimits
from context_node.http.requests import (
    IDENTITY,
    check_content_type,
    read_context_id,
    read_idempotency_key,
    read_message_id,
    read_query,
    read_seq,
)
from context_node.http.responses import encode_error, json_response
from context_node.http.schema import json_body
from context_node.http.schema.bodies import AppendBody, WindowBody
from context_node.http.schema.formatted import check_format, message_as, page_as
from context_node.http.schema.queries import (
    AppendQuery,
    ExportQuery,
    MessageQuery,
    NoQuery,
    PageQuery,
    TailQuery,
    local_version,
)
from context_node.http.schema.searches import SearchQuery
from context_node.messages.file_stubs import file_keys
from context_node.security.key_format import Scope

logger = logging.getLogger("contextstore.http")
_NO_UPLOAD = nullcontext()
_APPEND = msgspec.json.Decoder(AppendBody)


async def append(request: web.Request) -> web.Response:
    """POST /v1/contexts/{id}/messages"""
    environment = request.app[ENVIRONMENT]
    limits = environment.limits
    context_id = read_context_id(request)
    query = read_query(request, AppendQuery)
    if query.format is not None:
        check_format(query.format)
    check_content_type(request, ("application/json",))
    upload = await read_upload(request, context_id)
    body, is_repaired = json_body.decode_repaired(upload.json, _APPEND, limits.json_depth_max)
    messages = await _new_messages(body, query.format, upload, limits)
    if body.window_version is not None:
        messages = [_with_window_version(message, body.window_version) for message in messages]
    if body.parent is not None and body.replaces is not None:
        raise InvalidRequest("Give either parent or replaces, not both.", field="replaces")
    operation = Append(
        messages=messages,
        batch=body.messages is not None,
        if_version=body.if_version,
        if_seq=body.if_seq,
        create=query.create,
        key=read_idempotency_key(request),
        model=query.model,
        model_family=query.model_family,
        parent=body.parent,
        replaces=body.replaces,
        recall=query.recall,
    )
    service = environment.service
    read = None if body.window is None else _window_read(request, body.window)
    async with (
        service.files.upload(context_id, upload.contents, environment.deadlines.renew)
        if upload.contents
        else _NO_UPLOAD
    ):
        if read is None:
            result = await service.appends.append(context_id, operation)
        else:
            stepped = await service.steps.step(
                context_id, operation, read, limits.request_timeout_s / 2
            )
            result = stepped.appended
    text = b'{"seq":%d,"version":%d,"token_estimate":%d' % (
        result.last_seq,
        result.version,
        result.token_estimate,
    )
    if operation.batch:
        text += b',"first_seq":%d,"last_seq":%d' % (result.first_seq, result.last_seq)
    if result.budget is not None:
        text += b',"token_budget":%d,"tokenizer":"%b"' % (
            result.budget[0],
            result.budget[1].encode(),
        )
    if result.forced:
        text += b',"forced":true'
    # Without `read`, it would tell which words the history has.
    if result.recall is not None and Scope.READ in request[IDENTITY].scopes:
        text += b',"recall":%b' % msgspec.json.encode(result.recall)
    if is_repaired:
        text += b',"repaired":true'
    headers = (("X-Context-Leader", service.leader_name(context_id)),)
    if body.window is not None:
        error: ApiError | ErrorResult | None = stepped.error
        if (window := stepped.window) is not None:
            pieces = [text, b',"window":', *(window.pieces or ()), b"}"]
            if not window.file_keys:
                return window_response(request, 201, pieces, headers)
            try:
                return await window_with_files(request, 201, pieces, window.file_keys, headers)
            except ApiError as failure:
                error = failure
        if error is not None:
            text += b',"window_error":%b' % encode_error(error.code, error.message, error.details)
    return json_response(201, text + b"}", headers)


def _window_read(request: web.Request, wanted: WindowBody) -> ReadWindow:
    require(request[IDENTITY], Scope.READ, "An append that returns the window also")
    format = "parts" if wanted.format is None else wanted.format
    check_format(format, "window.format")
    explain = wanted.explain is True
    return ReadWindow(
        format, wanted.model, wanted.model_family, wanted.budget_tokens, explain, wanted.base
    )


def _with_window_version(message: NewMessage, window_version: int) -> NewMessage:
    if message.role != "assistant":
        return message
    return msgspec.structs.replace(message, window_version=window_version)


async def _new_messages(
    body: AppendBody, format: str | None, upload: Upload, limits: HttpLimits
) -> Sequence[NewMessage]:
    body_bytes, read = len(upload.json), upload.read_message
    if body.message is not msgspec.UNSET and bytes(body.message) != b"null":
        if body.messages is not None:
            raise InvalidRequest("Give either message or messages, not both.", field="messages")
        return (read(body.message, format, "message", body_bytes, limits),)
    if body.messages is None:
        raise InvalidRequest("message is required (or messages, for a batch).", field="message")
    return await in_slices(
        new_messages(body.messages, format, "messages", body_bytes, limits, read)
    )


async def page(request: web.Request) -> web.Response:
    """GET /v1/contexts/{id}/messages"""
    environment = request.app[ENVIRONMENT]
    context_id = read_context_id(request)
    query = read_query(request, PageQuery)
    check_format(query.format)
    limit, is_descending = _limit(query.limit, environment), query.direction == "desc"
    from_seq, before, after = query.from_seq, query.before_seq, query.after_seq
    if before is not None or after is not None:
        if is_descending or [from_seq, before, after].count(None) != 2:
            raise InvalidRequest(
                "Give only one of from_seq, before_seq and after_seq. direction works only with"
                " from_seq.",
                field="after_seq" if before is None else "before_seq",
            )
        from_seq = before - 1 if before is not None else (after or 0) + 1
    result = await environment.service.reads.page(
        context_id,
        from_seq,
        limit,
        is_descending or before is not None,
        local_version(query),
        shown_branch(query),
    )
    messages = result.messages if before is None else result.messages[::-1]
    return await _page_response(request, context_id, messages, result, query, before is not None)


async def by_id(request: web.Request) -> web.Response:
    """GET /v1/contexts/{id}/messages/by-id/{message_id}"""
    environment = request.app[ENVIRONMENT]
    context_id = read_context_id(request)
    query = read_query(request, MessageQuery)
    check_format(query.format)
    local = local_version(query)
    message_id = read_message_id(request)
    seq = await environment.service.reads.find_seq(context_id, message_id, local)
    result = await environment.service.reads.page(context_id, seq, 1, False, local, "all")
    (message,), keys = result.messages, file_keys(result.messages)
    if query.format != "parts":
        message = await in_thread(message_as, message, query.format)
    headers = (("X-Context-Leader", environment.service.leader_name(context_id)),)
    return await media_response(request, context_id, message, keys, headers, query.media)


async def tail(request: web.Request) -> web.Response:
    """GET /v1/contexts/{id}/tail"""
    environment = request.app[ENVIRONMENT]
    context_id = read_context_id(request)
    query = read_query(request, TailQuery)
    check_format(query.format)
    result = await environment.service.reads.tail(
        context_id,
        query.offset,
        _limit(query.limit, environment),
        local_version(query),
        shown_branch(query),
    )
    return await _page_response(request, context_id, result.messages, result, query, True)


def shown_branch(query: PageQuery | TailQuery | SearchQuery) -> Shown:
    """The messages that a read is about. Raises `InvalidRequest`."""
    if query.through is not None and query.branch == "all":
        raise InvalidRequest("Give either through or branch=all, not both.", field="through")
    return query.through or query.branch


def _limit(limit: int, environment: Environment) -> int:
    if limit > environment.limits.page_messages_max:
        raise InvalidRequest(
            f"limit is at most {environment.limits.page_messages_max}.", field="limit"
        )
    return limit


async def _page_response(
    request: web.Request,
    context_id: str,
    messages: Sequence[bytes],
    page: Page,
    query: PageQuery | TailQuery,
    is_from_end: bool,
) -> web.Response:
    """`is_from_end`: whether a page that is too large keeps its last messages."""
    format, keys = query.format, file_keys(messages)
    if keys and query.media == "inline":
        page = with_fitting_files(page, messages, keys, is_from_end)
        messages = page.messages
    if format == "parts":
        # Messages are stored as JSON, so a page only joins them.
        members = b'"messages":[%b]' % b",".join(messages)
    else:
        members = await in_thread(page_as, messages, format)
    facts = {
        "last_seq": page.last_seq,
        "previous": page.previous,
        "next": page.next,
        "head_seq": page.head_seq,
        "siblings": page.siblings,
    }
    body = b"{%b,%b" % (members, msgspec.json.encode(facts)[1:])
    headers = (("X-Context-Leader", request.app[ENVIRONMENT].service.leader_name(context_id)),)
    return await media_response(request, context_id, body, keys, headers, query.media)


async def pin(request: web.Request) -> web.Response:
    """PUT /v1/contexts/{id}/messages/{seq}/pin"""
    return await _set_pin(request, True)


async def unpin(request: web.Request) -> web.Response:
    """DELETE /v1/contexts/{id}/messages/{seq}/pin"""
    return await _set_pin(request, False)


async def _set_pin(request: web.Request, pinned: bool) -> web.Response:
    environment = request.app[ENVIRONMENT]
    context_id = read_context_id(request)
    read_query(request, NoQuery)
    result = await environment.service.writes.pin(context_id, read_seq(request), pinned)
    return json_response(
        200,
        b'{"version":%d}' % result.version,
        (("X-Context-Leader", environment.service.leader_name(context_id)),),
    )


async def export(request: web.Request) -> web.StreamResponse:
    """GET /v1/contexts/{id}/export: stream the whole history as JSON Lines."""
    context_id = read_context_id(request)
    query = read_query(request, ExportQuery)
    check_format(query.format)
    has_all = query.format == "parts" if query.branch is None else query.branch == "all"
    service = request.app[ENVIRONMENT].service
    chunks = exported(
        service, context_id, service.reads.export(context_id, has_all), query.format, query.media
    )
    return await send_lines(request, chunks, context_id)


async def send_lines(
    request: web.Request, chunks: AsyncIterator[bytes], context_id: str = ""
) -> web.StreamResponse:
    """Stream an export: of one context, or of several."""
    environment = request.app[ENVIRONMENT]
    # Read the first chunk before the response starts, so that an error can still set the status.
    first = await anext(chunks, None)
    response = web.StreamResponse(headers={"Content-Type": "application/x-ndjson"})
    if context_id:
        response.headers["X-Context-Leader"] = environment.service.leader_name(context_id)
    await response.prepare(request)
    try:
        await _write_all(request, response, first, chunks)
        await response.write_eof()
    except ConnectionError:
        pass  # The client disconnected.
    except Exception as error:
        # The status is already sent. A truncated body is the only way to report the error.
        if isinstance(error, ApiError):
            logger.warning(
                "an export ended early",
                extra={"event": "export_failed", "context_id": context_id, "reason": error.message},
            )
        else:
            logger.exception(
                "an export ended early", extra={"event": "export_failed", "context_id": context_id}
            )
        if request.transport is not None:
            request.transport.abort()
    return response


async def _write_all(
    request: web.Request,
    response: web.StreamResponse,
    first: bytes | None,
    chunks: AsyncIterator[bytes],
) -> None:
    environment, chunk = request.app[ENVIRONMENT], first
    while chunk is not None:
        environment.access.check_still_allowed(request[IDENTITY], Scope.READ)
        if chunk:
            environment.metrics.bytes_out += len(chunk)
            await response.write(chunk)
        chunk = await anext(chunks, None)
