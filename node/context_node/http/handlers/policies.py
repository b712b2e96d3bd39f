"""Handlers for policies: put, show, list and delete named ones, try one on a conversation, and give
ranges to the workers that shorten windows themselves.

The service validates the `config` of a strategy before it writes anything.
"""

import asyncio
from collections.abc import Coroutine, Sequence
from typing import Any
from urllib.parse import urlsplit

import msgspec
from aiohttp import web

from context_node import formats
from context_node.admission.scheduler import in_thread, next_slice
from context_node.contexts.api.errors import InvalidRequest
from context_node.contexts.api.requests import PreviewPolicy, PutContext, PutPolicy, TakeRanges
from context_node.contexts.api.views import NamedPolicyView, PolicyPreview, TakenRange
from context_node.contexts.window.items import timestamp
from context_node.http import auth
from context_node.http.calls import DETAILS, Call, valid_id
from context_node.http.handlers.appends import read_upload
from context_node.http.handlers.contexts import (
    check_ratios,
    instructions_json,
    policy_choice,
    recall_settings,
    tools_json,
    valid_retention,
)
from context_node.http.handlers.media import (
    inline_response,
    media_response,
    window_keys,
    with_window,
)
from context_node.http.responses import MethodNotAllowed
from context_node.http.routing import ADMIN, HANDLER, READ, WRITE, WRITE_ERRORS, Routes
from context_node.http.schema import parsing
from context_node.http.schema.bodies import NamedPolicyBody, PolicyPreviewBody
from context_node.http.schema.queries import CompactionsQuery, PolicyQuery
from context_node.http.schema.responses import CompactionsResponse, PoliciesResponse
from context_node.messages.file_members import for_clients
from context_node.messages.file_stubs import file_keys, inline_bytes
from context_node.security.key_format import Scope
from context_node.service.files.files import RANGE_FILE_BYTES_MAX
from context_node.service.service import Service

routes = Routes("Policies")

POLICY = "/v1/policies/{name}"
REDACTED = "[redacted]"
POLL_S = 0.1
"""Interval at which a waiting request checks that its client is still connected."""

_PREVIEW = msgspec.json.Decoder(PolicyPreviewBody)
_encode = msgspec.json.Encoder().encode
_bodies = msgspec.json.Decoder(list[msgspec.Raw]).decode
_decode = msgspec.json.Decoder().decode


@routes.add("PUT", POLICY, ADMIN, errors=(409, 422), is_repeated=True)
async def put_policy(
    call: Call, name: str, query: PolicyQuery, body: NamedPolicyBody
) -> NamedPolicyView:
    """Create or replace a policy."""
    check_ratios(body.trigger_ratio, body.target_ratio)
    operation = PutPolicy(
        strategy=body.strategy,
        config=body.config or {},
        token_budget=body.token_budget,
        trigger_ratio=body.trigger_ratio,
        target_ratio=body.target_ratio,
        tokenizer=body.tokenizer,
        default=body.default is True,
        instructions=instructions_json(body.instructions, call.limits),
        tools=tools_json(body.tools, call.limits),
        retention=valid_retention(body.retention),
        recall=recall_settings(body.recall),
        checks_key=query.check_key,
    )
    view = await call.service.policies.put_policy(name, operation)
    call.request[DETAILS].target += f" generation={view.generation}"
    return _shown(call, view)


@routes.add("GET", POLICY, READ, HANDLER, errors=(404,))
async def get_policy(call: Call, name: str) -> NamedPolicyView:
    """Show a policy."""
    return _shown(call, await call.service.policies.get_policy(name))


@routes.add("DELETE", POLICY, ADMIN, errors=(404,))
async def delete_policy(call: Call, name: str) -> None:
    """Delete a policy.

    Contexts that use the policy keep their copy. New references to it are rejected."""
    await call.service.policies.delete_policy(name)


@routes.add(
    "POST",
    "/v1/policies/preview",
    READ,
    HANDLER,
    body=PolicyPreviewBody,
    returns=PolicyPreview,
    errors=WRITE_ERRORS,
)
async def preview_policy(call: Call) -> web.Response:
    """Try a policy on a stored or given conversation.

    Replays the conversation message by message. Writes nothing."""
    limits = call.limits
    upload = await read_upload(call, None)
    body = parsing.decode(upload.json, _PREVIEW, limits.json_depth_max)
    if (body.context is None) == (body.messages is None):
        raise InvalidRequest("Give either a context or messages.", field="context")
    check_ratios(body.trigger_ratio, body.target_ratio)
    if body.context is not None:
        if body.format is not None:
            raise InvalidRequest("A format needs messages instead of a context.", field="format")
        auth.check_context(call.identity, valid_id(body.context, limits.id_bytes_max))
    settings = PutContext(
        token_budget=body.token_budget,
        trigger_ratio=body.trigger_ratio,
        target_ratio=body.target_ratio,
        policy=None if body.policy is None else policy_choice(body.policy, call.identity),
        model=body.model,
        model_family=body.model_family,
        instructions=instructions_json(body.instructions, limits),
        tools=tools_json(body.tools, limits),
    )
    messages = await upload.read_messages(body.messages or (), None, "messages")
    operation = PreviewPolicy(settings, messages, body.include_window is True, body.format)
    preview = await call.service.compactions.preview_policy(body.context or "", operation)
    await next_slice()  # Each of these steps goes over two whole windows.
    before, after = with_window(preview.before), with_window(preview.after)
    json = msgspec.json.encode(msgspec.structs.replace(preview, before=before, after=after))
    if upload.contents or body.format:
        return call.respond(await in_thread(upload.with_contents, json))
    await next_slice()
    keys = window_keys(preview.before) | window_keys(preview.after)
    await next_slice()
    return await media_response(call, body.context or "", json, keys)


@routes.add("GET", "/v1/policies", READ, HANDLER)
async def list_policies(call: Call) -> PoliciesResponse:
    """List policies."""
    views = await call.service.policies.list_policies()
    usable = [view for view in views if auth.may_use_policy(call.identity, view.name)]
    return PoliciesResponse([_shown(call, view) for view in usable])


@routes.add(
    "GET",
    "/v1/compactions",
    WRITE,
    HANDLER,
    returns=CompactionsResponse,
    is_waiting=True,
    errors=(404,),
)
async def take_compactions(call: Call, query: CompactionsQuery) -> web.Response:
    """Take ranges that your own worker replaces.

    For contexts with a `worker` policy. Each range is reserved for the caller until `until`. The
    key needs the scopes `read` and `write`."""
    if call.request.method == "HEAD":
        # It would take ranges that the client never sees.
        raise MethodNotAllowed("This path supports only GET.", allow="GET")
    auth.require(call.identity, Scope.READ, "A worker gets messages, so it also")
    if query.policy is not None:
        auth.check_policy(call.identity, query.policy)
        await _check_worker_policy(call.service, query.policy)
    # The response must leave before the request's own timeout.
    wait_s = min(float(query.wait_s), call.limits.request_timeout_s * 0.8)
    operation = TakeRanges(query.limit, wait_s, query.policy, call.identity.prefix)
    taken = await _while_connected(call, call.service.compactions.take_ranges(operation))
    call.environment.access.check_still_allowed(call.identity)
    pieces, keys = await asyncio.to_thread(_encode_ranges, taken, query.format, query.model)
    call.headers["Cache-Control"] = "no-store"
    if keys:
        return await inline_response(call, pieces, keys)
    return call.respond(b"".join([piece for _, piece in pieces]))


def _shown(call: Call, view: NamedPolicyView) -> NamedPolicyView:
    if Scope.ADMIN in call.identity.scopes:
        return view
    return msgspec.structs.replace(view, config=_redacted(view.config))


def _redacted(config: dict[str, Any]) -> dict[str, Any]:
    """A config without the fields that may hold an endpoint's credentials: the path and query of
    a URL, and the parameters of a model's request."""
    shown = dict(config)
    for name in shown.keys() & {"url", "endpoint"}:
        parts = urlsplit(shown[name])
        shown[name] = f"{parts.scheme}://{parts.netloc}/{REDACTED}"
    if "parameters" in shown:
        shown["parameters"] = dict.fromkeys(shown["parameters"], REDACTED)
    return shown


async def _check_worker_policy(service: Service, name: str) -> None:
    """Raises an `ApiError` for a policy that has no ranges for workers: the caller would wait for
    ever."""
    strategy = (await service.policies.get_policy(name)).strategy
    if strategy != "worker":
        raise InvalidRequest(
            f"Policy {name!r} has the strategy {strategy!r}. Only contexts with the strategy"
            " 'worker' wait for workers.",
            field="policy",
        )


async def _while_connected(
    call: Call, work: Coroutine[Any, Any, list[TakenRange]]
) -> list[TakenRange]:
    """The result of `work`, or nothing if the client disconnects: a worker that was stopped while
    it waited would keep the next range from all others until its deadline."""
    task = asyncio.create_task(work, name="take ranges")
    try:
        while not task.done():
            await asyncio.wait((task,), timeout=POLL_S)
            if call.is_disconnected and not task.done():
                return []
        return task.result()
    finally:
        task.cancel()


def _encode_ranges(
    taken: Sequence[TakenRange], format: str, model: str | None
) -> tuple[list[tuple[str, bytes]], set[str]]:
    """The response in pieces, each with the id of its context, and the keys of their stubs."""
    pieces, all_keys = [("", b'{"compactions":[')], set()
    for number, one in enumerate(taken):
        keys = file_keys(map(bytes, _bodies(one.messages)))
        task = _encode(_task(one, format, model))
        is_large = inline_bytes(task, keys) > RANGE_FILE_BYTES_MAX
        task = for_clients(task, keys, one.context_id if is_large else None)
        pieces.append((one.context_id, b"," + task if number else task))
        all_keys |= keys
    return [*pieces, ("", b"]}")], all_keys


def _task(taken: TakenRange, format: str, model: str | None) -> dict[str, Any]:
    messages: dict[str, Any] = {"messages": msgspec.Raw(taken.messages)}
    if format != formats.PARTS:
        stored = _decode(taken.messages)
        messages = formats.write_window(stored, format, model or taken.model or None).body
    return {
        "context_id": taken.context_id,
        "policy": taken.policy,
        "covers": taken.covers,
        "if_version": taken.version,
        "if_incarnation": str(taken.incarnation),
        "until": timestamp(taken.until_ms),
        "used_tokens": taken.used_tokens,
        "max_tokens": taken.max_tokens,
        "tokenizer": taken.tokenizer,
        "model": taken.model or None,
        **messages,
    }
