"""Handlers that show API keys with their limits and usage."""

import msgspec
from aiohttp import web

from context_node.admission.rates import KeyCounts
from context_node.http.environment import ENVIRONMENT, Environment
from context_node.http.requests import IDENTITY, read_query
from context_node.http.responses import json_response
from context_node.http.schema.keys import KeyErrors, KeyResponse, KeysResponse, KeyUsage
from context_node.http.schema.queries import NoQuery
from context_node.security.key_format import Identity, Scope


async def get_own(request: web.Request) -> web.Response:
    """GET /v1/key"""
    read_query(request, NoQuery)
    (key,) = await _describe(request.app[ENVIRONMENT], [request[IDENTITY]])
    return json_response(200, msgspec.json.encode(key))


async def list_keys(request: web.Request) -> web.Response:
    """GET /v1/keys"""
    environment = request.app[ENVIRONMENT]
    read_query(request, NoQuery)
    keyring = environment.access.keyring
    keys = await _describe(environment, [] if keyring is None else keyring.identities())
    return json_response(200, msgspec.json.encode(KeysResponse(keys)))


async def _describe(environment: Environment, identities: list[Identity]) -> list[KeyResponse]:
    totals = await environment.service.totals.totals([identity.prefix for identity in identities])
    rates, keys = environment.admission.rates, []
    for identity, used in zip(identities, totals, strict=True):
        counts = [each.get(identity.key_id, KeyCounts()) for each in (rates.counts, rates.reported)]
        key = KeyResponse(
            id=identity.key_id,
            name=identity.name,
            scopes=[scope.value for scope in Scope if scope in identity.scopes],
            prefix=identity.prefix,
            requests_per_second=identity.requests_per_second,
            storage_bytes=identity.storage_bytes,
            usage=KeyUsage(used.contexts, used.messages, used.bytes),
            refused=KeyErrors(
                sum(each.rate_limited for each in counts),
                sum(each.storage_limited for each in counts),
            ),
        )
        keys.append(key)
    return keys
