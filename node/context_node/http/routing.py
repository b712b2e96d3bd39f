"""Declares routes. A route is a handler with a decorator:

    routes = Routes("Contexts")

    @routes.add("PUT", CONTEXT + "/branch", WRITE, PATH, errors=WRITE_ERRORS)
    async def switch_branch(call: Call, context_id: str, body: BranchBody) -> ContextView:
        "Make another branch of the history the active one."

The router and the OpenAPI document both follow from this declaration. The handler's name is the
operation id, and its docstring is the public summary and description. After `call`, a handler takes
what it needs by name: the parameters of its path, `query`, `filters` (the `metadata.KEY=VALUE` of
the query), `body`, and `key` (the idempotency key). `calls.endpoint` parses these arguments and
encodes the result. A handler that builds its own response names the type of the JSON in `returns`.
"""

import re
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from enum import Enum, auto
from inspect import getdoc
from types import NoneType, UnionType
from typing import Any, get_type_hints

from aiohttp import web

from context_node.base.config.settings import HttpLimits
from context_node.base.security.key_format import Scope


class Confinement(Enum):
    """How a route keeps a tenant's API key away from other tenants' data (S6 in
    docs/promises.md)."""

    CLOSED = auto()
    """Tenants' keys get 403. This is the default, so that a new route cannot leak data by
    accident."""
    PATH = auto()
    """A tenant may call the route only if the context id in the URL path belongs to that tenant.
    The handler must check any other ids in the request itself, with `auth.py`."""
    HANDLER = auto()
    """Tenants may call the route, and the handler itself must restrict them to their own data, with
    `auth.py`. This is for routes without a context id in the path, such as lists."""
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
    """The scope that the API key needs. None: no key is needed."""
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
    """The type of the response's JSON body. None: no JSON body."""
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
    """Content type of a response that is not JSON."""
    body_types: tuple[str, ...] = (JSON,)
    """The accepted content types of the body. The first is the default."""
    body_bytes_max: Callable[[HttpLimits], int] = lambda limits: limits.batch_bytes_max
    is_body_optional: bool = False
    """Whether an empty body means `{}`."""
    ignores_query: bool = False
    """Whether unknown query parameters are accepted."""
    is_write: bool = False
    """Whether the request changes state, so that its outcome is unknown after a timeout."""
    is_audited: bool = False
    """Whether calls to the route are recorded in the audit trail. This is the default for
    administrative writes."""
    makes_room: bool = False
    """Whether the write only removes data, and so is exempt from storage limits. DELETE routes are
    always exempt."""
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
    is_frequent: bool = False
    """Whether the route gets much traffic. Such routes are registered first, because the router
    tries paths in order."""

    @property
    def is_timed(self) -> bool:
        """Whether the route is included in the latency histogram. Streams, exports, probes, user
        erasures and administration are excluded, because they would distort it."""
        is_long = self.is_stream or self.is_waiting or self.makes_room
        return self.scope in (Scope.READ, Scope.WRITE) and not (is_long or self.is_exempt)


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
        """Return a decorator that registers a handler as a route. `options` are fields of `Route`,
        and override the values derived from the handler."""
        is_admin_write = scope is ADMIN and options.get("is_write", method != "GET")
        is_write = scope is WRITE or is_admin_write
        fields: dict[str, Any] = {"is_write": is_write, "is_audited": is_admin_write}

        def declare(handler: RouteHandler) -> None:
            declared = fields | _read_signature(handler) | self._defaults | options
            self.append(Route(method, path, scope, confinement, **declared))

        return declare


def _read_signature(handler: RouteHandler) -> dict[str, Any]:
    """Derive fields of `Route` from a handler's name, docstring and type hints."""
    types = get_type_hints(handler, include_extras=True)
    returns = types.pop("return")
    summary, _, description = (getdoc(handler) or "").partition("\n\n")
    return {
        "handler": handler,
        "name": re.sub(r"_(.)", lambda found: found[1].upper(), handler.__name__),
        "summary": summary.replace("\n", " ").removesuffix("."),
        "description": description.replace("\n", " "),
        "parameters": tuple(types),
        "query": types.get("query"),
        "body": types.get("body"),
        "returns": None if returns in (NoneType, web.Response, web.StreamResponse) else returns,
        "statuses": (204,) if returns is NoneType else (200,),
    }
