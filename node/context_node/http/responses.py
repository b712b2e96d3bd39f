"""Converts API errors to HTTP responses.

An error response is a JSON object with the fields `error`, `message` and `details`. Every error
code must be given a status in `ERROR_STATUS`, or clients will get a generic 500 for it.
"""

from collections.abc import Mapping
from typing import Any

import msgspec
from aiohttp import web

from context_node.state.api import errors
from context_node.state.api.errors import ApiError, InvalidPolicy, InvalidRequest, Unprocessable

MODEL_PATHS = (
    *("/v1/chat/completions", "/v1/responses", "/v1/conversations", "/v1/messages"),
    *("/v1/models", "/v1/completions", "/v1/embeddings"),
    *("/chat/completions", "/responses", "/models"),  # from a base URL without /v1
)
"""URL paths that belong to the OpenAI and Anthropic APIs. A node gets requests for them when
someone uses its address as an LLM SDK's base URL, and responds with a 404 that explains the
mistake."""


class Unauthenticated(ApiError):
    """The request has no valid API key (401)."""

    code = "unauthenticated"


class Forbidden(ApiError):
    """The request is not allowed (403): its API key lacks a permission or belongs to another
    tenant, or its origin or host name is not accepted."""

    code = "forbidden"


class RouteNotFound(ApiError):
    code = "route_not_found"


class MethodNotAllowed(ApiError):
    code = "method_not_allowed"


class UnsupportedMediaType(ApiError):
    code = "unsupported_media_type"


class RangeNotSatisfiable(ApiError):
    code = "range_not_satisfiable"


class ExpectationFailed(ApiError):
    code = "expectation_failed"


class InternalError(ApiError):
    """An unexpected error in the node (500). The response hides the details, which are in the
    node's log under the request id."""

    code = "internal_error"


ERROR_STATUS: Mapping[str, int] = {
    InvalidRequest.code: 400,
    Unauthenticated.code: 401,
    Forbidden.code: 403,
    errors.LimitReached.code: 403,
    errors.ContextNotFound.code: 404,
    errors.MessageNotFound.code: 404,
    errors.FileNotFound.code: 404,
    errors.PolicyNotFound.code: 404,
    RouteNotFound.code: 404,
    errors.VersionGone.code: 404,
    MethodNotAllowed.code: 405,
    errors.ContextTombstoned.code: 409,
    errors.VersionConflict.code: 409,
    errors.TurnEnded.code: 409,
    errors.NotYours.code: 409,
    errors.TurnOutdated.code: 503,
    errors.SettingsNeeded.code: 409,
    errors.IdempotencyConflict.code: 409,
    errors.ContextExists.code: 409,
    errors.PolicyDeleted.code: 409,
    errors.CursorAhead.code: 409,
    errors.TooLarge.code: 413,
    UnsupportedMediaType.code: 415,
    RangeNotSatisfiable.code: 416,
    ExpectationFailed.code: 417,
    Unprocessable.code: 422,
    InvalidPolicy.code: 422,
    errors.RateLimited.code: 429,
    errors.StorageLimitExceeded.code: 429,
    errors.Overloaded.code: 503,
    errors.Unavailable.code: 503,
    errors.ArchiveUnavailable.code: 503,
    errors.OutcomeUnknown.code: 503,
    InternalError.code: 500,
}
"""Maps each API error code to its HTTP status. 429 means that a client has exceeded its own quota,
whereas an overloaded node responds with 503."""

RETRY_AFTER_S_DEFAULT = 1


def encode_error(code: str, message: str, details: Mapping[str, Any]) -> bytes:
    """Return the JSON body of an error response."""
    # Text from the client may contain a lone surrogate, for example from a path that is not UTF-8.
    # It must not make the response fail.
    problem = {"error": code, "message": message, "details": dict(details)}
    try:
        return msgspec.json.encode(problem)
    except UnicodeEncodeError:
        printable = message.encode("utf-8", "replace").decode()
        return msgspec.json.encode({"error": code, "message": printable, "details": {}})


def error_response(error: ApiError) -> web.Response:
    """Return the response for an error whose code is in `ERROR_STATUS`."""
    status = ERROR_STATUS[error.code]
    headers: list[tuple[str, str]] = []
    if status == 503 or isinstance(error, errors.RateLimited):
        headers.append(("Retry-After", str(_retry_after_s(error))))
    elif status == 401:
        headers.append(("WWW-Authenticate", 'Bearer realm="contextstore"'))
    elif status == 405:
        headers.append(("Allow", str(error.details.get("allow", ""))))
    body = encode_error(error.code, error.message, error.details)
    return web.Response(status=status, body=body, headers=headers, content_type="application/json")


def gateway_hint() -> web.Response:
    """Build the 404 response for an LLM API request that was sent to a node by mistake. It directs
    the user to our gateway, the proxy that does accept such requests."""
    text = (
        "This is a node of Context Store, which calls no model. Give the SDK the URL of"
        " `contextstore gateway`, whose port is 4080 by default."
    )
    # Use OpenAI's error format, because some SDKs show only the field `error`.
    return web.json_response({"error": {"code": RouteNotFound.code, "message": text}}, status=404)


def _retry_after_s(error: ApiError) -> int:
    given = error.details.get("retry_after_s", RETRY_AFTER_S_DEFAULT)
    return max(1, round(given)) if isinstance(given, int | float) else RETRY_AFTER_S_DEFAULT
