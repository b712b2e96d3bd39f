"""Reads token counts from the usage object in a provider's response.

Providers differ in what their counts include. `read_usage` normalizes the counts to OpenTelemetry's
conventions for generative AI: input includes cached tokens, and output includes reasoning.
"""

from collections.abc import Mapping
from typing import Any, Final, NamedTuple

import msgspec

from context_windows.messages.shapes import FormatError, object_or_empty

INPUT_FIELDS: dict[str, tuple[str, ...]] = {
    # OpenAI Chat Completions and compatible APIs. Gateways may also repeat Anthropic's fields.
    "prompt_tokens": (),
    "prompt_token_count": (),  # Gemini
    "promptTokenCount": (),  # Gemini over HTTP
    "prompt_eval_count": (),  # Ollama
    "inputTokens": ("cacheReadInputTokens", "cacheWriteInputTokens"),  # Bedrock; AI SDK
    # Anthropic; OpenAI Responses, LangChain
    "input_tokens": ("cache_creation_input_tokens", "cache_read_input_tokens"),
}
"""Maps each provider's field for input tokens to the cache fields that must be added to it to get
the size of the whole request."""

HOSTED_TOOL_FIELDS = (
    "server_tool_use",  # Anthropic
    "server_tool_use_details",  # OpenRouter
    "serverToolUsage",  # Bedrock
    *("toolUsePromptTokenCount", "tool_use_prompt_token_count"),  # Gemini
    *("num_server_side_tools_used", "num_sources_used"),  # xAI
    *("num_search_queries", "citation_tokens"),  # Perplexity
    *("connector_tokens", "connectors"),  # Mistral
)
"""Usage fields that contain a positive count if the provider itself ran a tool, such as web
search."""


_FURTHER_INPUT = ("tool_use_prompt_token_count", "toolUsePromptTokenCount")
"""Gemini's fields for the results of tools that it ran, which its input count excludes."""

_OUTPUT = (
    *("completion_tokens", "output_tokens", "outputTokens", "eval_count"),
    *("candidates_token_count", "candidatesTokenCount"),
)
_FURTHER_OUTPUT = ("thoughts_token_count", "thoughtsTokenCount")
"""Gemini's fields for reasoning tokens, which its output count excludes."""

_CACHE_READ = (
    "cache_read_tokens",  # the store; Pydantic AI
    "prompt_tokens_details.cached_tokens",  # OpenAI Chat Completions
    "input_tokens_details.cached_tokens",  # OpenAI Responses
    *("cache_read_input_tokens", "cacheReadInputTokens"),  # Anthropic; Bedrock
    *("cached_content_token_count", "cachedContentTokenCount"),  # Gemini
    *("inputTokenDetails.cacheReadTokens", "cachedInputTokens"),  # AI SDK
    "input_token_details.cache_read",  # LangChain
    *("prompt_cache_hit_tokens", "num_cached_tokens", "cached_tokens"),  # DeepSeek; Mistral; Kimi
)
_CACHE_WRITE = (
    "cache_write_tokens",
    *("prompt_tokens_details.cache_write_tokens", "input_tokens_details.cache_write_tokens"),
    *("cache_creation_input_tokens", "cacheWriteInputTokens"),
    "inputTokenDetails.cacheWriteTokens",
    "input_token_details.cache_creation",
)
_CACHE_WRITE_BY_LIFETIME = tuple(
    f"input_token_details.ephemeral_{lifetime}_input_tokens" for lifetime in ("5m", "1h")
)
"""The fields that LangChain's Anthropic package reports instead of `cache_creation`."""

_REASONING = (
    *("reasoning_tokens", "details.reasoning_tokens"),
    *("details.thinking_tokens", "details.thoughts_tokens"),
    *("completion_tokens_details.reasoning_tokens", "output_tokens_details.reasoning_tokens"),
    "output_tokens_details.thinking_tokens",  # Anthropic
    *_FURTHER_OUTPUT,
    *("outputTokenDetails.reasoningTokens", "reasoningTokens"),
    "output_token_details.reasoning",
)


class Usage(NamedTuple):
    """The token counts of one model response, with the same meaning for every provider."""

    input: int
    """All input tokens, including `cache_read` and `cache_write`."""
    output: int
    """All output tokens, including `reasoning`."""
    cache_read: int
    cache_write: int
    reasoning: int


def read_usage(usage: Mapping[str, Any]) -> Usage:
    """Read the token counts from any SDK's usage object. A missing or invalid count is read as
    0."""
    name = next((name for name in INPUT_FIELDS if usage.get(name) is not None), "")
    input_count = sum(_count(usage, each) for each in (name, *INPUT_FIELDS.get(name, ())))
    input_count += _count(usage, *_FURTHER_INPUT)
    output_count = _count(usage, *_OUTPUT) + _count(usage, *_FURTHER_OUTPUT)
    if name == "prompt_tokens":
        # For xAI and Gemini's OpenAI-compatible API, only the total includes reasoning tokens.
        output_count = max(output_count, _count(usage, "total_tokens") - input_count)
    by_lifetime = sum(_count(usage, path) for path in _CACHE_WRITE_BY_LIFETIME)
    cached = _count(usage, *_CACHE_READ), _count(usage, *_CACHE_WRITE) or by_lifetime
    found = [Usage(input_count, output_count, *cached, _count(usage, *_REASONING))]
    # Anthropic's counts leave out the steps in which the model summarized its input.
    steps = usage.get("iterations")
    for step in map(object_or_empty, steps if isinstance(steps, list) else ()):
        if step.get("type") == "compaction":
            found.append(read_usage(step))
    return Usage(*map(sum, zip(*found, strict=True)))


def _count(usage: Mapping[str, Any], *paths: str) -> int:
    """Return the first positive count found at one of the dotted `paths`, or 0."""
    for path in paths:
        outer, _, inner = path.partition(".")
        value = object_or_empty(usage.get(outer)).get(inner) if inner else usage.get(outer)
        if type(value) in (int, float) and value is not None and value >= 1:
            return int(value)
    return 0


def input_tokens(usage: Mapping[str, Any]) -> int:
    """Return the number of input tokens in a usage object, including cached tokens. Raises
    `FormatError` if that count is missing or invalid."""
    for name, cache_fields in INPUT_FIELDS.items():
        if usage.get(name) is not None:
            counts = [usage[name], *(usage.get(field) or 0 for field in cache_fields)]
            if all(type(count) is int and count >= 0 for count in counts):
                return sum(counts)
            break
    raise FormatError("usage needs the input tokens that the provider counted.", "usage")


def is_summed(usage: Mapping[str, Any]) -> bool:
    """Whether a usage object adds up several model calls, so that its input count is larger than
    the request.

    That happens if the provider ran a tool or compacted the input while answering, or if an agent
    framework added up several requests.
    """
    iterations, requests = usage.get("iterations"), usage.get("requests")
    if isinstance(iterations, list) and len(iterations) > 1:
        return True
    if type(requests) is int and requests > 1:
        return True
    if any(_has_count(usage.get(name)) for name in HOSTED_TOOL_FIELDS):
        return True
    raw = object_or_empty(usage.get("raw"))  # The AI SDK keeps the provider's own usage there.
    return bool(raw) and is_summed(raw)


OLLAMA_FINGERPRINT: Final = "fp_ollama"


def read_fingerprint(usage: Mapping[str, Any]) -> str:
    """Return the `system_fingerprint` that has come with a usage object, or an empty string. It
    names the server's software. Ollama's own API has none, but its own name for the count."""
    if "prompt_eval_count" in usage:
        return OLLAMA_FINGERPRINT
    fingerprint = usage.get("system_fingerprint")
    return fingerprint[:MODEL_CHARACTERS_MAX] if isinstance(fingerprint, str) else ""


def _has_count(value: Any) -> bool:
    counts = value.values() if isinstance(value, dict) else [value]
    return any(type(count) is int and count > 0 for count in counts)


COUNT_MAX: Final = 1_000_000_000
"""The maximum for each token count of one message. The sum over a history then fits in 63 bits."""


MODEL_CHARACTERS_MAX: Final = 256
"""The length to which a model's name is truncated in `TokenUsage`."""


UNKNOWN_MODEL: Final = "unknown"
"""The model name under which usage is recorded if no model is named."""


class TokenUsage(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """A model's token counts for one response, or summed over several responses. The counts have
    the same meaning for every provider."""

    model: str
    """The name of the model that used the tokens. If the client named none, it is empty at first,
    and is filled in before the message is stored."""
    input_tokens: int = 0
    """All tokens that the model read, including cached tokens."""
    output_tokens: int = 0
    """All tokens that the model wrote, including reasoning."""
    cache_read_tokens: int = 0
    cache_write_tokens: int = 0
    reasoning_tokens: int = 0

    @property
    def counts(self) -> tuple[int, ...]:
        return msgspec.structs.astuple(self)[1:]

    def as_json(self) -> bytes:
        """Encode the counts as the JSON of a stored message's `usage` field."""
        return msgspec.json.encode(msgspec.structs.asdict(self))
