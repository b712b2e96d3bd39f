"""Collects the routes that the handlers declare, and registers them on aiohttp's router."""

import re
from collections.abc import Iterable

from aiohttp import web
from aiohttp.typedefs import Handler

from context_node.http.audit import audited
from context_node.http.calls import endpoint
from context_node.http.handlers import (
    appends,
    backups,
    cluster,
    compactions,
    contexts,
    files,
    health,
    keys,
    messages,
    policies,
    privacy,
    restores,
    searches,
    streams,
    window,
)
from context_node.http.routing import Route


def all_routes() -> tuple[Route, ...]:
    """Every route, in the order of the documentation."""
    for_apps = contexts, appends, messages, files, window, searches, streams, policies, compactions
    for_operators = privacy, keys, cluster, backups, restores, health
    return tuple(route for module in (*for_apps, *for_operators) for route in module.routes)


def add_routes(
    router: web.UrlDispatcher, routes: Iterable[Route]
) -> dict[web.AbstractRoute, Route]:
    """Register the routes, with HEAD for each GET that is not a stream. Returns the `Route` for
    each of aiohttp's routes. If two paths match a request, the first in `routes` wins."""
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
            handler = audited(route, endpoint(route)) if route.is_audited else endpoint(route)
            rows[resource.add_route(method, handler, expect_handler=_defer_continue)] = route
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
