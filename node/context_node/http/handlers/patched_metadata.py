"""Handlers that patch the metadata of a message."""

from aiohttp import web

from context_node.contexts.api.requests import PatchMetadata
from context_node.http.environment import ENVIRONMENT
from context_node.http.handlers.contexts import read_patch
from context_node.http.handlers.media import media_response, metadata_keys
from context_node.http.requests import (
    IDENTITY,
    read_context_id,
    read_message_id,
    read_seq,
)
from context_node.security.key_format import Scope


async def by_seq(request: web.Request) -> web.Response:
    """PATCH /v1/contexts/{id}/messages/{seq}/metadata"""
    context_id, seq = read_context_id(request), read_seq(request)
    return await _patch(request, context_id, seq, await read_patch(request))


async def by_id(request: web.Request) -> web.Response:
    """PATCH /v1/contexts/{id}/messages/by-id/{message_id}/metadata"""
    context_id, message_id = read_context_id(request), read_message_id(request, -2)
    patch = await read_patch(request)
    seq = await request.app[ENVIRONMENT].service.reads.find_seq(context_id, message_id)
    return await _patch(request, context_id, seq, patch)


async def _patch(
    request: web.Request, context_id: str, seq: int, patch: PatchMetadata
) -> web.Response:
    service = request.app[ENVIRONMENT].service
    metadata = await service.patches.patch_message_metadata(context_id, seq, patch)
    if Scope.READ not in request[IDENTITY].scopes:
        metadata = b"{}"  # It is content, and an empty patch would return it.
    json = b'{"seq":%d,"metadata":%b}' % (seq, metadata)
    keys = await metadata_keys(service, context_id, json)
    headers = (("X-Context-Leader", service.leader_name(context_id)),)
    return await media_response(request, context_id, json, keys, headers)
