"""Handlers for administrators: the state of the cluster, and single changes to it.

Every change may be repeated. A change with an older `epoch` than the newest seen is rejected, so
that a replaced administrator cannot undo the changes of its successor.
"""

from typing import Any, TypeVar

import msgspec
from aiohttp import web

from context_node.cluster.admin import ClusterAdmin
from context_node.contexts.api.errors import InvalidRequest, Unprocessable
from context_node.http.environment import ENVIRONMENT, Environment
from context_node.http.requests import (
    check_content_type,
    read_body,
    read_query,
)
from context_node.http.responses import json_response
from context_node.http.schema import json_body
from context_node.http.schema.cluster_bodies import (
    BeginBody,
    ClusterBody,
    LeaderBody,
    LearnerBody,
    MembersBody,
    NodeBody,
    NodePoliciesResponse,
)
from context_node.http.schema.queries import NoQuery

T = TypeVar("T")
_ENCODE = msgspec.json.Encoder().encode
_CLUSTER, _NODE = msgspec.json.Decoder(ClusterBody), msgspec.json.Decoder(NodeBody)
_LEARNER, _MEMBERS, _LEADER = (
    msgspec.json.Decoder(LearnerBody),
    msgspec.json.Decoder(MembersBody),
    msgspec.json.Decoder(LeaderBody),
)
_BEGIN = msgspec.json.Decoder(BeginBody)
BODY_BYTES_MAX = 64 * 1024


async def get_shard_map(request: web.Request) -> web.Response:
    """GET /v1/shards"""
    read_query(request, NoQuery)
    return json_response(200, _ENCODE(request.app[ENVIRONMENT].service.shard_map()))


async def get_cluster(request: web.Request) -> web.Response:
    """GET /v1/cluster"""
    environment = request.app[ENVIRONMENT]
    read_query(request, NoQuery)
    overview = environment.overview or _admin(environment)
    return json_response(200, _ENCODE(await overview.get_cluster()))


async def look_at_self(request: web.Request) -> web.Response:
    """GET /v1/cluster/self"""
    environment = request.app[ENVIRONMENT]
    read_query(request, NoQuery)
    return json_response(200, _ENCODE(_admin(environment).describe_self()))


async def begin(request: web.Request) -> web.Response:
    """POST /v1/cluster"""
    environment = request.app[ENVIRONMENT]
    body = await _body(request, _BEGIN)
    await _admin(environment).begin(body.cluster_id)
    return web.Response(status=204)


async def policies(request: web.Request) -> web.Response:
    """GET /v1/cluster/policies"""
    environment = request.app[ENVIRONMENT]
    read_query(request, NoQuery)
    return json_response(200, _ENCODE(NodePoliciesResponse(await _admin(environment).policies())))


async def change(request: web.Request) -> web.Response:
    """PATCH /v1/cluster"""
    environment = request.app[ENVIRONMENT]
    body = await _body(request, _CLUSTER)
    admin = _admin(environment)
    if body.replication_factor is None and body.feature_level is None:
        raise InvalidRequest(
            "Give replication_factor, feature_level or both.",
            field="replication_factor",
        )
    if body.replication_factor is not None:
        await admin.set_replication(body.replication_factor, body.epoch)
    if body.feature_level is not None:
        await admin.raise_level(body.feature_level, body.epoch)
    return web.Response(status=204)


async def change_node(request: web.Request) -> web.Response:
    """PATCH /v1/cluster/nodes/{node}"""
    environment = request.app[ENVIRONMENT]
    body = await _body(request, _NODE)
    admin = _admin(environment)
    number = admin.find_node(request.match_info["node"])
    await admin.mark_node(
        number,
        cordoned=body.cordoned,
        draining=body.draining,
        removed=body.removed,
        epoch=body.epoch,
    )
    return web.Response(status=204)


async def add_learner(request: web.Request) -> web.Response:
    """POST /v1/cluster/shards/{shard}/learners"""
    environment = request.app[ENVIRONMENT]
    body = await _body(request, _LEARNER)
    await _admin(environment).add_learner(_shard(request), body.node, body.epoch)
    return web.Response(status=204)


async def change_members(request: web.Request) -> web.Response:
    """POST /v1/cluster/shards/{shard}/members"""
    environment = request.app[ENVIRONMENT]
    body = await _body(request, _MEMBERS)
    await _admin(environment).change_members(
        _shard(request), tuple(body.promote), tuple(body.remove), body.epoch
    )
    return web.Response(status=204)


async def transfer_leader(request: web.Request) -> web.Response:
    """POST /v1/cluster/shards/{shard}/leader"""
    environment = request.app[ENVIRONMENT]
    body = await _body(request, _LEADER)
    await _admin(environment).transfer_leader(_shard(request), body.node, body.epoch)
    return web.Response(status=204)


async def compare(request: web.Request) -> web.Response:
    """POST /v1/cluster/shards/{shard}/compare"""
    environment = request.app[ENVIRONMENT]
    read_query(request, NoQuery)
    return json_response(200, _ENCODE(await _admin(environment).compare(_shard(request))))


def _admin(environment: Environment) -> ClusterAdmin:
    if environment.admin is None:
        raise Unprocessable(
            "This is a standalone node. Start it with --cluster-secret-file to make it the first"
            " node of a cluster."
        )
    return environment.admin


def _shard(request: web.Request) -> int:
    text = request.match_info["shard"]
    if not (text.isascii() and text.isdigit() and len(text) <= 6):
        raise InvalidRequest("The shard in the path must be a number.", field="shard")
    return int(text)


async def _body(request: web.Request, decoder: "msgspec.json.Decoder[T]") -> Any:
    environment = request.app[ENVIRONMENT]
    read_query(request, NoQuery)
    check_content_type(request, ("application/json",))
    return json_body.decode(
        await read_body(request, BODY_BYTES_MAX), decoder, environment.limits.json_depth_max
    )
