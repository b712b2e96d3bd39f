"""HTTP handlers through which an app's workers take over the turns that have lost theirs."""

import asyncio
from functools import partial

from context_node.http import auth
from context_node.http.calls import Call
from context_node.http.routing import CONTEXT, HANDLER, PATH, READ, WRITE, Routes
from context_node.http.schema.bodies import ClaimBody
from context_node.http.schema.queries import DeclineQuery
from context_node.http.schema.responses import TakeoversResponse
from context_node.state.api.turns import Claim

routes = Routes("Turns", errors=(422,))


@routes.add(
    "POST",
    "/v1/takeovers",
    WRITE,
    HANDLER,
    body_bytes_max=lambda _: 4096,
    is_waiting=True,
    makes_room=True,
    rate="overdraft",
)
async def claim_takeovers(call: Call, body: ClaimBody) -> TakeoversResponse:
    """Wait for turns of your app whose worker has died or has handed them over.

    Each turn is reserved for you for a few seconds. Begin it with `takeover`, or decline it. This
    needs the scope `read` too.
    """
    auth.require(call.identity, READ)
    if (prefix := auth.listed_prefix(call.identity, body.prefix)) is None:
        return TakeoversResponse([])
    takeovers, clock = call.service.takeovers, asyncio.get_running_loop().time
    claim, until_s = Claim(body.app, prefix, body.age_max_s, body.limit), clock() + body.wait_s
    if not body.wait_s:
        return TakeoversResponse(await takeovers.claim(claim))
    while (left_s := until_s - clock()) > 0 and not call.environment.streams.is_closed:
        call.environment.renew_deadline()
        wait_s = min(left_s, call.limits.request_timeout_s / 2)
        async with call.idle(partial(takeovers.wait_for_offer, claim, wait_s)) as has_offer:
            if call.is_disconnected:
                break  # An offer would stay reserved for nobody.
            call.environment.access.check_still_allowed(call.identity)
            if has_offer and (found := await takeovers.claim(claim)):
                return TakeoversResponse(found)
    return TakeoversResponse([])


@routes.add("DELETE", CONTEXT + "/takeovers/{seq}", WRITE, PATH, rate="overdraft")
async def decline_takeover(call: Call, context_id: str, seq: int, query: DeclineQuery) -> None:
    """Decline the takeover of the question `seq`, so that its turn is left to its user."""
    if query.for_others:
        await call.service.takeovers.release_takeover(context_id)
    else:
        await call.service.takeovers.decline_takeover(context_id, seq)
