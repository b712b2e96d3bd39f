"""Handlers that show API keys with their limits and usage."""

from context_node.admission.rates import KeyCounts
from context_node.http.calls import Call
from context_node.http.environment import Environment
from context_node.http.routing import ADMIN, HANDLER, READ, Routes
from context_node.http.schema.responses import KeyErrors, KeyResponse, KeysResponse, KeyUsage
from context_node.security.key_format import Identity, Scope

routes = Routes("Keys")


@routes.add("GET", "/v1/key", READ, HANDLER)
async def get_key(call: Call) -> KeyResponse:
    """Show the prefix, limits and usage of the key that asks."""
    return (await _describe(call.environment, [call.identity]))[0]


@routes.add("GET", "/v1/keys", ADMIN)
async def list_keys(call: Call) -> KeysResponse:
    """List the prefixes, limits and usage of all keys."""
    keyring = call.environment.access.keyring
    identities = [] if keyring is None else keyring.identities()
    return KeysResponse(await _describe(call.environment, identities))


async def _describe(environment: Environment, identities: list[Identity]) -> list[KeyResponse]:
    totals = await environment.service.lists.totals([identity.prefix for identity in identities])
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
