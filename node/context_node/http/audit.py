"""Makes an audit event of each call of a route, whatever its outcome. The response leaves
after the event is recorded."""

import asyncio
from dataclasses import dataclass

from aiohttp import web
from aiohttp.typedefs import Handler

from context_node.contexts.api.errors import ApiError, OutcomeUnknown
from context_node.contexts.shard.audit import AuditEvent, subject_hash
from context_node.http.calls import Call
from context_node.http.environment import Environment
from context_node.http.responses import InternalError
from context_node.http.routing import Route

TARGET_CHARACTERS_MAX = 256

REPEAT_S = 86_400.0
"""Time for which a node leaves out the repeats of a call; see `Route.is_repeated`."""

REPEATS_MAX = 10_000


@dataclass(slots=True)
class CallDetails:
    """What a handler may add to its event; see `AuditEvent`."""

    subject: str = ""
    target: str = ""
    count: int | None = None
    outcome: str = "ok"
    is_recorded: bool = True


DETAILS = web.RequestKey("audit", CallDetails)


def audited(route: Route, handler: Handler) -> Handler:
    """The route's `handler`, with an event for each call."""

    async def handle(request: web.Request) -> web.StreamResponse:
        named = {**request.match_info}
        context_id = named.pop("id", "")
        details = request[DETAILS] = CallDetails(
            subject_hash(context_id) if context_id and not route.is_repeated else "",
            " ".join(f"{name}={ascii(value)[1:-1]}" for name, value in named.items()),
        )
        try:
            return await handler(request)
        except ApiError as error:
            details.outcome = error.code
            raise
        except (asyncio.CancelledError, ConnectionError):
            details.outcome = OutcomeUnknown.code
            raise
        except Exception:
            details.outcome = InternalError.code
            raise
        finally:
            if details.is_recorded:
                await _record(Call(request, route.statuses[0]), route, details)

    return handle


async def _record(call: Call, route: Route, details: CallDetails) -> None:
    environment, actor = call.environment, call.actor()
    target = details.target[:TARGET_CHARACTERS_MAX]
    event = AuditEvent(
        0, route.name, actor, details.subject, target, outcome=details.outcome, count=details.count
    )
    kind = actor.key_id, route.name, target, details.outcome
    if not (route.is_repeated and _is_repeat(environment, kind)):
        await environment.service.audit.record_call(event)


def _is_repeat(environment: Environment, call: tuple[str, ...]) -> bool:
    """Whether the call was recorded lately. If not, it counts as recorded from now on."""
    recorded, now_s = environment.recorded_calls, environment.clock()
    if call in recorded and now_s - recorded[call] < REPEAT_S:
        return True
    if len(recorded) >= REPEATS_MAX:
        recorded.clear()
    recorded[call] = now_s
    return False
