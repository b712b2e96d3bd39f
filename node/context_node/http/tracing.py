"""Records an OpenTelemetry span for each API request. This module needs the pip extra `tracing`.

Spans must never contain chat content or credentials, so they omit URLs, headers and exception
messages.

Source: https://opentelemetry.io/docs/specs/semconv/http/http-spans/
"""

from contextlib import suppress

from aiohttp import web
from aiohttp.typedefs import Handler, Middleware
from opentelemetry import propagate
from opentelemetry.trace import SpanKind, StatusCode, Tracer

from context_node.http.calls import REQUEST_ID, read_context_id
from context_node.http.environment import ENVIRONMENT
from context_node.state.api.errors import InvalidRequest


def trace_requests(tracer: Tracer) -> Middleware:
    """Build a middleware that records a span for each request, continuing the caller's trace from
    the `traceparent` header. Public routes, such as health checks and web pages, get no span."""

    @web.middleware
    async def trace(request: web.Request, handler: Handler) -> web.StreamResponse:
        route = request.app[ENVIRONMENT].routes.get(request.match_info.route)
        if route is None or route.scope is None:
            return await handler(request)
        attributes = {
            "http.request.method": request.method,
            "http.route": route.path,
            "url.scheme": request.scheme,
        }
        if "id" in request.match_info:
            with suppress(InvalidRequest):
                attributes["gen_ai.conversation.id"] = read_context_id(request)
        with tracer.start_as_current_span(
            f"{request.method} {route.path}",
            propagate.extract(request.headers),
            SpanKind.SERVER,
            attributes,
            record_exception=False,
            set_status_on_exception=False,
        ) as span:
            response = await handler(request)
            span.set_attribute("contextstore.request_id", request[REQUEST_ID])
            span.set_attribute("http.response.status_code", response.status)
            if response.status >= 500:
                span.set_attribute("error.type", str(response.status))
                span.set_status(StatusCode.ERROR)
            return response

    return trace
