"""HTTP handlers for a context's window. Clients can read the window, replace messages with a
summary, or report the provider's real token count."""

import msgspec
from aiohttp import web
from msgspec import UNSET

from context_node.base.security.key_format import Scope
from context_node.http.calls import Call
from context_node.http.handlers.appends import read_upload
from context_node.http.handlers.contexts import call_settings, check_min_version, shown_context
from context_node.http.handlers.media import window_with_files
from context_node.http.handlers.senders import require_own
from context_node.http.responses import Forbidden
from context_node.http.routing import CONTEXT, PATH, READ, WRITE, WRITE_ERRORS, Routes
from context_node.http.schema import parsing
from context_node.http.schema.bodies import CallBody, CompactBody, UsageBody
from context_node.http.schema.queries import WindowQuery
from context_node.http.schema.responses import FormattedWindow, RewriteResponse, WindowResponse
from context_node.state.api.context_keys import ContextKey
from context_node.state.api.errors import InvalidRequest, Unprocessable
from context_node.state.api.requests import (
    TOKEN_BUDGET_MAX,
    CallSettings,
    Compact,
    PutContext,
    ReadWindow,
    Usage,
)
from context_node.state.api.views import ContextView, WindowJson
from context_windows.formats.reading.usage import input_tokens, is_summed
from context_windows.messages.shapes import FormatError

routes = Routes("Window", errors=WRITE_ERRORS)

_COMPACT = msgspec.json.Decoder(CompactBody)


@routes.add(
    "GET",
    CONTEXT + "/context",
    READ,
    PATH,
    returns=WindowResponse | FormattedWindow,
    statuses=(200, 304),
    is_frequent=True,
    role="member",
)
async def get_window(call: Call, context_id: str, query: WindowQuery) -> web.Response:
    """Read the window, the input for the model.

    Send the last `ETag` as `If-None-Match` to get 304 if the window is unchanged. A client that has
    cached an earlier window can use the `base` parameter to receive only what has changed.
    """
    if query.for_seq is not None and call.user is not None:
        await require_own(call, context_id, query.for_seq)
    window = await call.service.windows.window(context_id, _read(call, query))
    return await _window_response(call, context_id, query, window)


@routes.add(
    "POST",
    CONTEXT + "/context",
    READ,
    PATH,
    returns=WindowResponse | FormattedWindow,
    is_write=True,
    is_frequent=True,
    role="member",
)
async def get_window_for_settings(
    call: Call, context_id: str, query: WindowQuery, body: CallBody
) -> web.Response:
    """Read the window, using the settings in the request.

    This works like the GET request, but without `at_version` and `If-None-Match`. The body can give
    settings such as the model or token budget. If they differ from the context's current settings,
    the API key also needs the scope `write`. A retry is safe.
    """
    for name, given in ("at_version", query.at_version), ("for_seq", query.for_seq):
        if given is not None:
            raise InvalidRequest("An earlier window takes no settings; use GET.", field=name)
    settings = call_settings(call, body) or CallSettings(PutContext())
    read = msgspec.structs.replace(_read(call, query), etag=None)
    may_write = Scope.WRITE in call.identity.scopes
    window = await call.service.appends.window_for(context_id, settings, read, may_write)
    if window is None:
        raise Forbidden(
            "The context has other settings in force. To change them, the API key needs the scope"
            " write; without settings, it gets the window as it is.",
            scope=Scope.WRITE.value,
        )
    return await _window_response(call, context_id, query, window)


def _read(call: Call, query: WindowQuery) -> ReadWindow:
    others = query.at_version, query.if_version, query.budget_tokens
    if query.for_seq is not None and others != (None, None, None):
        text = "for_seq cannot be combined with at_version, if_version or budget_tokens."
        raise InvalidRequest(text, field="for_seq")
    is_about_past = query.at_version is not None or query.for_seq is not None or query.explain
    if is_about_past and query.if_version is not None:
        name = "explain" if query.at_version is None else "at_version"
        raise InvalidRequest(
            f"if_version cannot be combined with {name}; omit one of them.", field=name
        )
    if query.nearest is not None and query.at_version is None:
        raise InvalidRequest("nearest needs at_version; add it, or omit nearest.", field="nearest")
    return ReadWindow(
        format=query.format,
        model=query.model,
        model_family=query.model_family,
        budget_tokens=query.budget_tokens,
        explain=query.explain,
        base=query.base,
        etag=call.request.headers.get("If-None-Match"),
        if_version=query.if_version,
        at_version=query.at_version,
        nearest=query.nearest,
        for_seq=query.for_seq,
        local=None if is_about_past else query.local,
        has_references=query.media == "reference",
        has_segments=query.segments,
        has_cache_marks=query.cache_marks,
    )


async def _window_response(
    call: Call, context_id: str, query: WindowQuery, window: WindowJson
) -> web.Response:
    if query.at_version is None and query.for_seq is None and not query.explain:
        check_min_version(query.min_version, window.version)
    call.headers = {"ETag": window.etag, "Cache-Control": "no-cache"}
    call.report_incarnation(window.incarnation)
    if window.pieces is None:
        return web.Response(status=304, headers=call.headers)
    if window.file_keys:
        return await window_with_files(call, context_id, window.pieces, window.file_keys)
    return call.respond_in_pieces(window.pieces)


@routes.add("POST", CONTEXT + "/compact", WRITE, PATH, body=CompactBody)
async def compact_context(call: Call, context_id: str, key: str | None) -> RewriteResponse:
    """Replace messages of the window, for example with your own summary.

    The stored history keeps the original messages.
    """
    limits = call.limits
    upload = await read_upload(call, context_id, is_replacement=True)
    body, is_repaired = parsing.decode_repaired(upload.json, _COMPACT, limits.json_depth_max)
    meant = call.context_key
    if body.if_incarnation is not None:
        meant = ContextKey.parse(context_id, body.if_incarnation)
    operation = Compact(
        replacement=await upload.read_messages(body.replacement or (), None, "replacement"),
        covers=_covers(body),
        through_seq=body.through_seq,
        if_version=body.if_version,
        rebuild=body.rebuild is True,
        replace_system=body.replace_system is True,
        key=key,
        if_incarnation=meant.incarnation,
    )
    result = await call.service.compactions.compact(context_id, operation)
    return RewriteResponse(result.version, is_repaired or UNSET, result.is_discarded or UNSET)


@routes.add(
    "POST",
    CONTEXT + "/usage",
    WRITE,
    PATH,
    body_bytes_max=lambda limits: limits.metadata_bytes_max,
    role="member",
)
async def report_usage(
    call: Call, context_id: str, body: UsageBody, key: str | None
) -> ContextView:
    """Report the provider's token count for a window.

    After you send a window to a model, pass on the `usage` from the provider's response. The node
    uses it to estimate the token counts of later windows more accurately.
    """
    try:
        counted = input_tokens(body.usage)
    except FormatError as error:
        raise InvalidRequest(str(error), field="usage") from None
    if counted > TOKEN_BUDGET_MAX:
        raise InvalidRequest(f"usage has more than {TOKEN_BUDGET_MAX:,} tokens.", field="usage")
    operation = Usage(counted, body.used_tokens, key, is_summed(body.usage))
    return shown_context(call, await call.service.writes.report_usage(context_id, operation))


def _covers(body: CompactBody) -> tuple[int, int] | None:
    """Validate a request to compact a window, and return its `covers` field: the first and last seq
    of the messages to replace. Returns None if the field is omitted. Raises `ApiError` if the
    request is invalid."""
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
