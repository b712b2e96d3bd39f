"""The handler for `POST /v1/chat/completions`."""

from collections.abc import AsyncIterator
from contextlib import aclosing, suppress

import msgspec
from aiohttp import web

from context_gateway.completions import Completion
from context_gateway.protocol.chat_requests import parse_chat_request
from context_gateway.protocol.errors import ApiError, Reply, upstream_failed
from context_gateway.routes.calls import (
    SERVICES,
    TENANT,
    answering,
    as_api_error,
    bearer_key,
    parsed,
    write,
)

routes = web.RouteTableDef()


@routes.post("/v1/chat/completions")
async def create(request: web.Request) -> web.StreamResponse:
    async with answering(request):
        asked, key = await parsed(request, parse_chat_request), bearer_key(request)
        completion = Completion(
            request.app[SERVICES], request.get(TENANT), key, asked, request.headers
        )
        async with aclosing(completion.replies()) as replies:
            try:
                first = await anext(replies, None)
            except ApiError as error:
                if (reply := error.reply) is None:
                    raise
                # Forward the model server's error unchanged. Apps recognize these errors, and some
                # react by summarizing the chat.
                headers = [*reply.headers, *completion.report.items()]
                return web.Response(status=reply.status, headers=headers, body=reply.body)
            if first is None:
                raise upstream_failed("The model's server sent an empty response. Retry.")
            # Without this header, nginx would buffer the events of a stream.
            own = {**completion.report, "X-Accel-Buffering": "no"}
            response = web.StreamResponse(headers=[*first.headers, *own.items()])
            with suppress(ConnectionError):  # The caller has disconnected.
                await response.prepare(request)
                await write(request, response, first.body)
                await _pass_on(request, response, replies)
            return response


async def _pass_on(
    request: web.Request, response: web.StreamResponse, replies: AsyncIterator[Reply]
) -> None:
    try:
        async for reply in replies:
            await write(request, response, reply.body)
    except ApiError as cause:
        if response.content_type == "text/event-stream":
            error = msgspec.json.encode({"error": as_api_error(cause).body()})
            await write(request, response, b"\n\ndata: %b\n\n" % error)
        elif request.transport is not None:
            # A truncated JSON body must not look like a complete response.
            request.transport.abort()
