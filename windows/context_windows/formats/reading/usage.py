"""Reads what a provider counted for a request, from the usage in its answer.

Providers differ in what their counts include. `read_usage` gives them one meaning, that of
OpenTelemetry's conventions for generative AI: the input includes the cache, and the output includes
the reasoning.
"""

from collections.abc import Mapping
from typing import Any, Final, NamedTuple

import msgspec

from context_windows.messages.shapes import FormatError, object_or_empty

INPUT_FIELDS: dict[str, tuple[str, ...]] = {
    # OpenAI Chat Completions and its followers. Gateways repeat Anthropic's fields beside it.
    "prompt_tokens": (),
    "prompt_token_count": (),  # Gemini
    "promptTokenCount": (),  # Gemini over HTTP
    "prompt_eval_count": (),  # Ollama
    "inputTokens": ("cacheReadInputTokens", "cacheWriteInputTokens"),  # Bedrock; AI SDK
    # Anthropic; OpenAI Responses, LangChain
    "input_tokens": ("cache_creation_input_tokens", "cache_read_input_tokens"),
}
"""The fields with the tokens of the request, and those of the cache that each leaves out."""

HOSTED_TOOL_FIELDS = (
    "server_tool_use",  # Anthropic
    "server_tool_use_details",  # OpenRouter
    "serverToolUsage",  # Bedrock
    *("toolUsePromptTokenCount", "tool_use_prompt_token_count"),  # Gemini
    *("num_server_side_tools_used", "num_sources_used"),  # xAI
    *("num_search_queries", "citation_tokens"),  # Perplexity
    *("connector_tokens", "connectors"),  # Mistral
)
"""Fields with a number above 0 if the provider ran a tool."""


_FURTHER_INPUT = ("tool_use_prompt_token_count", "toolUsePromptTokenCount")
"""Gemini's results of the tools that it ran."""

_OUTPUT = (
    *("completion_tokens", "output_tokens", "outputTokens", "eval_count"),
    *("candidates_token_count", "candidatesTokenCount"),
)
_FURTHER_OUTPUT = ("thoughts_token_count", "thoughtsTokenCount")
"""Gemini's reasoning."""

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
"""LangChain's package for Anthropic has these in place of `cache_creation`."""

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
    """The tokens of one response."""

    input: int
    """With `cache_read` and `cache_write`."""
    output: int
    """With `reasoning`."""
    cache_read: int
    cache_write: int
    reasoning: int


def read_usage(usage: Mapping[str, Any]) -> Usage:
    """The counts in the usage of any SDK. One that is missing or is no count is 0."""
    name = next((name for name in INPUT_FIELDS if usage.get(name) is not None), "")
    input_count = sum(_count(usage, each) for each in (name, *INPUT_FIELDS.get(name, ())))
    input_count += _count(usage, *_FURTHER_INPUT)
    output_count = _count(usage, *_OUTPUT) + _count(usage, *_FURTHER_OUTPUT)
    if name == "prompt_tokens":
        # With xAI, and with Gemini behind this API, only the total includes the reasoning.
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
    """The first count above 0 at one of the paths; 0 if there is none."""
    for path in paths:
        outer, _, inner = path.partition(".")
        value = object_or_empty(usage.get(outer)).get(inner) if inner else usage.get(outer)
        if type(value) in (int, float) and value is not None and value >= 1:
            return int(value)
    return 0


def input_tokens(usage: Mapping[str, Any]) -> int:
    """The tokens of the request. Raises `FormatError`."""
    for name, cache_fields in INPUT_FIELDS.items():
        if usage.get(name) is not None:
            counts = [usage[name], *(usage.get(field) or 0 for field in cache_fields)]
            if all(type(count) is int and count >= 0 for count in counts):
                return sum(counts)
            break
    raise FormatError("usage needs the input tokens that the provider counted.", "usage")


def is_summed(usage: Mapping[str, Any]) -> bool:
    """Whether the usage says that the model read more than the request, or read it more than once:
    the provider ran a tool or compacted, or an agent framework added up its requests."""
    iterations, requests = usage.get("iterations"), usage.get("requests")
    if isinstance(iterations, list) and len(iterations) > 1:
        return True
    if type(requests) is int and requests > 1:
        return True
    if any(_has_count(usage.get(name)) for name in HOSTED_TOOL_FIELDS):
        return True
    raw = object_or_empty(usage.get("raw"))  # The AI SDK keeps the provider's own usage there.
    return bool(raw) and is_summed(raw)


def _has_count(value: Any) -> bool:
    counts = value.values() if isinstance(value, dict) else [value]
    return any(type(count) is int and count > 0 for count in counts)


COUNT_MAX: Final = 1_000_000_000
"""Maximum of each count of one message. The sum over a whole history then fits in 63 bits."""


MODEL_CHARACTERS_MAX: Final = 256


UNKNOWN_MODEL: Final = "unknown"


class TokenUsage(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The counts of one response, or a sum of them. They mean the same for every provider."""

    model: str
    """Empty until the message is prepared, if the client did not name it."""
    input_tokens: int = 0
    """All that the model read, with the tokens of the cache."""
    output_tokens: int = 0
    """All that it wrote, with its reasoning."""
    cache_read_tokens: int = 0
    cache_write_tokens: int = 0
    reasoning_tokens: int = 0

    @property
    def counts(self) -> tuple[int, ...]:
        return msgspec.structs.astuple(self)[1:]

    def as_json(self) -> bytes:
        """The `usage` of a stored message."""
        return msgspec.json.encode(msgspec.structs.asdict(self))
