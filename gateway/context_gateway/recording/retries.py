"""Recognizes repeated requests, so that they get the stored response instead of a new one.

If a request has an `Idempotency-Key` header, the ids of everything that it stores are derived from
that key and its body. A repeat derives the same ids, and so finds the stored response. A key must
be unique within its chat, or, if it starts a new chat, among all requests that do so.
"""

import time
from dataclasses import dataclass, replace

import msgspec

from context_gateway.protocol.errors import ApiError, Json
from context_gateway.protocol.ids import CHAIN_CHARS, Group, digest_text, new_chain, random_text
from context_gateway.protocol.requests import Request
from context_gateway.recording.chain import Chain, stored_response
from context_gateway.recording.positions import Position
from context_gateway.recording.tenants import Tenant
from context_gateway.recording.users import USER
from contextstore import Conflict

RETRY_S = 660
"""How many seconds after a response a retry is still recognized. OpenAI's SDKs wait ten minutes for
a response before they retry."""

RETRIED_CHATS_MAX = 4


@dataclass(frozen=True, slots=True)
class Attempt:
    """Identifies a request, so that a retry of it can be recognized and given the stored
    response."""

    key: str = ""
    """A hash of the API key's id and the `Idempotency-Key` header; empty without that header."""
    is_retry: bool = False
    """Whether the request is an automatic retry. OpenAI's SDKs send no idempotency key, but count
    their retries in the header `X-Stainless-Retry-Count`."""
    body: str = ""
    """A hash of the request's content, which is equal for a request and its retries. Empty until
    the body has been parsed and hashed."""

    def asking(self, tenant: Tenant, *content: object) -> Attempt:
        """Return a copy of this attempt whose `body` is the hash of `content`."""
        body = tenant.hasher.short(msgspec.json.encode(content, order="sorted"))
        return replace(self, body=body)

    def at(self, tenant: Tenant, request: Request, position: Position) -> Attempt:
        """Return a copy of this attempt whose `body` is the hash of a Responses API request. The
        hash ignores `stream`, so a retry may turn streaming on or off."""
        options = msgspec.structs.replace(request.body, input=None, stream=None)
        # `position.digest` stands for the input, which avoids encoding it again.
        return self.asking(tenant, options, position.digest)

    def chain_id(self) -> str:
        """Return the id for a chat that this request creates. With an idempotency key, every repeat
        gets the same id; without one, the id is random."""
        return f"conv_{(self.key + self.body)[:CHAIN_CHARS]}" if self.key else new_chain()

    def nonce(self) -> str:
        return digest_text(f"{self.key}{self.body}".encode()) if self.key else random_text()


async def claim_key(tenant: Tenant, chain: Chain | None, attempt: Attempt) -> None:
    """Bind the request's idempotency key to its body, and raise `ApiError` if the key was already
    used with a different body. `chain` is None if the request starts a new chat."""
    if not attempt.key:
        return
    if chain is None:
        page = await tenant.store.list_page(f"conv_{attempt.key}", status="any", limit=2)
        if any(each.id != attempt.chain_id() for each in page.contexts):
            raise _reused("came with another request")
        return
    try:
        # This patch changes nothing, because the field never existed. But the store remembers it
        # with the idempotency key, and rejects a different patch with the same key.
        patch = {"metadata": {f"request-{attempt.body}": None}}
        await tenant.store.request("PATCH", f"{chain.path}/metadata", patch, key=attempt.key)
    except Conflict as conflict:
        if conflict.code != "idempotency_conflict":
            raise
        raise _reused("came with another request") from None


async def earlier_response(tenant: Tenant, position: Position, attempt: Attempt) -> Json | None:
    """Return the response stored by an earlier request with the same idempotency key, or None.
    Raises `ApiError` if the key was used with a different body, or if that response was deleted."""
    if not attempt.key:
        return None
    await claim_key(tenant, position.chain, attempt)
    chain = (
        position.chain
        if position.chain and not position.needs_fork
        else Chain(tenant, attempt.chain_id())
    )
    group = Group.of_response(chain.id, position.digest, attempt.nonce())
    message = await chain.message(group.response_id)
    if message is not None and message.get("erased"):
        raise _reused("belongs to a deleted response")
    stored = stored_response(message)
    return None if stored is None else await chain.whole(stored)


async def retried_response(
    tenant: Tenant, position: Position, attempt: Attempt, user: str | None
) -> Json | None:
    """Return the stored response if this request is an SDK's automatic retry of one that already
    succeeded, and otherwise None. This handles retries that have no idempotency key."""
    if attempt.key or not attempt.is_retry:
        return None
    for chain in await _chains_to_search(tenant, position, user):
        # Check only the last message. Any input after a response is from an attempt that failed.
        last = await chain.context.page(limit=1, branch="all", media="reference")
        stored = stored_response(last.messages[-1] if last.messages else None)
        if stored and stored.record.request == attempt.body:
            response = stored.record.response
            is_after_parent = chain is position.chain and "conversation" not in response
            if is_after_parent or time.time() - response["created_at"] < RETRY_S:
                return await chain.whole(stored)
    return None


def answered_twice() -> ApiError:
    """Build the error for a request that lost a race against another with the same idempotency key.
    Its status is 409, which the SDKs retry."""
    text = "Another request with this Idempotency-Key has ended first. Retry to get its response."
    return ApiError(409, "idempotency_conflict", text)


async def _chains_to_search(tenant: Tenant, position: Position, user: str | None) -> list[Chain]:
    """Return the stored chats in which an earlier attempt may have saved its response."""
    if position.chain and not position.needs_fork:
        return [position.chain]
    if not user:  # Two people can ask the same question.
        return []
    # The earlier attempt created a new chat with a random id, so try the user's newest chats.
    page = await tenant.store.list_page(
        "conv_", metadata={USER: user}, newest_first=True, limit=RETRIED_CHATS_MAX
    )
    return [Chain(tenant, each.id) for each in page.contexts]


def _reused(reason: str) -> ApiError:
    return ApiError(400, "idempotency_conflict", f"This Idempotency-Key {reason}. Send a new key.")
