"""The handlers under `/v1/conversations`. Each conversation is kept as one chat in the store."""

from datetime import datetime
from typing import Annotated, Any

import msgspec
from aiohttp import web

from context_gateway.protocol.errors import Json, invalid, not_found
from context_gateway.protocol.items import as_listed, parse_items
from context_gateway.protocol.requests import Metadata, decode
from context_gateway.recording import writes
from context_gateway.recording.chain import Chain
from context_gateway.recording.deletions import delete_conversation, delete_item
from context_gateway.recording.positions import describe_conversation, find_conversation, resolved
from context_gateway.recording.retries import claim_key
from context_gateway.recording.users import MEMORY, USER, user_of
from context_gateway.routes.calls import (
    SERVICES,
    TENANT,
    attempt_of,
    item_list,
    item_page,
    parsed,
    respond,
)
from contextstore import ContextStoreError

routes = web.RouteTableDef()


class Body(msgspec.Struct):
    items: Annotated[list[Any], msgspec.Meta(max_length=writes.BATCH_ITEMS)] | None = None
    metadata: Metadata | None = None


@routes.post("/v1/conversations")
async def create(request: web.Request) -> web.Response:
    body = await _body(request)
    attempt = attempt_of(request).asking(request[TENANT], body)
    await claim_key(request[TENANT], None, attempt)
    chain = Chain(request[TENANT], attempt.chain_id())
    items = await _items(request, body, body.metadata or {})
    policy = request.app[SERVICES].settings.policy_field()
    if is_new := not (attempt.key and await chain.exists()):
        fields = {"metadata": body.metadata or {}, **policy}
        await writes.configure(chain, fields, key=attempt.nonce())
    try:
        if items:
            await writes.add_items(chain, items, attempt)
    except ContextStoreError:
        if is_new:
            await chain.context.delete(purge=True)
        raise
    return _described(chain, await chain.get())


@routes.get("/v1/conversations/{id}")
async def retrieve(request: web.Request) -> web.Response:
    return _described(*await describe_conversation(request[TENANT], request.match_info["id"]))


@routes.post("/v1/conversations/{id}")
async def update(request: web.Request) -> web.Response:
    body = await _body(request)
    chain, info = await describe_conversation(request[TENANT], request.match_info["id"])
    # Keep the user and the recall opt-out, which earlier responses may have set. An app that only
    # renames a chat must not remove them.
    kept = {name: info["metadata"][name] for name in (USER, MEMORY) if name in info["metadata"]}
    metadata = kept | (body.metadata or {})
    await writes.update_forks(chain, info["metadata"], metadata)
    await writes.configure(chain, {"metadata": metadata}, info)
    return _described(chain, await chain.get())


@routes.delete("/v1/conversations/{id}")
async def delete(request: web.Request) -> web.Response:
    chain = await _find(request)
    await delete_conversation(chain)
    return respond({"id": chain.id, "object": "conversation.deleted", "deleted": True})


@routes.post("/v1/conversations/{id}/items")
async def add_items(request: web.Request) -> web.Response:
    body = await _body(request)
    chain, info = await describe_conversation(request[TENANT], request.match_info["id"])
    if not (items := await _items(request, body, info["metadata"])):
        raise invalid("items must have at least one item.", "items")
    attempt = attempt_of(request).asking(request[TENANT], chain.id, body)
    await claim_key(request[TENANT], chain, attempt)
    return respond(item_list(await writes.add_items(chain, items, attempt)))


@routes.get("/v1/conversations/{id}/items")
async def list_items(request: web.Request) -> web.Response:
    chain = await _find(request)
    newest = await chain.newest()
    return await item_page(request, chain, newest["seq"] if newest else 0)


@routes.get("/v1/conversations/{id}/items/{item}")
async def retrieve_item(request: web.Request) -> web.Response:
    _, item = await _find_item(request, await _find(request))
    return respond(as_listed(item))


@routes.delete("/v1/conversations/{id}/items/{item}")
async def erase_item(request: web.Request) -> web.Response:
    chain = await _find(request)
    seq, _ = await _find_item(request, chain)
    await delete_item(chain, seq)
    return _described(chain, await chain.get())


async def _body(request: web.Request) -> Body:
    return await parsed(request, lambda body: decode(body, Body))


async def _items(request: web.Request, body: Body, metadata: Json) -> list[Json]:
    return await resolved(request[TENANT], parse_items(body.items, "items"), user_of(metadata))


async def _find(request: web.Request) -> Chain:
    return await find_conversation(request[TENANT], request.match_info["id"])


async def _find_item(request: web.Request, chain: Chain) -> tuple[int, Json]:
    if (found := await chain.item(request.match_info["item"])) is None:
        raise not_found("item", request.match_info["item"])
    return found


def _described(chain: Chain, info: Json) -> web.Response:
    created = int(datetime.fromisoformat(info["created_at"]).timestamp())
    fields = {"created_at": created, "metadata": info["metadata"]}
    return respond({"id": chain.id, "object": "conversation", **fields})
