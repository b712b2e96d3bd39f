"""Replacements by an HTTP endpoint of the user, signed as https://www.standardwebhooks.com says.

The request names the range and has its messages; the response is `{"replacement": [messages]}`.
"""

import asyncio
import base64
import binascii
import hmac
from typing import Any

import msgspec

from context_node.compactors.calls import HttpCalls, RunError, check_status, decode_object
from context_node.compactors.replacements import read_replacement
from context_node.compactors.scheduler import CompactorRun
from context_node.contexts.api.requests import NewMessage
from context_node.contexts.compaction.compactors import Webhook
from context_node.contexts.window.items import timestamp
from context_node.messages.parts import encode_json


async def webhook_replacement(
    calls: HttpCalls, run: CompactorRun, config: Webhook, now_ms: int
) -> list[NewMessage]:
    """The messages of a `webhook` policy's endpoint for the range. Raises `RunError`."""
    body = encode_json(build_request(run, now_ms))
    headers = {"webhook-id": run.name, "webhook-timestamp": str(now_ms // 1000)}
    if config.key is not None:
        secret = decode_secret(calls.key(config.key))
        headers["webhook-signature"] = signature(secret, run.name, now_ms // 1000, body)
    status, data = await calls.post(config.url, body, headers)
    check_status(status, data)
    return await asyncio.to_thread(lambda: read_replacement(decode_object(data).get("replacement")))


def build_request(run: CompactorRun, now_ms: int) -> dict[str, Any]:
    """The body of a request."""
    return {
        "type": "context.compaction.v1",
        "timestamp": timestamp(now_ms),
        "data": {
            "context_id": run.context_id,
            "policy": run.policy,
            "covers": run.covers,
            "version": run.version,
            "used_tokens": run.tokens,
            "max_tokens": run.result_tokens_max,
            "tokenizer": run.tokenizer,
            "model": run.model or None,
            "messages": msgspec.Raw(run.messages),
        },
    }


def decode_secret(key: str) -> bytes:
    """The bytes of a secret as Standard Webhooks writes it. Raises `RunError`."""
    try:
        return base64.b64decode(key.removeprefix("whsec_"), validate=True)
    except (binascii.Error, ValueError):
        raise RunError(
            "key", "The webhook's key must be `whsec_` and base64, as `openssl rand -base64 32`."
        ) from None


def signature(secret: bytes, message_id: str, at_s: int, body: bytes) -> str:
    """The header `webhook-signature`."""
    signed = hmac.digest(secret, b"%b.%d.%b" % (message_id.encode(), at_s, body), "sha256")
    return f"v1,{base64.b64encode(signed).decode()}"
