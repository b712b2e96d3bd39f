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
from context_node.contexts.window.items import timestamp
from context_node.http import tenants
from context_node.http.auth import require
from context_node.http.calls import Call
from context_node.http.handlers.media import inline_response
from context_node.http.responses import MethodNotAllowed
from context_node.http.routing import HANDLER, WRITE, Routes
from context_node.http.schema.queries import CompactionsQuery
from context_node.http.schema.responses import CompactionsResponse
from context_node.messages.file_members import for_clients
from context_node.messages.file_stubs import file_keys, inline_bytes
from context_node.security.key_format import Scope
from context_node.service.files.files import RANGE_FILE_BYTES_MAX
from context_node.service.service import Service

routes = Routes("Policies", is_waiting=True, errors=(404,))

POLL_S = 0.1
"""Interval at which a waiting request checks that its client is still connected."""

_encode = msgspec.json.Encoder().encode
_bodies = msgspec.json.Decoder(list[msgspec.Raw]).decode
_decode = msgspec.json.Decoder().decode


@routes.add("GET", "/v1/compactions", WRITE, HANDLER, returns=CompactionsResponse)
async def take_compactions(call: Call, query: CompactionsQuery) -> web.Response:
    """Take ranges that your own worker replaces.

    For contexts with a `worker` policy. Each range is reserved for the caller until `until`. The
    key needs the scopes `read` and `write`."""
    if call.request.method == "HEAD":
        # It would take ranges that the client never sees.
        raise MethodNotAllowed("This path supports only GET.", allow="GET")
    require(call.identity, Scope.READ, "A worker gets messages, so it also")
    if query.policy is not None:
        tenants.check_policy(call.identity, query.policy)
        await _check_policy(call.service, query.policy)
    # The response must leave before the request's own timeout.
    wait_s = min(float(query.wait_s), call.limits.request_timeout_s * 0.8)
    operation = TakeRanges(query.limit, wait_s, query.policy, call.identity.prefix)
    taken = await _while_connected(call, call.service.compactions.take_ranges(operation))
    call.environment.access.check_still_allowed(call.identity, Scope.READ)
    pieces, keys = await asyncio.to_thread(_encode_ranges, taken, query.format, query.model)
    call.headers["Cache-Control"] = "no-store"
    if keys:
        return await inline_response(call, pieces, keys)
    return call.respond(b"".join([piece for _, piece in pieces]))


async def _check_policy(service: Service, name: str) -> None:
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
