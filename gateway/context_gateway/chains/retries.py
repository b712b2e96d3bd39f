"""Recognizes a request that was sent before.

The gateway has no index. With an `Idempotency-Key`, the ids of what a request stores follow from
the key and the body, so a repeat finds them. As in the store, a key holds within one chat; all
requests that begin a chat count as one.
"""

import time
from dataclasses import dataclass, replace

import msgspec

from context_gateway.chains.chain import Chain, stored_response
from context_gateway.chains.places import Place
from context_gateway.chains.tenants import Tenant
from context_gateway.chains.users import USER
from context_gateway.protocol.errors import ApiError, Json
from context_gateway.protocol.ids import CHAIN_CHARS, Group, digest_text, new_chain, random_text
from context_gateway.protocol.requests import Request
from contextstore import Conflict

RETRY_S = 660
"""How long after a request its retry may come. OpenAI's SDKs wait ten minutes for an answer."""

RETRIED_CHATS_MAX = 4


@dataclass(frozen=True, slots=True)
class Attempt:
    """What the headers of a request say about its repeats."""

    key: str = ""
    """A digest of the API key's id and the idempotency key; empty without the latter."""
    is_retry: bool = False
    """OpenAI's SDKs send no key, but count their retries in `X-Stainless-Retry-Count`."""
    body: str = ""
    """A digest of what the request asks for."""

    def asking(self, tenant: Tenant, *content: object) -> "Attempt":
        """This attempt for a request with this content."""
        body = tenant.hasher.short(msgspec.json.encode(content, order="sorted"))
        return replace(self, body=body)

    def at(self, tenant: Tenant, request: Request, place: Place) -> "Attempt":
        """A repeat may ask for a stream. The digest of the place spares encoding the input."""
        options = msgspec.structs.replace(request.body, input=None, stream=None)
        return self.asking(tenant, options, place.digest)

    def chain_id(self) -> str:
        """For a chain that the request begins."""
        return f"conv_{(self.key + self.body)[:CHAIN_CHARS]}" if self.key else new_chain()

    def nonce(self) -> str:
        return digest_text(f"{self.key}{self.body}".encode()) if self.key else random_text()


async def claim_key(tenant: Tenant, chain: Chain | None, attempt: Attempt) -> None:
    """Raises `ApiError` if the key came with another body. Without a `chain`, one begins."""
    if not attempt.key:
        return
    if chain is None:
        page = await tenant.store.list_page(f"conv_{attempt.key}", status="any", limit=2)
        if any(each.id != attempt.chain_id() for each in page.contexts):
            raise _reused("came with another request")
        return
    try:
        # This removes a field that never existed. The store remembers the key with the patch.
        patch = {"metadata": {f"request-{attempt.body}": None}}
        await tenant.store.request("PATCH", f"{chain.path}/metadata", patch, key=attempt.key)
    except Conflict as conflict:
        if conflict.code != "idempotency_conflict":
            raise
        raise _reused("came with another request") from None


async def earlier_response(tenant: Tenant, place: Place, attempt: Attempt) -> Json | None:
    """The response that an earlier attempt with this key has stored. Raises `ApiError`."""
    if not attempt.key:
        return None
    await claim_key(tenant, place.chain, attempt)
    chain = (
        place.chain if place.chain and not place.needs_fork else Chain(tenant, attempt.chain_id())
    )
    group = Group.of_response(chain.id, place.digest, attempt.nonce())
    message = await chain.message(group.response_id)
    if message is not None and message.get("erased"):
        raise _reused("belongs to a deleted response")
    return await chain.whole(stored) if (stored := stored_response(message)) else None


async def retried_response(
    tenant: Tenant, place: Place, attempt: Attempt, user: str | None
) -> Json | None:
    """For a retry without a key: the newest response of its chat, if that has just answered an
    equal request. A first question has no chat, so it is looked for in the newest ones of its
    `user`. Without a user, a request that names no id is not looked for, because two people can ask
    the same."""
    if attempt.key or not attempt.is_retry or (place.view and place.carried and not user):
        return None
    for chain in await _chains_to_search(tenant, place, user):
        # An input behind the response is from an attempt that has failed.
        last = await chain.context.page(limit=1, branch="all", media="reference")
        stored = stored_response(last.messages[-1] if last.messages else None)
        if stored and stored.record.request == attempt.body:
            response = stored.record.response
            is_after_parent = chain is place.chain and "conversation" not in response
            if is_after_parent or time.time() - response["created_at"] < RETRY_S:
                return await chain.whole(stored)
    return None


def answered_twice() -> ApiError:
    """The SDKs retry a 409."""
    text = "Another request with this Idempotency-Key has ended first. Retry to get its response."
    return ApiError(409, "idempotency_conflict", text)


async def _chains_to_search(tenant: Tenant, place: Place, user: str | None) -> list[Chain]:
    """Return the stored chats in which an earlier attempt may have saved its response."""
    if place.chain and not place.needs_fork:
        return [place.chain]
    if not user:
        return []
    # The earlier attempt created a new chat with a random id, so try the user's newest chats.
    page = await tenant.store.list_page(
        "conv_", metadata={USER: user}, newest_first=True, limit=RETRIED_CHATS_MAX
    )
    return [Chain(tenant, each.id) for each in page.contexts]


def _reused(reason: str) -> ApiError:
    return ApiError(400, "idempotency_conflict", f"This Idempotency-Key {reason}. Send a new key.")
