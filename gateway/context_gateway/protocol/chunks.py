"""Parses the token usage that a Chat Completions server reports."""

import msgspec

from context_gateway.protocol.errors import Json


class Details(msgspec.Struct):
    cached_tokens: int | None = None
    reasoning_tokens: int | None = None


class Usage(msgspec.Struct):
    prompt_tokens: int = 0
    completion_tokens: int = 0
    prompt_tokens_details: Details | None = None
    completion_tokens_details: Details | None = None

    def as_response(self) -> Json:
        """Return the usage with the field names of the Responses API."""
        cached = (self.prompt_tokens_details or Details()).cached_tokens
        thought = (self.completion_tokens_details or Details()).reasoning_tokens
        return {
            "input_tokens": self.prompt_tokens,
            "input_tokens_details": {"cached_tokens": cached or 0, "cache_write_tokens": 0},
            "output_tokens": self.completion_tokens,
            "output_tokens_details": {"reasoning_tokens": thought or 0},
            "total_tokens": self.prompt_tokens + self.completion_tokens,
        }


def read_usage(given: Json | None) -> Usage | None:
    try:
        return msgspec.convert(given, Usage)
    except msgspec.ValidationError:
        return None
