"""Authentication and authorization of requests.

A key arrives in the `Authorization` header or a WebSocket subprotocol; a stream ticket replaces it.

Invariants:
- Without a known key, only the routes that need no key respond.
- A key is never logged or returned, except as the subprotocol that browsers require in the
  response.
- In open mode, a web page of another origin can neither write nor open a stream, and requests to a
  host name that is not allowed are rejected.
- What a key with a prefix may name, contexts and policies, follows from the name and the key alone
  (S6). So a response never tells whether a context or a policy of another tenant exists.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from ipaddress import ip_address

from aiohttp import web

from context_node.base.config.settings import is_loopback
from context_node.base.security.api_keys import KeyRing
from context_node.base.security.key_format import Identity, Scope
from context_node.http.responses import Forbidden, Unauthenticated
from context_node.http.routing import Confinement, Route

KNOWN_HOSTS_MAX = 1000
PROTOCOL = "contextstore.v1"
PROTOCOL_BEARER = "contextstore.bearer."
SHARED_POLICIES = "shared-"

ANYONE = Identity("open", "open mode", frozenset(Scope))
"""The identity of every request in open mode, and on routes that need no key."""


class Hosts:
    """The host names that a node without API keys accepts, as a protection against DNS rebinding.

    A web page can send requests to any address, but can read responses only from its own host. With
    DNS rebinding, an attacker makes the page's host name resolve to the address of a developer's
    node. The `Host` header (RFC 9110, 7.2) still has the attacker's name, so the node can reject
    the request. An IP address in `Host` cannot be rebound.

    `configured` is the host that the node listens on. If it is not a loopback address, every IP
    address is allowed. `names` are additional host names; `.example.com` allows example.com and all
    its subdomains."""

    def __init__(self, configured: str, names: Iterable[str] = ()) -> None:
        given = [_host_name(one) for one in (configured, ".localhost", *names)]
        self._names = frozenset(one.removeprefix(".") for one in given)
        self._domains = tuple(one for one in given if one.startswith("."))
        self._takes_any_address = not is_loopback(configured)
        self._known: set[str] = set()
        """Header values that were already accepted, at most `KNOWN_HOSTS_MAX`."""

    def allows(self, header: str) -> bool:
        """Whether to accept a request with this `Host` header."""
        if header in self._known:
            return True
        name = _host_name(header)
        if not self._is_allowed(name):
            return False
        if len(self._known) < KNOWN_HOSTS_MAX:
            self._known.add(header)
        return True

    def _is_allowed(self, name: str) -> bool:
        if name in self._names or name.endswith(self._domains):
            return True
        try:
            address = ip_address(name)
        except ValueError:
            return False
        return self._takes_any_address or address.is_loopback


@dataclass(frozen=True, slots=True)
class Access:
    """The access rules of one node.

    Without `keyring`, every request to one of `hosts` is accepted as `ANYONE`. `cors_origins` may
    contain `*` for any origin."""

    keyring: KeyRing | None
    cors_origins: frozenset[str]
    hosts: Hosts

    def identify(self, request: web.Request, route: Route, ticket_key: str | None) -> Identity:
        """Identify the sender of a request, and check that it has the scope that `route` needs.

        If the request has a valid stream ticket, `ticket_key` is the id of the key that created it.
        Raises `Unauthenticated` or `Forbidden`.
        """
        if self.keyring is None:
            if "Origin" in request.headers:
                self._check_origin(request, route.is_stream)
            return ANYONE
        if route.scope is None:
            return ANYONE
        if ticket_key is not None:
            identity = self.keyring.current(ticket_key)
        else:
            identity = self.keyring.verify(request.headers.get("Authorization"))
            if identity is None and route.is_stream:
                identity = _verify_subprotocol(request, self.keyring)
        if identity is None:
            raise Unauthenticated("Send a valid API key as `Authorization: Bearer cs_…`.")
        tenant_scope = route.tenant_scope if identity.prefix else None
        require(identity, tenant_scope or route.scope)
        return identity

    def still_allows(self, identity: Identity, scope: Scope = Scope.READ) -> bool:
        """Return whether the API key of a running request is still active, still has `scope`, and
        still covers its earlier prefix. This is cheap, because no secret is hashed."""
        if self.keyring is None:
            return True
        now = self.keyring.current(identity.key_id)
        return now is not None and scope in now.scopes and identity.prefix.startswith(now.prefix)

    def check_still_allowed(self, identity: Identity) -> None:
        """Raise `Unauthenticated` if the API key was revoked or lost read access while the request
        was running."""
        if not self.still_allows(identity):
            raise Unauthenticated("The API key was revoked or changed during the request.")

    def check_host(self, request: web.Request) -> None:
        """In open mode, reject requests to a host name that is not allowed, on every route.
        Raises `Forbidden`."""
        if self.keyring is not None:
            return
        host = request.headers.get("Host")  # browsers always send one
        if host and not self.hosts.allows(host):
            raise Forbidden(
                "A node without API keys accepts only localhost, its own address and the names in"
                " allowed_hosts. Add this name to allowed_hosts, or configure API keys.",
                host=host[:200],
            )

    def is_preflight(self, request: web.Request) -> bool:
        """Return whether the request is a CORS preflight. Always False if CORS is off."""
        return (
            request.method == "OPTIONS"
            and bool(self.cors_origins)
            and "Origin" in request.headers
            and "Access-Control-Request-Method" in request.headers
        )

    def _check_origin(self, request: web.Request, is_stream: bool) -> None:
        """In open mode, reject writes and streams from web pages of other origins.

        Any page that a user visits can send requests to the node from the user's browser. It cannot
        read the responses, so GET and HEAD are harmless, except for WebSockets, which browsers open
        to any host. Raises `Forbidden`."""
        if request.method in ("GET", "HEAD") and not is_stream:
            return
        origin = request.headers["Origin"]
        if origin in self.cors_origins:
            return
        if origin.partition("://")[2] == request.headers.get("Host"):
            return
        raise Forbidden(
            "Web pages of this origin may not call this node; add the origin to cors_origins.",
            origin=origin[:200],
        )


def require(identity: Identity, scope: Scope, what: str = "This") -> None:
    """Raise `Forbidden` unless the API key has `scope`. `what` names the action in the error
    message."""
    if scope not in identity.scopes:
        raise Forbidden(f"{what} needs an API key with scope {scope.value}.", scope=scope.value)


def confine(identity: Identity, route: Route, path_parameters: Mapping[str, str]) -> None:
    """Raise `Forbidden` if a tenant's API key calls a route that is closed to tenants, or names
    another tenant's context in the path."""
    if not identity.prefix:
        return
    if route.confinement is Confinement.CLOSED:
        raise Forbidden("This route needs an API key without a prefix.", prefix=identity.prefix)
    if route.confinement is Confinement.PATH:
        check_context(identity, path_parameters["id"])


def check_context(identity: Identity, context_id: str) -> None:
    """Raise `Forbidden` unless the context id begins with the API key's prefix."""
    if not context_id.startswith(identity.prefix):
        raise Forbidden(
            f"This API key can use only contexts whose ids begin with {identity.prefix!r}.",
            prefix=identity.prefix,
        )


def listed_prefix(identity: Identity, wanted: str) -> str | None:
    """Narrow the id prefix that a request asks for to the contexts that its API key may access.
    Returns None if no id can match both prefixes."""
    if wanted.startswith(identity.prefix):
        return wanted
    return identity.prefix if identity.prefix.startswith(wanted) else None


def may_use_policy(identity: Identity, name: str) -> bool:
    """Return whether the API key may read and use a named policy. Policies are private to a tenant,
    because they contain instructions and tools."""
    # Every tenant's prefix ends with a separator, so an alphanumeric name belongs to no tenant.
    return name.startswith((identity.prefix, SHARED_POLICIES)) or name.isalnum()


def check_policy(identity: Identity, name: str) -> None:
    """Raise `Forbidden` if the API key may not use the named policy."""
    if not may_use_policy(identity, name):
        raise Forbidden(
            f"This API key can use only policies whose names begin with {identity.prefix!r} or"
            f" {SHARED_POLICIES!r}, or have only letters and digits.",
            prefix=identity.prefix,
        )


def offered_protocols(request: web.Request) -> list[str]:
    """Return the WebSocket subprotocols that the client offers."""
    return [
        one.strip()
        for one in request.headers.get("Sec-WebSocket-Protocol", "").split(",")
        if one.strip()
    ]


def chosen_protocols(request: web.Request) -> tuple[str, ...]:
    """Return the subprotocols that the server may select: `contextstore.v1`, or the bearer protocol
    if the client offers nothing else, since browsers require one of those that they offered."""
    offered = offered_protocols(request)
    if PROTOCOL in offered or not offered:
        return (PROTOCOL,)
    return tuple(one for one in offered if one.startswith(PROTOCOL_BEARER))[:1]


def cors_headers(origin: str, allowed: frozenset[str]) -> Mapping[str, str]:
    """Return the CORS headers of a response to a page of `origin`; empty if the origin is not
    allowed."""
    if origin not in allowed and "*" not in allowed:
        return {}
    return {
        "Access-Control-Allow-Origin": "*" if "*" in allowed else origin,
        "Vary": "Origin",
        "Access-Control-Expose-Headers": (
            "Content-Range, ETag, Location, Retry-After, X-Context-Leader, X-Context-Node,"
            " X-Request-Id"
        ),
    }


PREFLIGHT_HEADERS = {
    "Access-Control-Allow-Headers": (
        "Authorization, Content-Type, Idempotency-Key, If-None-Match, Last-Event-ID, X-Request-Id,"
        " Context-Lease, Prefer, Range, traceparent, tracestate"
    ),
    "Access-Control-Max-Age": "600",
}


def _verify_subprotocol(request: web.Request, keyring: KeyRing) -> Identity | None:
    for offered in offered_protocols(request):
        if offered.startswith(PROTOCOL_BEARER):
            return keyring.verify_key(offered[len(PROTOCOL_BEARER) :])
    return None


def _host_name(header: str) -> str:
    """Return the host without port, brackets and trailing dot, in lower case."""
    if header.startswith("["):
        return header[1:].partition("]")[0].lower()
    name, _, rest = header.partition(":")
    # More than one colon means an IPv6 address without brackets.
    return (header if ":" in rest else name).rstrip(".").lower()
