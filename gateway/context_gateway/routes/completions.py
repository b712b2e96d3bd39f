"""The route `/v1/chat/completions`."""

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
                # Apps know the refusals of their server, and some summarize after one.
                headers = [*reply.headers, *completion.report.items()]
                return web.Response(status=reply.status, headers=headers, body=reply.body)
            if first is None:
                raise upstream_failed("The model's server sent an empty response. Retry.")
            # nginx would hold the events of a stream back.
            own = {**completion.report, "X-Accel-Buffering": "no"}
            response = web.StreamResponse(headers=[*first.headers, *own.items()])
            with suppress(ConnectionError):  # The caller has gone.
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
            request.transport.abort()  # Half an object must not look like a whole response.
