"""The handler for the routes that are passed through unchanged, such as embeddings and audio."""

from collections.abc import AsyncGenerator
from contextlib import aclosing

import msgspec
from aiohttp import web

from context_gateway.base.admission import in_thread_if_large
from context_gateway.protocol.errors import ApiError, Reply
from context_gateway.protocol.other_apis import (
    MESSAGES,
    PASSTHROUGH_ROUTES,
    TEXT_ROUTES,
    MessagesRequest,
    UsageScanner,
    model_name,
    surely_read,
)
from context_gateway.protocol.usage import CallUsage, estimated_tokens
from context_gateway.routes.calls import BODY, SERVICES, TENANT, answering, caller_key, relayed
from context_windows import model_profile

OVERCOUNT, ESTIMATE_OVERCOUNT = 1.1, 1.5
"""By which factor the library may count more tokens than the server: `OVERCOUNT` if it has the
model's vocabulary, and `ESTIMATE_OVERCOUNT` if not."""


async def pass_through(request: web.Request) -> web.StreamResponse:
    async with answering(request):
        model = await in_thread_if_large(lambda: model_name(request[BODY]))
        if request.path == MESSAGES and request.app[SERVICES].upstream.cuts_silently:
            await _check_length(request, model)
        return await relayed(request, _counted_replies(request, model))


routes = [web.post(path, pass_through) for path in PASSTHROUGH_ROUTES]


async def _check_length(request: web.Request, model: str) -> None:
    """Raise `ApiError` if a request to the Messages API is certainly too long for the model."""
    services, body = request.app[SERVICES], request[BODY]
    listed = await services.upstream.limit(model, caller_key(request))
    limit = min(filter(None, (listed, services.settings.context_tokens)), default=None)
    if limit is None or len(body) <= limit:  # A token has at least one byte.
        return
    try:
        asked = await in_thread_if_large(lambda: _without_doubtful_parts(body))
        given = {"model": model, "instructions": asked.system, "tools": asked.tools}
        tokens = await services.fitter.count(asked.messages, **given)
    except ApiError, ValueError, RecursionError:
        return  # The server may understand it, or will say what is wrong.
    is_estimate = model_profile(services.settings.model_family or model).tokenizer.endswith(
        "estimate"
    )
    if tokens > limit * (ESTIMATE_OVERCOUNT if is_estimate else OVERCOUNT):
        # Claude Code recognizes Anthropic's wording, and then summarizes the chat.
        text = f"prompt is too long: {tokens} tokens > {limit} maximum."
        text += " Shorten the chat, or give the model a longer context."
        raise ApiError(400, "context_length_exceeded", text)


def _without_doubtful_parts(body: bytearray) -> MessagesRequest:
    asked = msgspec.json.decode(body, type=MessagesRequest)
    asked.messages = [surely_read(each) for each in asked.messages]
    return asked


async def _counted_replies(request: web.Request, model: str) -> AsyncGenerator[Reply]:
    """Yield the model server's response in fragments, and then count its tokens."""
    upstream, body, scanner = request.app[SERVICES].upstream, request[BODY], UsageScanner()
    guess = estimated_tokens(len(body)) if request.path in TEXT_ROUTES else 0
    call = upstream.forward(caller_key(request), request.path, request.query, request.headers, body)
    has_begun = False
    try:
        async with aclosing(call) as replies:
            async for reply in replies:
                has_begun = True
                scanner.feed(reply.body)
                yield reply
    except ApiError:
        guess = guess if has_begun else 0  # A refused request costs no tokens.
        raise
    finally:
        if usage := scanner.usage(model, guess):
            _count(request, usage)


def _count(request: web.Request, usage: CallUsage) -> None:
    services = request.app[SERVICES]
    services.metrics.count_tokens(usage)
    if TENANT in request:
        services.recorder.report(request[TENANT], usage)
