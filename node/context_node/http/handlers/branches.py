"""The handler that switches the active branch of a context."""

import msgspec
from aiohttp import web

from context_node.contexts.api.errors import InvalidRequest
from context_node.contexts.api.requests import ChooseBranch
from context_node.http.environment import ENVIRONMENT
from context_node.http.handlers.contexts import context_json
from context_node.http.requests import (
    IDENTITY,
    check_content_type,
    read_body,
    read_context_id,
    read_idempotency_key,
    read_query,
)
from context_node.http.responses import json_response
from context_node.http.schema import json_body
from context_node.http.schema.bodies import BranchBody
from context_node.http.schema.queries import NoQuery

_BRANCH = msgspec.json.Decoder(BranchBody)


async def switch(request: web.Request) -> web.Response:
    """PUT /v1/contexts/{id}/branch"""
    environment = request.app[ENVIRONMENT]
    limits, service = environment.limits, environment.service
    context_id = read_context_id(request)
    read_query(request, NoQuery)
    check_content_type(request, ("application/json",))
    data = await read_body(request, limits.batch_bytes_max)
    body = json_body.decode(data, _BRANCH, limits.json_depth_max)
    options = body.if_version, body.if_seq, read_idempotency_key(request)
    match body.head, body.before, body.through:
        case int() | str() as name, None, None:
            operation = ChooseBranch("head", name, *options)
        case None, int() | str() as name, None:
            operation = ChooseBranch("before", name, *options)
        case None, None, int() | str() as name:
            operation = ChooseBranch("through", name, *options)
        case _:
            raise InvalidRequest("Give exactly one of head, before and through.", field="head")
    view = await service.branches.switch_branch(context_id, operation)
    headers = (("X-Context-Leader", service.leader_name(context_id)),)
    return json_response(200, context_json(view, request[IDENTITY].scopes), headers)
