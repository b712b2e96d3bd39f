"""The `usage` of messages and contexts: how it is read from a request, and its types in
responses."""

from collections.abc import Mapping
from typing import Any

import msgspec

from context_node.contexts.api.errors import InvalidRequest
from context_node.contexts.api.usage import COUNT_MAX, MODEL_CHARACTERS_MAX, TokenUsage
from context_node.formats.dialects.langchain import message_members
from context_node.formats.usage import read_counts
from context_node.http.schema.fields import Count
from context_node.messages.shapes import object_or_empty


class UsageSum(msgspec.Struct, frozen=True):
    """Tokens as providers counted them. `input_tokens` includes those of the cache, and
    `output_tokens` includes the reasoning."""

    input_tokens: Count
    output_tokens: Count
    cache_read_tokens: Count
    cache_write_tokens: Count
    reasoning_tokens: Count


class MessageUsage(UsageSum, frozen=True):
    """What the provider counted for the response that had this message. `input_tokens` includes
    the tokens of the cache, and `output_tokens` includes the reasoning."""

    model: str


def take_usage(message: dict[str, Any], field: str) -> dict[str, Any] | None:
    """The usage of an SDK's message. It is taken out of the message, unless the SDK itself has it
    there: Anthropic's and LangChain's do. Raises `InvalidRequest`."""
    members = message_members(message)
    if isinstance(usage := members.get("usage_metadata"), dict):
        facts = object_or_empty(members.get("response_metadata"))
        model = facts.get("model_name") or facts.get("model") or facts.get("model_id")
        usage = {"model": model, **usage}
    is_own = "stop_reason" in message
    given = message.get("usage") if is_own else message.pop("usage", None)
    if not isinstance(given, dict | None):
        raise InvalidRequest(f"{field}.usage must be an object.", field=f"{field}.usage")
    return given or (usage if isinstance(usage, dict) else None)


def parse_usage(
    usage: Mapping[str, Any], metadata: Mapping[str, Any], field: str
) -> TokenUsage | None:
    """The usage of a message; None if it has no count that is known. An answer is not refused for
    that: its provider may count in a way of its own. Raises `InvalidRequest`."""
    counts = read_counts(usage)
    if not any(counts):
        return None
    if max(counts) > COUNT_MAX:
        raise InvalidRequest(
            f"{field}.usage has a count above {COUNT_MAX:,} tokens.", field=f"{field}.usage"
        )
    names = usage.get("model"), metadata.get("model")
    model = next((name for name in names if isinstance(name, str) and name), "")
    return TokenUsage(model[:MODEL_CHARACTERS_MAX], *counts)
