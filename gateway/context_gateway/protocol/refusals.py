"""Extracts a model's limits from a Chat Completions server's errors and its list of models.

The library recognizes the known wordings of "prompt too long". After any other error with status
400, the gateway has to guess a smaller prompt size.
"""

import re
from typing import Any

from context_gateway.protocol.errors import Json, Overflow
from context_windows.refusals import error_text, too_long

_IMAGES = re.compile(r"(?:at most|more than|maximum of|up to|only) (\d{1,4}) image", re.IGNORECASE)
_CEILING = re.compile(
    r"max_\w{0,12}tokens.{0,60}(?:too (?:large|high)|less than|at most|range|exceed|greater than"
    r"|should be|[<>])",
    re.IGNORECASE,
)
_CONTEXT_FULL = "Context size has been exceeded"
_CONTEXT_FULL_EVENT = re.compile(
    rb'data: \{"error":[^\n]{0,100}"message": ?"%b' % _CONTEXT_FULL.encode()
)
_LIMIT_NAMES = ("max_model_len", "max_input_tokens", "context_length", "context_window")
"""The field names under which servers report a model's context length in `/v1/models`:
`max_model_len` (vLLM, SGLang), `max_input_tokens` (LiteLLM), `context_length` (OpenRouter) and
`context_window` (Groq)."""

CEILING_MIN, GUESSED_CEILING_MIN = 512, 2_000
"""The lowest `max_tokens` for a retry: `CEILING_MIN` if the server's error names that number, and
otherwise `GUESSED_CEILING_MIN`."""


def as_overflow(status: int, body: Any) -> Overflow | None:
    """Return an `Overflow` if the error says that the input is too long, and otherwise None."""
    if (found := too_long(status, body)) is None:
        return None
    advice = (
        "Shorten the instructions, the tools or the last message, and leave truncation at auto."
    )
    return Overflow(advice, found.limit, found.prompt_tokens)


def is_context_full(status: int, body: Any) -> bool:
    """Whether this is llama-server's error for concurrent calls that do not fit together. Other
    errors may quote a caller's text, so the message must begin with these words."""
    return status >= 500 and error_text(body).startswith(_CONTEXT_FULL)


def context_full_at(data: bytes) -> int | None:
    """Return the offset at which that error begins in a fragment of a stream, or None."""
    return found.start() if (found := _CONTEXT_FULL_EVENT.search(data)) else None


def ceiling_allowed(text: str, refused: int | None) -> int | None:
    """Return the `max_tokens` for a retry after the error message `text`, or None if the error does
    not say that `refused` is too high. It is the next lower number in the text, or else a guess."""
    if not (refused and _CEILING.search(text)):
        return None
    numbers = map(int, re.findall(r"\b\d{3,9}\b", text))
    guess = refused // 4 if refused // 4 >= GUESSED_CEILING_MIN else None
    return max((each for each in numbers if CEILING_MIN <= each < refused), default=guess)


def images_allowed(text: str) -> int | None:
    """Return how many images to send in a retry after the error message `text`, or None if the
    error is not about images."""
    if named := _IMAGES.search(text):
        return int(named[1])
    return 1 if re.search("image|picture", text, re.IGNORECASE) else None


def listed_limit(models: list[Json], name: str) -> int | None:
    """Return the context length in tokens that a `/v1/models` list gives for the model `name`, or
    None. For llama-server any name matches, because it serves its single model under every name."""
    for model in models:
        meta = model.get("meta")
        own = _count(meta.get("n_ctx")) if isinstance(meta, dict) else None
        if model.get("id") == name or (own and len(models) == 1):
            return own or next(filter(None, [_count(model.get(at)) for at in _LIMIT_NAMES]), None)
    return None


def _count(value: object) -> int | None:
    return value if isinstance(value, int) and value > 0 else None
