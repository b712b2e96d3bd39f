"""Handler for the workers that shorten windows themselves."""

import asyncio
from collections.abc import Coroutine, Sequence
from typing import Any

import msgspec
from aiohttp import web

from context_node import formats
from context_node.contexts.api.errors import InvalidRequest
from context_node.contexts.api.requests import TakeRanges
from context_node.contexts.api.views import TakenRange
from context_node.http import tenants
from context_node.http.auth import require
from context_node.http.environment import ENVIRONMENT, Environment
from context_node.http.handlers.contexts import timestamp
from context_node.http.handlers.media import inline_response
from context_node.http.requests import (
    IDENTITY,
    read_query,
)
from context_node.http.responses import MethodNotAllowed, json_response
from context_node.http.schema.compactions import CompactionsQuery
from context_node.http.schema.formatted import check_format
from context_node.messages.file_members import for_clients
from context_node.messages.file_stubs import file_keys, inline_bytes
from context_node.security.key_format import Scope
from context_node.service.files.inlining import RANGE_FILE_BYTES_MAX

POLL_S = 0.1
"""Interval at which a waiting request checks that its client is still connected."""

_encode = msgspec.json.Encoder().encode
_bodies = msgspec.json.Decoder(list[msgspec.Raw]).decode
_decode = msgspec.json.Decoder().decode


async def take(request: web.Request) -> web.Response:
    """GET /v1/compactions"""
    environment = request.app[ENVIRONMENT]
    if request.method == "HEAD":
        # It would take ranges that the client never sees.
        raise MethodNotAllowed("This path supports only GET.", allow="GET")
    identity = request[IDENTITY]
    require(identity, Scope.READ, "A worker gets messages, so it also")
    query = read_query(request, CompactionsQuery)
    check_format(query.format)
    if query.policy is not None:
        tenants.check_policy(identity, query.policy)
        await _check_policy(environment, query.policy)
    # The response must leave before the request's own timeout.
    wait_s = min(float(query.wait_s), environment.limits.request_timeout_s * 0.8)
    operation = TakeRanges(query.limit, wait_s, query.policy, identity.prefix)
    taken = await _while_connected(request, environment.service.workers.take_ranges(operation))
    environment.access.check_still_allowed(identity, Scope.READ)
    pieces, keys = await asyncio.to_thread(_encode_ranges, taken, query.format, query.model)
    headers = (("Cache-Control", "no-store"),)
    if keys:
        return await inline_response(request, 200, pieces, keys, headers)
    return json_response(200, b"".join([piece for _, piece in pieces]), headers)


async def _check_policy(environment: Environment, name: str) -> None:
    """Raises an `ApiError` for a policy that has no ranges for workers: the caller would wait for
    ever."""
    strategy = (await environment.service.policies.get_policy(name)).strategy
    if strategy != "worker":
        raise InvalidRequest(
            f"Policy {name!r} has the strategy {strategy!r}. Only contexts with the strategy"
            " 'worker' wait for workers.",
            field="policy",
        )


async def _while_connected(
    request: web.Request, work: Coroutine[Any, Any, list[TakenRange]]
) -> list[TakenRange]:
    """The result of `work`, or nothing if the client disconnects: a worker that was stopped while
    it waited would keep the next range from all others until its deadline."""
    task = asyncio.create_task(work, name="take ranges")
    try:
        while not task.done():
            await asyncio.wait((task,), timeout=POLL_S)
            is_gone = request.transport is None or request.transport.is_closing()
            if is_gone and not task.done():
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
