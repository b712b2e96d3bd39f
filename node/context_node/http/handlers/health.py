"""Handlers for health checks, metrics, and the web pages that a node serves: the console at `/`,
the API reference at `/docs`, and the runbook.

These routes need no API key, and respond even under overload. They expose no chat data: `/metrics`
has only rates and sizes, and the pages are static files that call the API with the key that the
user enters.
"""

import asyncio
import re
from base64 import b64encode
from functools import cache
from hashlib import sha256
from importlib.resources import files

from aiohttp import web
from prometheus_client import generate_latest

from context_node.admission.fair_queue import Lane
from context_node.http.calls import Call
from context_node.http.routing import Routes
from context_node.http.schema.responses import HealthResponse

routes = Routes("Node", is_exempt=True, ignores_query=True)

METRICS_TYPE = "text/plain; version=0.0.4; charset=utf-8"
CONSOLE = "http/pages/index.html"
REFERENCE = "http/pages/reference.html"
RUNBOOK = "http/pages/runbook.html"


@routes.add("GET", "/health/live", None)
async def get_live(call: Call) -> HealthResponse:
    """Check that the process responds."""
    return HealthResponse("live", call.environment.version)


@routes.add("GET", "/health/ready", None, statuses=(200, 503))
async def get_ready(call: Call) -> HealthResponse:
    """Check that the node can serve requests."""
    # 200 if the store is recovered and the node is not draining. It does not depend on leadership
    # or quorum.
    is_ready, reason = call.service.ready()
    if call.environment.is_draining:
        is_ready, reason = False, "the node is stopping"
    if is_ready:
        return HealthResponse("ready", call.environment.version)
    call.status, call.headers["Retry-After"] = 503, "1"
    return HealthResponse("not_ready", call.environment.version, reason)


@routes.add("GET", "/metrics", None, content_type="text/plain")
async def get_metrics(call: Call) -> web.Response:
    """Metrics for Prometheus."""
    # Scrapes are never refused, but have their own queue so that they cannot hold up other
    # requests.
    with await call.environment.admission.admit(("metrics", Lane.READS), is_new=False):
        text = generate_latest(call.environment.registry)
    return web.Response(body=text, headers={"Content-Type": METRICS_TYPE})


@routes.add("GET", "/openapi.json", None, returns=dict)
async def get_openapi(call: Call) -> web.Response:
    """Download the OpenAPI description of this API."""
    call.headers["Cache-Control"] = "no-cache"
    return call.respond(await asyncio.to_thread(call.environment.openapi))


@routes.add("GET", "/docs", None, content_type="text/html")
async def get_docs(call: Call) -> web.Response:
    """Show the API reference as a web page."""
    needs_key = call.environment.access.keyring is not None
    return await _page(REFERENCE, "style-src-attr 'unsafe-inline'", asks_for_key=needs_key)


@routes.add("GET", "/runbook", None, content_type="text/html")
async def get_runbook(call: Call) -> web.Response:
    """Show the troubleshooting runbook as a web page."""
    # Alerts link to it. The page is part of the node, so that it can be read when other services
    # are down. `tools/runbook_page.py` renders it from the documentation.
    return await _page(RUNBOOK)


@routes.add("GET", "/", None, content_type="text/html")
async def get_console(call: Call) -> web.Response:
    """Show the web console, for browsing conversations and their windows."""
    return await _page(CONSOLE, "require-trusted-types-for 'script'", "trusted-types dompurify")


async def _page(path: str, *directives: str, asks_for_key: bool = True) -> web.Response:
    # A page is built on its first request, because building all pages would slow the start and most
    # nodes never serve them.
    html, policy = await asyncio.to_thread(_build_page, path, directives, asks_for_key)
    headers = {
        "Content-Type": "text/html; charset=utf-8",
        "Content-Security-Policy": policy,
        "Cache-Control": "no-cache",
    }
    return web.Response(body=html, headers=headers)


@cache
def _build_page(path: str, directives: tuple[str, ...], asks_for_key: bool) -> tuple[bytes, str]:
    """Return the HTML of a built-in web page and its Content-Security-Policy. If `asks_for_key` is
    false, the API reference page hides its input for an API key."""
    html = file(path)
    if not asks_for_key:
        html = html.replace(b"<rapi-doc", b'<rapi-doc allow-authentication="false"', 1)
    return html, security_policy(html, *directives)


def file(path: str) -> bytes:
    """Read a built-in HTML page from the package."""
    return (files("context_node") / path).read_bytes()


def security_policy(html: bytes, *more: str) -> str:
    """Build a Content-Security-Policy that allows only the page's own inline scripts and styles,
    and connections to its node. `more` adds directives."""
    inline = re.findall(rb"<(script|style)[^>]*>(.*?)</\1>", html, re.DOTALL)
    directives = (
        "default-src 'none'",
        *(f"{tag.decode()}-src '{_digest(content)}'" for tag, content in inline),
        "connect-src 'self'",
        "img-src data:",
        "base-uri 'none'",
        "form-action 'none'",
        "frame-ancestors 'none'",
        *more,
    )
    return "; ".join(directives)


def _digest(content: bytes) -> str:
    return f"sha256-{b64encode(sha256(content).digest()).decode()}"
