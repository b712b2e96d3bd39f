"""What a server of Chat Completions sends: the chunks of a stream."""

from typing import Any

import msgspec

from context_gateway.protocol.errors import Json


class Function(msgspec.Struct):
    name: str | None = None
    arguments: str | Json | None = None


class Call(msgspec.Struct):
    index: int | None = None
    id: str | None = None
    function: Function | None = None


class Delta(msgspec.Struct):
    content: str | None = None
    refusal: str | None = None
    reasoning_content: str | None = None
    reasoning: str | None = None
    """Ollama's name."""
    tool_calls: list[Call] | None = None


class Logprobs(msgspec.Struct):
    content: list[Json] | None = None


class Choice(msgspec.Struct):
    delta: Delta | None = None
    logprobs: Logprobs | None = None
    finish_reason: str | None = None


class Details(msgspec.Struct):
    cached_tokens: int | None = None
    reasoning_tokens: int | None = None


class Usage(msgspec.Struct):
    prompt_tokens: int = 0
    completion_tokens: int = 0
    prompt_tokens_details: Details | None = None
    completion_tokens_details: Details | None = None

    def as_response(self) -> Json:
        """With the names of the Responses API."""
        cached = (self.prompt_tokens_details or Details()).cached_tokens
        thought = (self.completion_tokens_details or Details()).reasoning_tokens
        return {
            "input_tokens": self.prompt_tokens,
            "input_tokens_details": {"cached_tokens": cached or 0, "cache_write_tokens": 0},
            "output_tokens": self.completion_tokens,
            "output_tokens_details": {"reasoning_tokens": thought or 0},
            "total_tokens": self.prompt_tokens + self.completion_tokens,
        }


class Chunk(msgspec.Struct):
    choices: list[Choice] | None = None
    usage: Usage | None = None
    error: Any = None
