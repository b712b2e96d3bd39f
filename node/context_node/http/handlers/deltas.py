"""The handler for deltas of the open message."""

import msgspec
from aiohttp import web

from context_node.contexts.api.requests import Delta, NewText
from context_node.http.environment import ENVIRONMENT
from context_node.http.requests import check_content_type, read_body, read_context_id, read_query
from context_node.http.responses import json_response
from context_node.http.schema import json_body
from context_node.http.schema.bodies import DeltaBody
from context_node.http.schema.queries import NoQuery

_DELTA = msgspec.json.Decoder(DeltaBody)


async def append(request: web.Request) -> web.Response:
    """POST /v1/contexts/{id}/deltas"""
    environment = request.app[ENVIRONMENT]
    limits = environment.limits
    context_id = read_context_id(request)
    read_query(request, NoQuery)
    check_content_type(request, ("application/json",))
    # Half a surrogate pair is refused, not repaired: the next delta may have the other half.
    data = await read_body(request, limits.batch_bytes_max)
    body = json_body.decode(data, _DELTA, limits.json_depth_max)
    delta = Delta(
        body.id,
        body.base_version,
        [NewText(change.path, change.text) for change in body.changes],
        body.open is not False,
        body.window_version,
        limits.message_bytes_max,
        limits.metadata_bytes_max,
    )
    result = await environment.service.deltas.append_delta(context_id, delta)
    text = b'{"seq":%d,"version":%d,"token_estimate":%d%b}' % (
        result.last_seq,
        result.version,
        result.token_estimate,
        b',"forced":true' if result.forced else b"",
    )
    return json_response(
        201, text, (("X-Context-Leader", environment.service.leader_name(context_id)),)
    )
