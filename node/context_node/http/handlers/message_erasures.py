"""Handlers that erase one message."""

from aiohttp import web

from context_node.http.environment import ENVIRONMENT
from context_node.http.requests import (
    read_actor,
    read_context_id,
    read_message_id,
    read_query,
    read_seq,
)
from context_node.http.responses import json_response
from context_node.http.schema.queries import NoQuery


async def erase(request: web.Request) -> web.Response:
    """DELETE /v1/contexts/{id}/messages/{seq}"""
    context_id = read_context_id(request)
    read_query(request, NoQuery)
    return await _erase(request, context_id, read_seq(request))


async def erase_by_id(request: web.Request) -> web.Response:
    """DELETE /v1/contexts/{id}/messages/by-id/{message_id}"""
    context_id = read_context_id(request)
    read_query(request, NoQuery)
    seq = await request.app[ENVIRONMENT].service.reads.find_seq(
        context_id, read_message_id(request)
    )
    return await _erase(request, context_id, seq)


async def _erase(request: web.Request, context_id: str, seq: int) -> web.Response:
    service = request.app[ENVIRONMENT].service
    result = await service.erasures.erase_message(context_id, seq, read_actor(request))
    return json_response(
        200,
        b'{"seq":%d,"version":%d}' % (seq, result.version),
        (("X-Context-Leader", service.leader_name(context_id)),),
    )
