"""A row of the table of routes, and its registration on aiohttp's router."""

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from enum import Enum, auto
from types import UnionType

from aiohttp import web
from aiohttp.typedefs import Handler

from context_node.security.key_format import Scope


class Confinement(Enum):
    """How a route keeps a key with a prefix away from the data of others (S6)."""

    CLOSED = auto()
    """Such a key gets 403. A new route is closed until it declares something else."""
    PATH = auto()
    """The id in the path must have the prefix. The handler passes other ids and names in the
    request through `tenants.py`."""
    HANDLER = auto()
    """The path has no id. The handler passes all that it names or lists through `tenants.py`."""
    SHARED = auto()
    """The response is the same for all keys, and says nothing about contexts."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Route:
    """One method on one path."""

    method: str
    path: str
    name: str
    """The operation id in the OpenAPI document."""
    summary: str
    handler: Handler
    scope: Scope | None
    """The scope that the API key needs. None: no key is needed."""
    tenant_scope: Scope | None = None
    """The scope that a key with a prefix needs, if that is another one."""
    confinement: Confinement = Confinement.CLOSED
    query: type | None = None
    body: type | None = None
    responses: Mapping[int, type | UnionType | None] = field(default_factory=dict)
    """The type of the JSON body for each successful status. None: no JSON body."""
    errors: tuple[int, ...] = ()
    """The documented error statuses."""
    content_types: tuple[str, ...] = ("application/json",)
    """Content types of a response that is not JSON."""
    request_content_types: tuple[str, ...] = ("application/json",)
    tag: str = ""
    is_write: bool = False
    """Whether the request changes state, so that its outcome is unknown after a timeout."""
    is_keyed: bool = False
    """Whether the route accepts an `Idempotency-Key`."""
    makes_room: bool = False
    """Whether a write only removes data, so that no storage limit refuses it. Any DELETE does."""
    is_repeated: bool = False
    """Whether programs send an administrative call again and again, so that equal calls share one
    audit event."""
    is_stream: bool = False
    """Whether the request timeout does not apply."""
    has_ranges: bool = False
    """Whether it accepts `Range`, and HEAD although it is a stream."""
    is_exempt: bool = False
    """Whether it bypasses admission control. Probes and administration must work under load."""
    is_waiting: bool = False
    """Whether a request mostly waits for events, so that it is not counted as in progress."""
    is_frequent: bool = False
    """Whether the router tries this path first. It tries one path after the other."""
    description: str = ""

    @property
    def is_timed(self) -> bool:
        """Whether its duration is a latency that apps see. That of a stream, an export or a long
        poll is not, nor that of a probe, of the erasure of a user, or of administration, which
        includes backups."""
        is_long = self.is_stream or self.is_waiting or self.makes_room
        return self.scope in (Scope.READ, Scope.WRITE) and not (is_long or self.is_exempt)


def add_routes(
    router: web.UrlDispatcher, routes: Iterable[Route]
) -> dict[web.AbstractRoute, Route]:
    """Register the routes, with HEAD for each GET that is not a stream. Returns the row for each of
    aiohttp's routes. If two paths match a request, the first in `routes` wins."""
    by_path: dict[str, dict[str, Route]] = {}
    for route in sorted(routes, key=lambda route: not route.is_frequent):
        by_path.setdefault(route.path, {})[route.method] = route
        if route.method == "GET" and (route.has_ranges or not route.is_stream):
            by_path[route.path]["HEAD"] = route
    rows: dict[web.AbstractRoute, Route] = {}
    for path, methods in by_path.items():
        # A parameter matches any segment: the handler says what is wrong with it.
        resource = router.add_resource(re.sub(r"\{(\w+)\}", r"{\1:[^/]*}", path))
        for method, route in methods.items():
            rows[resource.add_route(method, route.handler, expect_handler=_defer_continue)] = route
        resource.add_route("*", _reject_method(tuple(methods)), expect_handler=_defer_continue)
    # aiohttp's own 404 and 405 would first ask the client for the body.
    router.add_route("*", r"/{path:[\s\S]*}", _reject_path, expect_handler=_defer_continue)
    return rows


async def _defer_continue(request: web.Request) -> None:
    """Ignore `Expect` until the key is checked. `read_body` responds to it."""


def _reject_method(allowed: tuple[str, ...]) -> Handler:
    async def reject(request: web.Request) -> web.Response:
        raise web.HTTPMethodNotAllowed(request.method, allowed)

    return reject


async def _reject_path(request: web.Request) -> web.Response:
    raise web.HTTPNotFound
