"""Reads what a model's server has said against a request. Each server has its own words."""

import re
from typing import Any, NamedTuple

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
_ABOVE_RATE = re.compile(r"Request too large.{0,300}?Limit:? (\d{1,9}), Requested:? (\d{1,9})")
"""OpenAI's 429 and Groq's 413 for one request that is larger than a whole minute's allowance."""
_RATE = re.compile(r"rate.limit|throttl|please wait", re.IGNORECASE)
_PARAMETER = re.compile(
    r"(?:unsupported|unrecognized|unknown|missing required) (?:request )?"
    r"(?:parameter|value|argument|name|field|model)|extra inputs are not permitted"
    r"|api[ _]?key|credit balance|billing|model.{0,80}(?:not found|does not exist)"
    r"|\b(?:temperature|top_[pk]|max_\w{0,12}tokens|tool_choice|response_format|tools[.\[]\d)",
    re.IGNORECASE,
)
_CONTENT_FIELDS = "messages", "input", "prompt", "contents", "url", "image", "file"
_MODERATED = re.compile(r"moderat|flagged|content.(?:filter|policy)", re.IGNORECASE)
_MEDIA = re.compile(r"image|\bfile|\burl|download|\bpdf|document|audio|video", re.IGNORECASE)

TEXT_CHARS_MAX = 2_000
"""The maximum number of characters read from a model server's error message. Some servers include
the whole request in the message."""


class TooLong(NamedTuple):
    """The sizes that an error states, in the model's own tokens."""

    limit: int | None
    prompt_tokens: int | None


def error_text(body: Any) -> str:
    """Extract the message from an error response body, looking inside nested `error` and `message`
    fields. The result is truncated to `TEXT_CHARS_MAX` characters."""
    while isinstance(body, dict) and (inner := body.get("error") or body.get("message")):
        body = inner
    return str(body)[:TEXT_CHARS_MAX]


def too_long(status: int, body: Any) -> TooLong | None:
    """Return the sizes if an error says that the input is too long, and otherwise None."""
    fields, text = _fields(body), error_text(body)
    if above := _ABOVE_RATE.search(text):
        return TooLong(int(above[1]), int(above[2]))
    if status == 429 or _RATE.search(text):  # Waiting helps, even if there are too many tokens.
        return None
    limit, prompt = _LIMIT.search(text), _PROMPT.search(text)
    if not limit and not _TOO_LONG.search(f"{text} {fields.get('code')} {fields.get('type')}"):
        return None
    return TooLong(
        _count(fields.get("n_ctx")) or (int(limit[1]) if limit else None),
        _count(fields.get("n_prompt_tokens")) or (int(max(prompt.groups(""))) if prompt else None),
    )


def may_be_about_content(status: int, body: Any) -> bool:
    """Whether a message of the request may be the cause, and not its key, rate or parameters."""
    fields, text = _fields(body), error_text(body)
    if _MODERATED.search(f"{text} {fields.get('code')}"):
        return status in (200, 400, 403, 422)
    param = fields.get("param")
    if isinstance(param, str) and param and not param.startswith(_CONTENT_FIELDS):
        return False
    return status in (400, 422) and not _PARAMETER.search(text)


def is_about_media(body: Any) -> bool:
    """Whether an error speaks of a file or its link."""
    return bool(_MEDIA.search(f"{error_text(body)} {_fields(body).get('code')}"))


def _fields(body: Any) -> dict[str, Any]:
    error = body.get("error", body) if isinstance(body, dict) else {}
    return error if isinstance(error, dict) else {}


def _count(value: object) -> int | None:
    return value if isinstance(value, int) and value > 0 else None
