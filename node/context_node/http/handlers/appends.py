"""Handlers that add to a history: whole messages, and deltas of the open message."""

from collections.abc import Sequence
from contextlib import nullcontext

import msgspec
from aiohttp import web
from msgspec import UNSET

from context_node.config.settings import HttpLimits
from context_node.contexts.api.errors import ApiError, InvalidRequest
from context_node.contexts.api.requests import Append, Delta, NewMessage, NewText, ReadWindow
from context_node.contexts.api.results import Appended, ErrorResult
from context_node.contexts.api.searches import RecallResult
from context_node.http.auth import require
from context_node.http.calls import Call
from context_node.http.handlers.media import window_with_files
from context_node.http.handlers.new_messages import Upload, read_upload
from context_node.http.routing import CONTEXT, PATH, WRITE, WRITE_ERRORS, Routes
from context_node.http.schema import parsing
from context_node.http.schema.bodies import AppendBody, DeltaBody, WindowBody
from context_node.http.schema.parsing import check_format
from context_node.http.schema.queries import AppendQuery
from context_node.http.schema.responses import AppendResponse, Problem, RecallResponse
from context_node.security.key_format import Scope

routes = Routes("Messages", is_frequent=True, statuses=(201,), errors=WRITE_ERRORS)

_NO_UPLOAD = nullcontext()
_APPEND = msgspec.json.Decoder(AppendBody)
_encode = msgspec.json.Encoder().encode


@routes.add("POST", CONTEXT + "/messages", WRITE, PATH, body=AppendBody, returns=AppendResponse)
async def append_messages(
    call: Call, context_id: str, query: AppendQuery, key: str | None
) -> AppendResponse | web.Response:
    """Append one message, or several atomically.

    201 means that the messages are in the fsynced log of a majority of the replicas, and applied.
    An `Idempotency-Key` or message `id`s make retries safe. With `window`, the response has the
    window after the append."""
    service, limits = call.service, call.limits
    upload = await read_upload(call, context_id)
    body, is_repaired = parsing.decode_repaired(upload.json, _APPEND, limits.json_depth_max)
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
        key=key,
        model=query.model,
        model_family=query.model_family,
        parent=body.parent,
        replaces=body.replaces,
        recall=query.recall,
    )
    read = None if body.window is None else _window_read(call, body.window)
    async with (
        service.files.upload(context_id, upload.contents, call.environment.renew_deadline)
        if upload.contents
        else _NO_UPLOAD
    ):
        if read is None:
            result = await service.appends.append(context_id, operation)
            return _response(call, result, operation.batch, is_repaired)
        step = await service.appends.step(context_id, operation, read, limits.request_timeout_s / 2)
    response = _response(call, step.appended, operation.batch, is_repaired)
    error: ApiError | ErrorResult | None = step.error
    if (window := step.window) is not None:
        # The window may be large, so its pieces are not copied into the struct.
        pieces = [_encode(response)[:-1], b',"window":', *(window.pieces or ()), b"}"]
        if not window.file_keys:
            return call.respond_in_pieces(pieces)
        try:
            return await window_with_files(call, context_id, pieces, window.file_keys)
        except ApiError as failure:
            error = failure
    assert error is not None
    problem = Problem(error.code, error.message, dict(error.details))
    return msgspec.structs.replace(response, window_error=problem)


@routes.add("POST", CONTEXT + "/deltas", WRITE, PATH)
async def append_delta(call: Call, context_id: str, body: DeltaBody) -> AppendResponse:
    """Add text to the open message.

    It has the effect of an append of the whole message. A retry is safe. After 409, append the
    whole message."""
    # Half a surrogate pair is refused, not repaired: the next delta may have the other half.
    delta = Delta(
        message_id=body.id,
        base_version=body.base_version,
        changes=[NewText(change.path, change.text) for change in body.changes],
        open=body.open is not False,
        window_version=body.window_version,
        message_bytes_max=call.limits.message_bytes_max,
        metadata_bytes_max=call.limits.metadata_bytes_max,
    )
    result = await call.service.deltas.append_delta(context_id, delta)
    forced = result.forced or UNSET
    return AppendResponse(result.last_seq, result.version, result.token_estimate, forced=forced)


async def _new_messages(
    body: AppendBody, format: str | None, upload: Upload, limits: HttpLimits
) -> Sequence[NewMessage]:
    if body.message is not UNSET and bytes(body.message) != b"null":
        if body.messages is not None:
            raise InvalidRequest("Give either message or messages, not both.", field="messages")
        return (upload.read_message(body.message, format, "message", len(upload.json), limits),)
    if body.messages is None:
        raise InvalidRequest("message is required (or messages, for a batch).", field="message")
    return await upload.read_messages(body.messages, format, "messages", limits)


def _with_window_version(message: NewMessage, window_version: int) -> NewMessage:
    if message.role != "assistant":
        return message
    return msgspec.structs.replace(message, window_version=window_version)


def _window_read(call: Call, wanted: WindowBody) -> ReadWindow:
    require(call.identity, Scope.READ, "An append that returns the window also")
    format = "parts" if wanted.format is None else wanted.format
    check_format(format, "window.format")
    explain = wanted.explain is True
    return ReadWindow(
        format, wanted.model, wanted.model_family, wanted.budget_tokens, explain, wanted.base
    )


def _response(call: Call, result: Appended, is_batch: bool, is_repaired: bool) -> AppendResponse:
    token_budget, tokenizer = result.budget or (None, None)
    return AppendResponse(
        seq=result.last_seq,
        version=result.version,
        token_estimate=result.token_estimate,
        token_budget=token_budget or UNSET,
        tokenizer=tokenizer or UNSET,
        first_seq=result.first_seq if is_batch else UNSET,
        last_seq=result.last_seq if is_batch else UNSET,
        forced=result.forced or UNSET,
        repaired=is_repaired or UNSET,
        # Without `read`, it would tell which words the history has.
        recall=_recall(result.recall) if result.recall is not None and call.may_read else UNSET,
    )


def _recall(result: RecallResult) -> RecallResponse:
    embeddings = UNSET if result.embeddings == "off" else result.embeddings
    return RecallResponse(list(result.seqs), result.tokens, result.skipped or UNSET, embeddings)
