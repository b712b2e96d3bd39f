"""Handlers for policies: put, show, list and delete named ones, and try one on a conversation.

The service validates the `config` of a strategy before it writes anything.
"""

from typing import Any
from urllib.parse import urlsplit

import msgspec
from aiohttp import web

from context_node.admission.scheduler import in_slices, in_thread
from context_node.contexts.api import views
from context_node.contexts.api.errors import InvalidRequest
from context_node.contexts.api.requests import PreviewPolicy, PutContext, PutPolicy
from context_node.contexts.api.views import NamedPolicyView
from context_node.http import tenants
from context_node.http.audit import DETAILS
from context_node.http.environment import ENVIRONMENT
from context_node.http.handlers.contexts import (
    check_ratios,
    policy_choice,
    timestamp,
    valid_retention,
)
from context_node.http.handlers.media import media_response, window_keys
from context_node.http.handlers.new_messages import new_messages
from context_node.http.handlers.preambles import instructions_json, shown, tools_json
from context_node.http.handlers.uploads import read_upload
from context_node.http.requests import (
    IDENTITY,
    check_content_type,
    read_body,
    read_query,
    valid_id,
)
from context_node.http.responses import json_response
from context_node.http.schema import json_body
from context_node.http.schema.bodies import NamedPolicyBody, PolicyPreviewBody
from context_node.http.schema.queries import NoQuery
from context_node.http.schema.recall import recall_settings, shown_recall
from context_node.http.schema.responses import (
    NamedPolicyResponse,
    PoliciesResponse,
    PolicyPreviewResponse,
    PolicyTrialResponse,
)
from context_node.security.key_format import Scope

_POLICY = msgspec.json.Decoder(NamedPolicyBody)
_PREVIEW = msgspec.json.Decoder(PolicyPreviewBody)
_ENCODE = msgspec.json.Encoder().encode
REDACTED = "[redacted]"


async def put(request: web.Request) -> web.Response:
    """PUT /v1/policies/{name}"""
    environment = request.app[ENVIRONMENT]
    name = _read_name(request)
    read_query(request, NoQuery)
    check_content_type(request, ("application/json",))
    data = await read_body(request, environment.limits.batch_bytes_max)
    body = json_body.decode(data, _POLICY, environment.limits.json_depth_max)
    check_ratios(body.trigger_ratio, body.target_ratio)
    operation = PutPolicy(
        strategy=body.strategy,
        config=body.config or {},
        token_budget=body.token_budget,
        trigger_ratio=body.trigger_ratio,
        target_ratio=body.target_ratio,
        tokenizer=body.tokenizer,
        default=body.default is True,
        instructions=instructions_json(body.instructions, environment.limits),
        tools=tools_json(body.tools, environment.limits),
        retention=valid_retention(body.retention),
        recall=recall_settings(body.recall),
    )
    view = await environment.service.policies.put_policy(name, operation)
    request[DETAILS].target += f" generation={view.generation}"
    return json_response(200, _ENCODE(_policy_response(view, request)))


async def get(request: web.Request) -> web.Response:
    """GET /v1/policies/{name}"""
    environment = request.app[ENVIRONMENT]
    name = _read_name(request)
    read_query(request, NoQuery)
    return json_response(
        200, _ENCODE(_policy_response(await environment.service.policies.get_policy(name), request))
    )


async def delete(request: web.Request) -> web.Response:
    """DELETE /v1/policies/{name}"""
    environment = request.app[ENVIRONMENT]
    name = _read_name(request)
    read_query(request, NoQuery)
    await environment.service.policies.delete_policy(name)
    return web.Response(status=204)


async def list_policies(request: web.Request) -> web.Response:
    """GET /v1/policies"""
    environment = request.app[ENVIRONMENT]
    read_query(request, NoQuery)
    policies = [
        view
        for view in await environment.service.policies.list_policies()
        if tenants.may_use_policy(request[IDENTITY], view.name)
    ]
    return json_response(
        200, _ENCODE(PoliciesResponse([_policy_response(view, request) for view in policies]))
    )


async def preview(request: web.Request) -> web.Response:
    """POST /v1/policies/preview"""
    environment = request.app[ENVIRONMENT]
    limits = environment.limits
    read_query(request, NoQuery)
    check_content_type(request, ("application/json",))
    upload = await read_upload(request, None)
    data, read = upload.json, upload.read_message
    body = json_body.decode(data, _PREVIEW, limits.json_depth_max)
    if (body.context is None) == (body.messages is None):
        raise InvalidRequest("Give either a context or messages.", field="context")
    check_ratios(body.trigger_ratio, body.target_ratio)
    if body.context is not None:
        tenants.check_context(request[IDENTITY], valid_id(body.context, limits.id_bytes_max))
    operation = PreviewPolicy(
        PutContext(
            token_budget=body.token_budget,
            trigger_ratio=body.trigger_ratio,
            target_ratio=body.target_ratio,
            policy=None if body.policy is None else policy_choice(body.policy, request[IDENTITY]),
            model=body.model,
        ),
        await in_slices(
            new_messages(body.messages or (), None, "messages", len(data), limits, read)
        ),
        body.include_window is True,
    )
    preview = await environment.service.previews.preview_policy(body.context or "", operation)
    result = PolicyPreviewResponse(
        preview.from_seq, preview.last_seq, _trial(preview.before), _trial(preview.after)
    )
    if upload.contents:
        return json_response(200, await in_thread(upload.with_contents, _ENCODE(result)))
    keys = window_keys(preview.before.window) | window_keys(preview.after.window)
    return await media_response(request, body.context or "", _ENCODE(result), keys)


def _read_name(request: web.Request) -> str:
    bytes_max = request.app[ENVIRONMENT].limits.id_bytes_max
    name = valid_id(request.match_info["name"], bytes_max, "policy name")
    tenants.check_policy(request[IDENTITY], name)
    return name


def _trial(trial: views.TrialResult) -> PolicyTrialResponse:
    return PolicyTrialResponse(
        trial.used_tokens,
        trial.over_budget,
        trial.leaves,
        trial.summarized,
        trial.rewrites,
        trial.stable_share,
        msgspec.UNSET if trial.window is None else msgspec.Raw(trial.window),
    )


def _policy_response(view: NamedPolicyView, request: web.Request) -> NamedPolicyResponse:
    is_admin = Scope.ADMIN in request[IDENTITY].scopes
    return NamedPolicyResponse(
        name=view.name,
        generation=view.generation,
        strategy=view.strategy,
        config=view.config if is_admin else _redacted(view.config),
        token_budget=view.token_budget,
        trigger_ratio=view.trigger_ratio,
        target_ratio=view.target_ratio,
        tokenizer=view.tokenizer,
        default=view.default,
        retention=view.retention or msgspec.UNSET,
        created_at=timestamp(view.created_at_ms),
        updated_at=timestamp(view.updated_at_ms),
        instructions=shown(view.instructions),
        tools=shown(view.tools),
        recall=shown_recall(view.recall),
    )


def _redacted(config: dict[str, Any]) -> dict[str, Any]:
    """A config without the fields that may hold an endpoint's credentials: the path and query of
    a URL, the parameters of a model's request, and a plugin's own config."""
    shown = dict(config)
    for name in shown.keys() & {"url", "endpoint"}:
        parts = urlsplit(shown[name])
        shown[name] = f"{parts.scheme}://{parts.netloc}/{REDACTED}"
    for name in shown.keys() & {"parameters", "config"}:
        shown[name] = dict.fromkeys(shown[name], REDACTED)
    return shown
