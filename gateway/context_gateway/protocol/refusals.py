"""Reads what a server of Chat Completions says about its limits: in errors, and in its models.

Each server has its own words for a prompt that is too long. These patterns only save a guess: any
other 400 also gets a second try (`limits`).
"""

import re
from typing import Any

from context_gateway.protocol.errors import Json, Overflow

_TOO_LONG = re.compile(
    r"(?:prompt|input|request|messages)s? (?:is |are )?too (?:long|large)|too many tokens"
    r"|context[ _]?(?:length|size|window)[ _]?exceeded|exceed\w{0,40}.{0,40}(?:context|token limit)"
    r"|maximum (?:context|prompt|model) length|(?:greater|longer) than.{0,20} context length"
    r"|context window exceeds|token count.{0,20} exceeds|reduce the length",
    re.IGNORECASE,
)
_LIMIT = re.compile(
    r"(?:maximum (?:context|prompt|model) length (?:is|of)|context (?:size|length) \(|tokens >"
    r"|context length is only|tokens allowed \(|model token limit:) ?(\d{1,9})"
)
_PROMPT = re.compile(
    r"(\d{1,9}) (?:in the messages|input tokens)|input token count \((\d{1,9})"
    r"|(?:resulted in|too long:|request \(|input \(|request contains) ?(\d{1,9}) tokens"
)
_IMAGES = re.compile(r"(?:at most|more than|maximum of|up to|only) (\d{1,4}) image", re.IGNORECASE)
_LIMIT_NAMES = ("max_model_len", "max_input_tokens", "context_length", "context_window")
"""In a list of models: those of vLLM and SGLang, LiteLLM, OpenRouter, and Groq."""

TEXT_CHARS_MAX = 2_000
"""How much of an error is read. Some servers quote the whole request."""


def error_text(body: Any) -> str:
    """The message in the body of an error, or in its member `error`."""
    while isinstance(body, dict) and (inner := body.get("error") or body.get("message")):
        body = inner
    return str(body)[:TEXT_CHARS_MAX]


def as_overflow(body: Any) -> Overflow | None:
    """The error, if it says that the input is too long. It has the sizes that the server names."""
    error = body.get("error", body) if isinstance(body, dict) else {}
    fields, text = error if isinstance(error, dict) else {}, error_text(body)
    limit, prompt = _LIMIT.search(text), _PROMPT.search(text)
    if not limit and not _TOO_LONG.search(f"{text} {fields.get('code')} {fields.get('type')}"):
        return None
    return Overflow(
        "Shorten the instructions, the tools or the last message, and leave truncation at auto.",
        _count(fields.get("n_ctx")) or (int(limit[1]) if limit else None),
        _count(fields.get("n_prompt_tokens")) or (int(max(prompt.groups(""))) if prompt else None),
    )


def images_allowed(text: str) -> int | None:
    """The number of images to try after an error with this text; None if it is not about them."""
    if named := _IMAGES.search(text):
        return int(named[1])
    return 1 if re.search("image|picture", text, re.IGNORECASE) else None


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
