"""Handlers for contexts and their metadata: create, change, show, list, delete, fork, restore."""

import re
from datetime import UTC, datetime, timedelta
from typing import Any

import msgspec
from aiohttp import web

from context_node.contexts.api.errors import InvalidRequest, Unavailable
from context_node.contexts.api.requests import (
    TOKEN_BUDGET_MAX,
    Fork,
    ListContexts,
    PatchMetadata,
    PolicyChoice,
    PutContext,
    Restore,
    Usage,
)
from context_node.contexts.api.views import CompactionView, ContextView
from context_node.contexts.shard import retention
from context_node.formats.usage import input_tokens, is_summed
from context_node.http import tenants
from context_node.http.environment import ENVIRONMENT
from context_node.http.handlers.new_messages import check_metadata
from context_node.http.handlers.preambles import instructions_json, shown, tools_json
from context_node.http.handlers.restores import read_msgpack
from context_node.http.requests import (
    IDENTITY,
    check_content_type,
    read_actor,
    read_body,
    read_context_id,
    read_idempotency_key,
    read_query,
    valid_id,
)
from context_node.http.responses import json_response
from context_node.http.schema import json_body
from context_node.http.schema.bodies import ContextBody, ForkBody, PatchBody, PolicyBody, UsageBody
from context_node.http.schema.queries import (
    DeleteQuery,
    ListQuery,
    NoQuery,
    ReadQuery,
    local_version,
    parse_with_metadata,
)
from context_node.http.schema.recall import recall_settings, shown_recall
from context_node.http.schema.responses import (
    CompactionResponse,
    ContextResponse,
    ContextsResponse,
    ForkedFrom,
    PolicyResponse,
    RestoreResponse,
)
from context_node.http.schema.usage import UsageSum
from context_node.messages.shapes import FormatError
from context_node.security.key_format import Identity, Scope
from context_node.service.base.models import about_model
from context_node.service.contexts.writes import GENERATED_ID_BYTES

_CONTEXT = msgspec.json.Decoder(ContextBody)
_FORK = msgspec.json.Decoder(ForkBody)
_USAGE = msgspec.json.Decoder(UsageBody)
_PATCH = msgspec.json.Decoder(PatchBody)
_OBJECT = msgspec.json.Decoder(dict[str, Any])
_ENCODE = msgspec.json.Encoder().encode
_RESTORE = msgspec.msgpack.Decoder(Restore)
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
MERGE_PATCH = "application/merge-patch+json"
PATCH_TYPES = ("application/json", MERGE_PATCH)


async def put(request: web.Request) -> web.Response:
    """PUT /v1/contexts/{id}"""
    environment = request.app[ENVIRONMENT]
    context_id = read_context_id(request)
    read_query(request, NoQuery)
    operation = await _put_request(request)
    is_created, view = await environment.service.writes.put_context(context_id, operation)
    headers = [("X-Context-Leader", environment.service.leader_name(context_id))]
    if is_created:
        headers.append(("Location", f"/v1/contexts/{context_id}"))
    return json_response(
        201 if is_created else 200, context_json(view, request[IDENTITY].scopes), headers
    )


async def create(request: web.Request) -> web.Response:
    """POST /v1/contexts: generated ids sort by time. With an idempotency key, the id is derived
    from that key and the caller, so a retry gets the same context."""
    environment = request.app[ENVIRONMENT]
    read_query(request, NoQuery)
    operation = await _put_request(request)
    identity = request[IDENTITY]
    view = await environment.service.writes.create_context(
        operation, identity.key_id, identity.prefix
    )
    context_id = view.id
    headers = (
        ("X-Context-Leader", environment.service.leader_name(context_id)),
        ("Location", f"/v1/contexts/{context_id}"),
    )
    return json_response(201, context_json(view, request[IDENTITY].scopes), headers)


async def _put_request(request: web.Request) -> PutContext:
    environment = request.app[ENVIRONMENT]
    check_content_type(request, ("application/json",))
    data = await read_body(request, environment.limits.batch_bytes_max)
    body = (
        json_body.decode(data, _CONTEXT, environment.limits.json_depth_max)
        if data.strip()
        else ContextBody()
    )
    for name, given in (("metadata", body.metadata), ("default_metadata", body.default_metadata)):
        if given is not None:
            check_metadata(given, name, environment.limits.metadata_bytes_max)
    check_ratios(body.trigger_ratio, body.target_ratio)
    return PutContext(
        token_budget=body.token_budget,
        trigger_ratio=body.trigger_ratio,
        target_ratio=body.target_ratio,
        policy=policy_choice(body.policy, request[IDENTITY]) if body.policy is not None else None,
        tokenizer=body.tokenizer,
        model=body.model,
        model_family=body.model_family,
        metadata=body.metadata,
        default_metadata=body.default_metadata,
        recount=body.recount is True,
        instructions=None
        if body.instructions is msgspec.UNSET
        else instructions_json(body.instructions, environment.limits),
        tools=None if body.tools is msgspec.UNSET else tools_json(body.tools, environment.limits),
        key=read_idempotency_key(request),
        retention=None if body.retention is msgspec.UNSET else valid_retention(body.retention),
    )


def valid_retention(given: str | None) -> str:
    """The retention of a request; empty for null. Raises `InvalidRequest`."""
    if given is not None and not re.fullmatch(retention.PATTERN, given):
        raise InvalidRequest(
            'retention is a positive number with s, m, h, d or w, such as "12h" or "30d", or'
            ' "forever". null removes it.',
            field="retention",
        )
    return given or ""


def check_ratios(trigger_ratio: float | None, target_ratio: float | None) -> None:
    """Raise `InvalidRequest` unless target < trigger. If `trigger_ratio` is omitted, the context's
    own value is unknown here, so `target_ratio` is only compared with 1."""
    if target_ratio is not None and target_ratio >= (
        trigger_ratio if trigger_ratio is not None else 1.0
    ):
        raise InvalidRequest("target_ratio must be below trigger_ratio.", field="target_ratio")


def policy_choice(body: PolicyBody, identity: Identity) -> PolicyChoice:
    """The policy of a request. Raises `InvalidRequest` without exactly one of strategy and ref, and
    `Forbidden` for the policy of another tenant."""
    strategy = body.strategy
    if strategy is None and body.ref is None and body.recall is not None:
        strategy = "last_n"
    if (strategy is None) == (body.ref is None):
        raise InvalidRequest("policy needs either a strategy or a ref.", field="policy")
    if body.ref is not None:
        if body.config is not None or body.recall is not None:
            field = "policy.recall" if body.config is None else "policy.config"
            raise InvalidRequest(
                f"{field} is only allowed with strategy; the policy that ref names has its own.",
                field=field,
            )
        tenants.check_policy(identity, body.ref)
        return PolicyChoice(ref=body.ref)
    return PolicyChoice(strategy, body.config or {}, recall=recall_settings(body.recall))


async def get(request: web.Request) -> web.Response:
    """GET /v1/contexts/{id}"""
    environment = request.app[ENVIRONMENT]
    context_id = read_context_id(request)
    query = read_query(request, ReadQuery)
    view = await environment.service.reads.get_context(context_id, local_version(query))
    check_min_version(query.min_version, view.version)
    return json_response(
        200,
        context_json(view, request[IDENTITY].scopes),
        (("X-Context-Leader", environment.service.leader_name(context_id)),),
    )


def check_min_version(min_version: int | None, version: int) -> None:
    """Raise `Unavailable` if a read returned an older version than `min_version`.

    A linearizable read need not wait for it: a version that it does not return was never
    acknowledged."""
    if min_version is not None and version < min_version:
        raise Unavailable(
            f"The context is at version {version}, not yet at {min_version}; retry shortly.",
            version=version,
        )


async def patch_metadata(request: web.Request) -> web.Response:
    """PATCH /v1/contexts/{id}/metadata"""
    environment = request.app[ENVIRONMENT]
    context_id = read_context_id(request)
    view = await environment.service.writes.patch_metadata(context_id, await read_patch(request))
    return json_response(
        200,
        context_json(view, request[IDENTITY].scopes),
        (("X-Context-Leader", environment.service.leader_name(context_id)),),
    )


async def read_patch(request: web.Request) -> PatchMetadata:
    """The merge patch in a request. Raises `InvalidRequest` and `TooLarge`."""
    environment = request.app[ENVIRONMENT]
    read_query(request, NoQuery)
    content_type = check_content_type(request, PATCH_TYPES)
    data = await read_body(request, environment.limits.batch_bytes_max)
    if content_type == MERGE_PATCH:
        patch = json_body.decode(data, _OBJECT, environment.limits.json_depth_max)
    else:
        patch = json_body.decode(data, _PATCH, environment.limits.json_depth_max).metadata
    # The state machine checks the size of the result. No useful patch exceeds twice the limit.
    check_metadata(patch, "metadata", 2 * environment.limits.metadata_bytes_max)
    return PatchMetadata(patch, read_idempotency_key(request))


async def report_usage(request: web.Request) -> web.Response:
    """POST /v1/contexts/{id}/usage"""
    environment = request.app[ENVIRONMENT]
    context_id = read_context_id(request)
    read_query(request, NoQuery)
    check_content_type(request, ("application/json",))
    data = await read_body(request, environment.limits.metadata_bytes_max)
    body = json_body.decode(data, _USAGE, environment.limits.json_depth_max)
    try:
        counted = input_tokens(body.usage)
    except FormatError as error:
        raise InvalidRequest(str(error), field="usage") from None
    if counted > TOKEN_BUDGET_MAX:
        raise InvalidRequest(f"usage has more than {TOKEN_BUDGET_MAX:,} tokens.", field="usage")
    operation = Usage(
        counted, body.used_tokens, read_idempotency_key(request), is_summed(body.usage)
    )
    view = await environment.service.writes.report_usage(context_id, operation)
    return json_response(
        200,
        context_json(view, request[IDENTITY].scopes),
        (("X-Context-Leader", environment.service.leader_name(context_id)),),
    )


async def delete(request: web.Request) -> web.Response:
    """DELETE /v1/contexts/{id}"""
    environment = request.app[ENVIRONMENT]
    context_id = read_context_id(request)
    query = read_query(request, DeleteQuery)
    if query.purge:
        await environment.service.writes.purge_context(context_id, read_actor(request))
    else:
        await environment.service.writes.delete_context(context_id)
    return web.Response(
        status=204, headers=(("X-Context-Leader", environment.service.leader_name(context_id)),)
    )


async def list_contexts(request: web.Request) -> web.Response:
    """GET /v1/contexts"""
    environment = request.app[ENVIRONMENT]
    query, metadata = parse_with_metadata(request.rel_url.raw_query_string, ListQuery)
    if query.limit > environment.limits.page_messages_max:
        raise InvalidRequest(
            f"limit is at most {environment.limits.page_messages_max}.", field="limit"
        )
    for source_id in filter(None, (query.forked_from, query.descends_from)):
        tenants.check_context(request[IDENTITY], source_id)
    prefix = tenants.listed_prefix(request[IDENTITY], query.prefix)
    if prefix is None:
        return json_response(200, _ENCODE(ContextsResponse([], None)))
    operation = ListContexts(
        prefix,
        query.status,
        metadata,
        query.order,
        query.limit,
        query.cursor,
        query.forked_from,
        query.descends_from,
    )
    views, next_cursor = await environment.service.lists.list_contexts(operation)
    contexts = [context_response(view, request[IDENTITY].scopes) for view in views]
    return json_response(200, _ENCODE(ContextsResponse(contexts, next_cursor)))


async def restore(request: web.Request) -> web.Response:
    """POST /v1/contexts/{id}/restore, for `contextstore restore` only.

    The body is MessagePack, because it contains messages and records as the bytes of the archive.
    The state machine validates them.
    """
    environment = request.app[ENVIRONMENT]
    context_id = read_context_id(request)
    operation = await read_msgpack(request, _RESTORE)
    result = await environment.service.restores.restore_context(
        context_id, operation, read_actor(request, "restore")
    )
    leader = environment.service.leader_name(context_id)
    return json_response(
        200,
        _ENCODE(RestoreResponse(result.last_seq, result.is_whole)),
        (("X-Context-Leader", leader),),
    )


async def fork(request: web.Request) -> web.Response:
    """POST /v1/contexts/{id}/fork"""
    environment = request.app[ENVIRONMENT]
    limits, service = environment.limits, environment.service
    source_id = read_context_id(request)
    read_query(request, NoQuery)
    check_content_type(request, ("application/json",))
    data = await read_body(request, limits.batch_bytes_max)
    body = json_body.decode(data, _FORK, limits.json_depth_max) if data.strip() else ForkBody()
    if body.metadata is not None:
        check_metadata(body.metadata, "metadata", limits.metadata_bytes_max)
    given = None if body.id is None else valid_id(body.id, limits.id_bytes_max)
    identity = request[IDENTITY]
    prefix = identity.prefix
    if body.prefix is not None:
        if given is not None:
            raise InvalidRequest("Give either id or prefix, not both.", field="prefix")
        prefix = valid_id(body.prefix, max(0, limits.id_bytes_max - GENERATED_ID_BYTES), "prefix")
    tenants.check_context(identity, given or prefix)
    operation = Fork(body.seq, given, body.metadata, read_idempotency_key(request))
    fork_id = service.forks.new_fork_id(source_id, operation, identity.key_id, prefix)
    view = await service.forks.fork_context(source_id, operation, fork_id)
    environment.storage_limits.expire(identity.prefix)
    headers = (
        ("X-Context-Leader", service.leader_name(fork_id)),
        ("Location", f"/v1/contexts/{fork_id}"),
    )
    return json_response(201, context_json(view, request[IDENTITY].scopes), headers)


def context_json(view: ContextView, scopes: frozenset[Scope]) -> bytes:
    return _ENCODE(context_response(view, scopes))


def context_response(view: ContextView, scopes: frozenset[Scope]) -> ContextResponse:
    """The response body for a context, for a key with these scopes. Metadata is content, such as a
    title, and an empty write would return it: without `read` it is empty. So are the preview,
    instructions and tools."""
    policy = view.policy
    return ContextResponse(
        id=view.id,
        status=view.status,
        token_budget=view.token_budget,
        trigger_ratio=view.trigger_ratio,
        target_ratio=view.target_ratio,
        policy=PolicyResponse(
            strategy=msgspec.UNSET if policy.strategy is None else policy.strategy,
            config=msgspec.UNSET if policy.config is None else policy.config,
            ref=msgspec.UNSET if policy.ref is None else policy.ref,
            generation=msgspec.UNSET if policy.generation is None else policy.generation,
            deleted=True if policy.deleted else msgspec.UNSET,
            recall=shown_recall(policy.recall),
        ),
        tokenizer=view.tokenizer,
        metadata=view.metadata if Scope.READ in scopes else {},
        version=view.version,
        revision=view.revision,
        incarnation=view.incarnation,
        last_seq=view.last_seq,
        head_seq=view.head_seq,
        archived_seq=view.archived_seq,
        used_tokens=view.used_tokens,
        created_at=timestamp(view.created_at_ms),
        updated_at=timestamp(view.updated_at_ms),
        tombstoned_at=None if view.tombstoned_at_ms is None else timestamp(view.tombstoned_at_ms),
        last_message_at=timestamp(view.last_message_at_ms) if view.last_seq else None,
        preview=view.preview if view.preview and Scope.READ in scopes else None,
        forked_from=None if view.forked_from is None else ForkedFrom(*view.forked_from),
        model=view.alias or view.model or msgspec.UNSET,
        model_family=view.model if view.alias else msgspec.UNSET,
        **about_model(view.model, view.token_budget),
        compaction=msgspec.UNSET if view.compaction is None else _compaction(view.compaction),
        usage={each.model: UsageSum(*each.counts) for each in view.usage},
        instructions_tokens=view.instructions_tokens or msgspec.UNSET,
        tools_tokens=view.tools_tokens or msgspec.UNSET,
        instructions=shown(view.instructions if Scope.READ in scopes else b""),
        tools=shown(view.tools if Scope.READ in scopes else b""),
        retention=view.retention or msgspec.UNSET,
        expires_at=msgspec.UNSET if view.expires_at_ms is None else timestamp(view.expires_at_ms),
    )


def _compaction(view: CompactionView) -> CompactionResponse:
    return CompactionResponse(
        state=view.state,
        covers=list(view.covers),
        failures=view.failures,
        until=timestamp(view.until_ms) if view.until_ms else msgspec.UNSET,
        last_error=view.last_error or msgspec.UNSET,
        retry_at=timestamp(view.retry_at_ms) if view.retry_at_ms else msgspec.UNSET,
    )


def timestamp(time_ms: int) -> str:
    """Milliseconds since the epoch as RFC 3339 in UTC, `2026-01-02T03:04:05.006Z`."""
    return (
        (_EPOCH + timedelta(milliseconds=time_ms))
        .isoformat(timespec="milliseconds")
        .replace("+00:00", "Z")
    )
