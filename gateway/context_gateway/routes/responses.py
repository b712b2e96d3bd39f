"""The handlers under `/v1/responses`."""

import time
from collections.abc import AsyncIterator
from contextlib import aclosing, suppress
from itertools import count

import msgspec
from aiohttp import web

from context_gateway.handlers.response_handler import ResponseHandler
from context_gateway.protocol.chat_requests import chat_names
from context_gateway.protocol.chunks import Usage
from context_gateway.protocol.errors import Json, Overflow, not_found, unsupported
from context_gateway.protocol.ids import Group, group_of
from context_gateway.protocol.items import COMPACTION
from context_gateway.protocol.requests import Request, parse_request
from context_gateway.recording import writes
from context_gateway.recording.chain import Chain, Stored
from context_gateway.recording.deletions import delete_response
from context_gateway.recording.positions import find_position, find_response
from context_gateway.recording.retries import earlier_response
from context_gateway.routes.calls import (
    SERVICES,
    TENANT,
    answering,
    as_api_error,
    attempt_of,
    caller_key,
    item_page,
    page_of,
    parsed,
    respond,
    write,
)

routes = web.RouteTableDef()

STREAM_HEADERS = {
    "Content-Type": "text/event-stream",
    "Cache-Control": "no-store",
    "X-Accel-Buffering": "no",  # Without this, nginx would buffer the events.
}


@routes.post("/v1/responses")
async def create(request: web.Request) -> web.StreamResponse:
    async with answering(request):
        asked = await _parse(request)
        handler = _handler(request, asked)
        async with aclosing(handler.events()) as batches:
            if asked.body.stream:
                return await _stream(request, handler, batches)
            async for _ in batches:
                pass
    response = respond(handler.response)
    response.headers.update(handler.report)
    return response


async def _stream(
    request: web.Request, handler: ResponseHandler, batches: AsyncIterator[list[Json]]
) -> web.StreamResponse:
    first, stream, numbers = (
        await anext(batches),
        web.StreamResponse(headers=STREAM_HEADERS | handler.report),
        count(),
    )

    async def send(events: list[Json]) -> None:
        data = [msgspec.json.encode({**each, "sequence_number": next(numbers)}) for each in events]
        frames = zip([each["type"].encode() for each in events], data, strict=True)
        await write(
            request, stream, b"".join([b"event: %b\ndata: %b\n\n" % frame for frame in frames])
        )

    with suppress(ConnectionError):  # The caller has disconnected.
        await stream.prepare(request)
        await send(first)
        try:
            has_output = first[-1]["type"] != "response.in_progress"
            async for events in batches:
                if events:
                    has_output = True
                # Until there is output, repeat `response.in_progress` as the keep-alive, because
                # Codex's idle timeout ignores SSE comments.
                if events or not has_output:
                    await send(events or first[-1:])
                else:
                    await write(request, stream, b": keep-alive\n\n")
        except ConnectionError:
            raise
        except Exception as cause:
            # Some clients treat a stream as successful unless it has both `error` and
            # `response.failed`.
            error = as_api_error(cause).body()
            # Keep the code of an overflow, because Codex retries after any other code.
            code = error["code"] if isinstance(cause, Overflow) else "server_error"
            failure = {"code": code, "message": error["message"]}
            failed = {**handler.response, "status": "failed", "error": failure}
            event = {**error, "type": "error", "error": error}
            await send([event, {"type": "response.failed", "response": failed}])
        await write(request, stream, b"data: [DONE]\n\n")
    return stream


@routes.get("/v1/responses")
async def connect(request: web.Request) -> web.Response:
    raise unsupported("WebSocket", "Send POST /v1/responses, with stream for events.", None)


@routes.post("/v1/responses/input_tokens")
async def input_tokens(request: web.Request) -> web.Response:
    tokens = await _handler(request, await _parse(request)).count_tokens()
    return respond({"object": "response.input_tokens", "input_tokens": tokens})


@routes.post("/v1/responses/compact")
async def compact(request: web.Request) -> web.Response:
    """Handle `POST /v1/responses/compact`, with which a client asks to shrink a long history.

    Instead of summarizing, the gateway stores the history and returns one small item that refers to
    it. The client sends that item in place of the history from then on.
    """
    asked, tenant = await _parse(request), request[TENANT]
    if asked.conversation:
        raise unsupported("compacting a conversation", "Its window always fits.", "conversation")
    if not asked.is_stored:
        raise unsupported("compacting without storing", "Each window fits anyway.", "store")
    position = await find_position(tenant, asked, _names(request, asked))
    attempt = attempt_of(request).at(tenant, asked, position)
    attempt = attempt.asking(tenant, COMPACTION, attempt.body)
    if earlier := await earlier_response(tenant, position, attempt):
        return _compacted(earlier)
    chain, is_new = await writes.writable_chain(tenant, position, attempt)
    if is_new:
        policy = request.app[SERVICES].settings.policy_field()
        await writes.configure(chain, {"default_metadata": asked.chat_metadata(), **policy})
    group = Group.of_response(chain.id, position.digest, attempt.nonce())
    response = {
        "id": group.response_id,
        "object": "response.compaction",
        "created_at": int(time.time()),
    }
    await writes.add_record(chain, position, response)
    return _compacted(response)


def _compacted(response: Json) -> web.Response:
    group = group_of(response["id"])
    assert group is not None
    item = {
        "type": COMPACTION,
        "id": group.item_id(COMPACTION, 0),
        "encrypted_content": response["id"],
    }
    return respond({**response, "output": [item], "usage": Usage().as_response()})


@routes.get("/v1/responses/{id}")
async def retrieve(request: web.Request) -> web.Response:
    if request.query.get("stream") == "true":
        raise unsupported("resuming a stream", "Get the response without stream.", "stream")
    chain, stored = await _find(request)
    return respond(await chain.whole(stored))


@routes.delete("/v1/responses/{id}")
async def delete(request: web.Request) -> web.Response:
    await delete_response(*await _find(request))
    return respond({"id": request.match_info["id"], "object": "response.deleted", "deleted": True})


@routes.get("/v1/responses/{id}/input_items")
async def input_items(request: web.Request) -> web.Response:
    chain, stored = await _find(request)
    if stored.record.view is None:
        return await item_page(request, chain, stored.record.input_seq)
    return page_of(request, await chain.viewed_input(stored.record))


@routes.post("/v1/responses/{id}/cancel")
async def cancel(request: web.Request) -> web.Response:
    raise unsupported("background responses", "Close the connection to cancel a response.", None)


async def _parse(request: web.Request) -> Request:
    truncation = request.app[SERVICES].settings.truncation
    asked = await parsed(request, lambda body: parse_request(body, truncation))
    if asked.user is None:
        asked.body.user = chat_names({}, request.headers).get("user")
    if TENANT not in request:
        asked.body.store = False
    return asked


def _names(request: web.Request, asked: Request) -> Json:
    return chat_names(msgspec.structs.asdict(asked.body), request.headers)


def _handler(request: web.Request, asked: Request) -> ResponseHandler:
    return ResponseHandler(
        request.app[SERVICES],
        request.get(TENANT),
        caller_key(request),
        asked,
        _names(request, asked),
        attempt_of(request),
    )


async def _find(request: web.Request) -> tuple[Chain, Stored]:
    if (found := await find_response(request[TENANT], request.match_info["id"])) is None:
        raise not_found("response", request.match_info["id"])
    return found
