"""The decorator for declaring API routes, from which both the router and the OpenAPI document are
built.

    routes = Routes("Contexts")

    @routes.add("GET", "/v1/contexts/{id}", Scope.READ, Confinement.PATH)
    async def get_context(call: Call, context_id: str, query: ReadQuery) -> ContextView:
        "Show a context."

`Scope` is the permission required, and `Confinement` says how tenants are kept apart. The handler's
name becomes the OpenAPI operation id, and its docstring the public description.

Arguments after `call` are filled in by name. Besides path parameters, a handler can ask for:

- `query`: the parsed query string.
- `filters`: the query's `metadata.KEY=VALUE` parameters.
- `body`: the parsed request body.
- `key`: the `Idempotency-Key` header.

The return value is sent as JSON. A handler that builds its own `web.Response` should pass the type
of its JSON to the decorator as `returns`, for the OpenAPI document.
"""

import re
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from enum import Enum, auto
from inspect import getdoc
from types import NoneType, UnionType
from typing import Any, Literal, get_type_hints

from aiohttp import web

from context_node.base.config.settings import HttpLimits
from context_node.base.security.key_format import Scope
from context_node.state.api.views import Role


class Confinement(Enum):
    """How a route enforces tenant isolation, so that one tenant's API key cannot reach another
    tenant's data (promise S6 in docs/promises.md)."""

    CLOSED = auto()
    """The route is not available to tenants, whose API keys get 403. This is the default, so that a
    new route cannot leak data by accident."""
    PATH = auto()
    """A tenant may call the route only if the context id in the URL path belongs to that tenant.
    The handler must check any other ids in the request itself, with `auth.py`."""
    HANDLER = auto()
    """The route's handler is responsible for limiting each tenant to its own data (see `auth.py`).
    Use this for routes with no context id in the path, such as lists."""
    SHARED = auto()
    """Any tenant may call the route, because the response is the same for everyone and reveals
    nothing about contexts."""


READ, WRITE, ADMIN = Scope.READ, Scope.WRITE, Scope.ADMIN
PATH, HANDLER, SHARED = Confinement.PATH, Confinement.HANDLER, Confinement.SHARED
CONTEXT = "/v1/contexts/{id}"
WRITE_ERRORS = (404, 409, 422)
JSON, MERGE_PATCH = "application/json", "application/merge-patch+json"
JSON_LINES, MSGPACK = "application/x-ndjson", "application/msgpack"
EVENTS = "text/event-stream"

RouteHandler = Callable[..., Awaitable[Any]]


@dataclass(frozen=True, slots=True)
class Route:
    """The declaration of one API endpoint: its method, path, handler and options."""

    method: str
    path: str
    scope: Scope | None
    """The permission that an API key needs to call this route, or None if the route is public."""
    confinement: Confinement
    handler: RouteHandler
    name: str
    """The operation id in the OpenAPI document."""
    tag: str
    summary: str
    description: str
    parameters: tuple[str, ...]
    """The names of the handler's parameters."""
    query: type | None
    body: Any
    returns: type | UnionType | None
    """The type of the route's JSON response, or None if it does not respond with JSON."""
    statuses: tuple[int, ...]
    """The HTTP statuses that the route returns on success. The first is used unless the handler
    sets another."""
    errors: tuple[int, ...] = ()
    """The route's specific error statuses for the OpenAPI document, such as 404. General ones, such
    as 401 and 413, are added automatically."""
    tenant_scope: Scope | None = None
    """The permission that a tenant's API key needs for this route, if it differs from `scope`. For
    example, tenants can list their own audit events with `read` instead of `admin`."""
    content_type: str = JSON
    """The content type of the route's successful responses, for the OpenAPI document."""
    body_types: tuple[str, ...] = (JSON,)
    """The accepted content types of the body. The first is the default."""
    body_bytes_max: Callable[[HttpLimits], int] = lambda limits: limits.batch_bytes_max
    is_body_optional: bool = False
    """Whether an empty body means `{}`."""
    ignores_query: bool = False
    """Whether unknown query parameters are accepted."""
    is_write: bool = False
    """Whether the route changes stored data. If such a request times out, the client is told that
    the change may or may not have happened."""
    is_audited: bool = False
    """Whether calls to the route are recorded in the audit trail. This is the default for
    administrative writes."""
    makes_room: bool = False
    """Whether this write is allowed even when the API key's storage quota is used up, as it must be
    for erasing data. DELETE routes are always allowed, and need not set this."""
    is_repeated: bool = False
    """Whether identical calls to the route are recorded in the audit trail only once a day. This is
    for calls that programs send many times, such as uploading the parts of a backup."""
    is_stream: bool = False
    """Whether the route streams data, and so is exempt from the request timeout."""
    has_ranges: bool = False
    """Whether the route is a download that supports the `Range` header and HEAD requests."""
    is_exempt: bool = False
    """Whether requests skip the queue that protects the node from overload. Health probes and
    administration do, because they must work under load."""
    is_waiting: bool = False
    """Whether the route's requests are mostly idle, as streams and long polls are. They do not
    count against the limit on requests in progress."""
    rate: Literal["limited", "overdraft", "free"] = "limited"
    """How a key's limit on requests applies. The writes of a turn that has begun may overdraw it,
    and its heartbeats do not count, so that the limit refuses new turns and breaks none."""
    role: Role = "owner"
    """What the user of a request with `?user=` must be to its context, at least."""
    checks_user: bool = False
    """Whether the handler does that check itself, and that of `?incarnation=`."""
    checks_key: bool = False
    """Whether the handler checks `?incarnation=` itself, if the request names no user."""
    is_frequent: bool = False
    """Whether the route gets much traffic. Such routes are registered first, because the router
    tries paths in order."""

    @property
    def takes_user(self) -> bool:
        return self.confinement is PATH and self.path.startswith(CONTEXT)

    @property
    def is_for_apps(self) -> bool:
        """Whether apps call the route for their users. Probes and administration are not."""
        return self.scope in (Scope.READ, Scope.WRITE) and not self.is_exempt

    @property
    def is_timed(self) -> bool:
        """Whether the route is included in the latency histogram. Streams, exports, probes, user
        erasures and administration are excluded, because they would distort it."""
        is_long = self.is_stream or self.is_waiting or self.makes_room
        return self.is_for_apps and not is_long


class Routes(list[Route]):
    """Collects the routes that one module declares. `tag` is their section in the OpenAPI document,
    and `defaults` are `Route` options that apply to all of them."""

    def __init__(self, tag: str, **defaults: Any) -> None:
        self._defaults = {"tag": tag, **defaults}

    def add(
        self,
        method: str,
        path: str,
        scope: Scope | None,
        confinement: Confinement = Confinement.CLOSED,
        **options: Any,
    ) -> Callable[[RouteHandler], None]:
        """Return a decorator that registers a handler for `method` and `path`.

        Args:
            scope: The permission required, or None for a public route.
            confinement: How the route isolates tenants. By default, they may not call it.
            options: Any other fields of `Route`.
        """
        is_admin_write = scope is ADMIN and options.get("is_write", method != "GET")
        is_write = scope is WRITE or is_admin_write
        fields: dict[str, Any] = {"is_write": is_write, "is_audited": is_admin_write}

        def declare(handler: RouteHandler) -> None:
            declared = fields | _read_signature(handler) | self._defaults | options
            self.append(Route(method, path, scope, confinement, **declared))

        return declare


def _read_signature(handler: RouteHandler) -> dict[str, Any]:
    """Inspect an HTTP handler's name, docstring and type hints, and return the keyword arguments
    for its `Route`."""
    types = get_type_hints(handler, include_extras=True)
    returns = types.pop("return")
    summary, _, description = (getdoc(handler) or "").partition("\n\n")
    return {
        "handler": handler,
        "name": re.sub(r"_(.)", lambda found: found[1].upper(), handler.__name__),
        "summary": summary.replace("\n", " ").removesuffix("."),
        "description": re.sub(r"(?<!\n)\n(?!\n)", " ", description),  # Paragraphs are kept.
        "parameters": tuple(types),
        "query": types.get("query"),
        "body": types.get("body"),
        "returns": None if returns in (NoneType, web.Response, web.StreamResponse) else returns,
        "statuses": (204,) if returns is NoneType else (200,),
    }
