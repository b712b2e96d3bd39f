"""Authentication and authorization of HTTP requests.

Clients send an API key in the `Authorization` header or as a WebSocket subprotocol. Browsers can
use a short-lived token for event streams instead (see `tickets`). Without a valid key or token,
only public routes such as health checks respond. Keys must never be logged, and are sent back only
if a WebSocket handshake must echo the subprotocol.

A tenant's access to a context or policy is decided by its name alone, so that a refusal cannot
reveal whether another tenant's data exists.

If authentication is off, the node checks the `Host` and `Origin` headers to keep malicious web
pages out.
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
"""The stand-in identity, with all permissions, for requests that need no API key because the route
is public or authentication is off."""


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
        """A cache of the `Host` header values that were already accepted, with at most
        `KNOWN_HOSTS_MAX` entries."""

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
    """Decides whether to accept a request, based on its API key and its `Host` and `Origin`
    headers.

    If `keyring` is None, authentication is off, and any request with an allowed `Host` has all
    permissions. `cors_origins` may contain `*` to allow any origin.
    """

    keyring: KeyRing | None
    cors_origins: frozenset[str]
    hosts: Hosts

    def identify(self, request: web.Request, route: Route, ticket_key: str | None) -> Identity:
        """Identify a request's API key, and check that it may call `route`. Raises
        `Unauthenticated` or `Forbidden`.

        A browser may open a stream with a temporary token instead of a key. The caller must verify
        that token, and pass the id of the key that issued it as `ticket_key`.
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
        """Return whether a long-running request is still authorized. This is False if its API key
        has since been revoked, lost the permission `scope`, or been restricted to fewer contexts.
        The check is cheap, so it can be repeated often."""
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
        """Raise `Forbidden` if the node runs without API keys and the request's `Host` header is
        not an allowed name. This protects against DNS rebinding."""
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
        """Raise `Forbidden` if a web page of a foreign origin tries to write or to open a stream.

        A node without API keys needs this check, because any page that a user visits can send it
        requests from the user's browser.
        """
        # The browser keeps the page from reading the response, so plain reads are harmless.
        # WebSockets have no such protection.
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
    """Enforce tenant isolation for a request. Raises `Forbidden` if the API key belongs to a tenant
    and the route is not available to tenants, or if the URL names a context that the tenant does
    not own."""
    if not identity.prefix:
        return
    if route.confinement is Confinement.CLOSED:
        raise Forbidden("This route needs an API key without a prefix.", prefix=identity.prefix)
    if route.confinement is Confinement.PATH:
        check_context(identity, path_parameters["id"])


def check_context(identity: Identity, context_id: str) -> None:
    """Raise `Forbidden` if the API key may not access this context. A tenant's key can access only
    ids that begin with the tenant's prefix, such as `acme:`."""
    if not context_id.startswith(identity.prefix):
        raise Forbidden(
            f"This API key can use only contexts whose ids begin with {identity.prefix!r}.",
            prefix=identity.prefix,
        )


def listed_prefix(identity: Identity, wanted: str) -> str | None:
    """Narrow a client's id prefix filter (`wanted`) to the contexts that its API key may access.
    Returns None if no accessible context can match.

    For example, with a key that is restricted to "acme:":

        ""        -> "acme:"
        "acme:u1" -> "acme:u1"
        "other:"  -> None
    """
    if wanted.startswith(identity.prefix):
        return wanted
    return identity.prefix if identity.prefix.startswith(wanted) else None


def may_use_policy(identity: Identity, name: str) -> bool:
    """Return whether the API key may read and use the policy called `name`.

    Policies can contain confidential prompts, so a tenant may use only its own and the shared ones.
    A policy is shared if its name starts with `shared-` or has only letters and digits.
    """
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
    """Choose the subprotocol with which to answer a WebSocket handshake, normally
    `contextstore.v1`. Returns a tuple of at most one name, to pass to aiohttp."""
    offered = offered_protocols(request)
    if PROTOCOL in offered or not offered:
        return (PROTOCOL,)
    # Browsers fail the handshake unless the server picks one of their offers. So if the only offer
    # is the one that carries the API key, it has to be echoed.
    return tuple(one for one in offered if one.startswith(PROTOCOL_BEARER))[:1]


def cors_headers(origin: str, allowed: frozenset[str]) -> Mapping[str, str]:
    """Return the CORS response headers for a request from `origin`, or no headers if that origin is
    not allowed."""
    if origin not in allowed and "*" not in allowed:
        return {}
    return {
        "Access-Control-Allow-Origin": "*" if "*" in allowed else origin,
        "Vary": "Origin",
        "Access-Control-Expose-Headers": (
            "Content-Range, ETag, Location, Retry-After, X-Context-Incarnation,"
            " X-Context-Leader, X-Context-Node, X-Request-Id"
        ),
    }


PREFLIGHT_HEADERS = {
    "Access-Control-Allow-Headers": (
        "Authorization, Content-Type, Idempotency-Key, If-None-Match, Last-Event-ID, X-Request-Id,"
        " Range, traceparent, tracestate"
    ),
    "Access-Control-Max-Age": "600",
}


def _verify_subprotocol(request: web.Request, keyring: KeyRing) -> Identity | None:
    for offered in offered_protocols(request):
        if offered.startswith(PROTOCOL_BEARER):
            return keyring.verify_key(offered[len(PROTOCOL_BEARER) :])
    return None


def _host_name(header: str) -> str:
    """Normalize a `Host` header to a bare host name. For example, `Example.com.:80` becomes
    `example.com`, and `[::1]:80` becomes `::1`."""
    if header.startswith("["):
        return header[1:].partition("]")[0].lower()
    name, _, rest = header.partition(":")
    # More than one colon means an IPv6 address without brackets.
    return (header if ":" in rest else name).rstrip(".").lower()
