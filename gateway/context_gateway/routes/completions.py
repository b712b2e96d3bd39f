"""The handler for `POST /v1/chat/completions`."""

from aiohttp import web

from context_gateway.handlers.completion_handler import Completion
from context_gateway.protocol.chat_requests import parse_chat_request
from context_gateway.routes.calls import SERVICES, TENANT, answering, caller_key, parsed, relayed

routes = web.RouteTableDef()


@routes.post("/v1/chat/completions")
async def create(request: web.Request) -> web.StreamResponse:
    async with answering(request):
        asked, key = await parsed(request, parse_chat_request), caller_key(request)
        completion = Completion(
            request.app[SERVICES], request.get(TENANT), key, asked, request.headers
        )
        return await relayed(request, completion.replies(), lambda: completion.report)
