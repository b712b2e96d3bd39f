"""What a server of Chat Completions sends: the chunks of a stream, its errors and its models."""

import re
from typing import Any

import msgspec

from context_gateway.protocol.errors import Json, Overflow

_LIMIT = re.compile(
    r"(?:maximum context length is|available context size \(|context length is only|tokens >)"
    r" ?(\d+)"
)
_PROMPT = re.compile(
    r"(\d+) (?:in the messages|input tokens)|(?:resulted in|too long:|request \() ?(\d+) tokens"
)
_OVERFLOWS = ("exceed_context_size_error", "context_length_exceeded", "ContextWindowExceededError")
_LIMIT_NAMES = ("max_model_len", "max_input_tokens", "context_length", "context_window")
"""In a list of models: those of vLLM and SGLang, LiteLLM, OpenRouter, and Groq."""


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


def error_text(body: Any) -> str:
    """The message in the body of an error, or in its member `error`."""
    while isinstance(body, dict) and (inner := body.get("error") or body.get("message")):
        body = inner
    return str(body)


def as_overflow(body: Any) -> Overflow | None:
    """The error, if it says that the input is too long. It has the sizes that the server names."""
    error = body.get("error", body) if isinstance(body, dict) else {}
    fields, text = error if isinstance(error, dict) else {}, error_text(body)
    limit, prompt = _LIMIT.search(text), _PROMPT.search(text)
    if not limit and not any(name in str(body) for name in _OVERFLOWS):
        return None
    return Overflow(
        'Send less, or let the gateway fit it with truncation "auto".',
        _count(fields.get("n_ctx")) or (int(limit[1]) if limit else None),
        _count(fields.get("n_prompt_tokens")) or (int(prompt[1] or prompt[2]) if prompt else None),
    )


def listed_limit(models: list[Json], name: str) -> int | None:
    """The context length that a list of models gives for one, in tokens. llama-server has one
    model, and takes any name for it."""
    for model in models:
        meta = model.get("meta")
        own = _count(meta.get("n_ctx")) if isinstance(meta, dict) else None
        if model.get("id") == name or (own and len(models) == 1):
            return own or next(filter(None, [_count(model.get(at)) for at in _LIMIT_NAMES]), None)
    return None


def _count(value: object) -> int | None:
    return value if isinstance(value, int) and value > 0 else None
