"""The HTTP handler that takes the heartbeats and the streamed text of many turns at once."""

import asyncio
from contextlib import suppress

import msgspec
from msgspec.structs import replace

from context_node.http import auth
from context_node.http.calls import CONTEXT_ID, Call, check_content_type, read_body, valid_id
from context_node.http.routing import HANDLER, JSON, WRITE, Routes
from context_node.http.schema import parsing
from context_node.http.schema.bodies import LiveBody
from context_node.http.schema.responses import LiveResponse, LiveStatus, Problem
from context_node.service.answers.drafts import SAVE_TICKS
from context_node.state.api.errors import (
    ApiError,
    InvalidRequest,
    StorageLimitExceeded,
    Unavailable,
)
from context_node.state.api.turns import Progress

routes = Routes("Turns", errors=(422,), is_frequent=True)

BODY_BYTES_MAX = 256 << 10

TURN_TIMEOUT_S = 1.0
"""How long one turn, whose shard may have no leader, can hold up the others in its request."""

_LIVE = msgspec.json.Decoder(LiveBody)


@routes.add(
    "POST",
    "/v1/live",
    WRITE,
    HANDLER,
    body=LiveBody,
    body_bytes_max=lambda _: BODY_BYTES_MAX,
    is_waiting=True,
    rate="free",
)
async def report_progress(call: Call) -> LiveResponse:
    """Show the newest text of turns to their followers, and learn whether they were stopped.

    This is also the writers' heartbeat. Report each turn about once a second, with or without text.
    After 12 seconds of silence, it is `abandoned`.
    """
    turns = await _read_turns(call)
    has_room = await _has_room(call, turns)
    reports = [asyncio.create_task(_report(call, each, has_room)) for each in turns]
    try:
        done, _ = await asyncio.wait(reports, timeout=TURN_TIMEOUT_S)
    finally:
        for report in reports:
            report.cancel()
    late = "The context's leader did not respond in time; report again."
    statuses = [each.result() if each in done else _failed(Unavailable(late)) for each in reports]
    key, admission = call.identity, call.environment.admission
    # A turn has paid for its reports when it began. Made-up tokens must not be free.
    if key.requests_per_second and all(at.state not in ("running", "unknown") for at in statuses):
        # A writer must hear of a stop although its steps have overdrawn the key.
        admission.rates.take(key.key_id, key.requests_per_second, admission.clock(), True)
    return LiveResponse(statuses)


async def _read_turns(call: Call) -> list[Progress]:
    check_content_type(call.request, (JSON,))
    data = await read_body(call.request, BODY_BYTES_MAX)
    # Half a surrogate pair in one user's text must not fail the turns of all others.
    turns = parsing.decode_repaired(data, _LIVE, call.limits.json_depth_max)[0].turns
    for each in turns:
        auth.check_context(call.identity, valid_id(each.context_id, call.limits.id_bytes_max))
    if len({(each.context_id, each.token) for each in turns if each.token}) < len(turns):
        raise InvalidRequest("Name each turn once, and with its token.", field="turns")
    call.request[CONTEXT_ID] = turns[0].context_id
    return turns


async def _has_room(call: Call, turns: list[Progress]) -> bool:
    """Whether the text fits the key's storage limit. The node saves it without another request."""
    key, limits = call.identity, call.environment.storage_limits
    if key.storage_bytes and (size := sum([len(each.text.encode()) for each in turns])):
        with suppress(ApiError, TimeoutError):  # Heartbeats must pass while a shard is down.
            async with asyncio.timeout(TURN_TIMEOUT_S):
                return await limits.take(key.prefix, key.storage_bytes, size, SAVE_TICKS + 1)
    return True


async def _report(call: Call, progress: Progress, has_room: bool) -> LiveStatus:
    taken = progress if has_room else replace(progress, text="")
    try:
        bytes_max = call.limits.message_bytes_max
        status = await call.service.drafts.report_progress(progress.context_id, taken, bytes_max)
    except ApiError as error:
        return _failed(error)
    if status.state == "running" and taken.text != progress.text:
        call.environment.admission.rates.count_storage_limited(call.identity.key_id)
        text = "This text does not fit into the API key's storage limit. Purge contexts."
        return _failed(StorageLimitExceeded(text))
    return LiveStatus(status.state, status.seq, status.length, status.followed)


def _failed(error: ApiError) -> LiveStatus:
    return LiveStatus("unknown", error=Problem(error.code, error.message, dict(error.details)))
