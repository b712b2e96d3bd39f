"""Reads what a model's server has said against a request. Each server has its own words."""

import json
import re
from contextlib import suppress
from typing import Any, Literal, NamedTuple

_TOO_LONG = re.compile(
    r"(?:prompt|input|request|messages)s? (?:is |are )?too (?:long|large)|too many tokens"
    r"|context[ _]?(?:length|size|window)[ _]?exceeded|tokens_limit_reached"
    r"|exceed\w{0,40}.{0,40}(?:context(?! deadline| cancel)|token limit)"
    r"|maximum (?:context|prompt|model) length|(?:greater|longer) than.{0,20} context length"
    r"|context window (?:exceeds|is full)|token count.{0,20} exceeds|reduce the length"
    r"|prompt exceeds max",
    re.IGNORECASE,
)
_LIMIT = re.compile(
    r"(?:maximum (?:context|prompt|model) length (?:is|of)|context (?:size|length) \(|tokens >"
    r"|context length is only|tokens allowed \(?|model token limit:|context limit: \d+ \+ \d+ >"
    r"|\d but model only supports up to"  # Vertex
    r"|tokens \+ `?max_new_tokens`? must be <=|inputs`? must have less than"  # TGI
    r"|Range of input length should be \[1,"  # DashScope
    r"|Max size:(?= \d+ tokens)"  # GitHub Models
    r") ?(\d{1,9})"
)
_PROMPT = re.compile(
    r"(\d{1,9}) (?:in the messages|input tokens|of text input)"
    r"|(?:input token count (?:\(|is )|Given: |context limit: )(\d{1,9})"
    r"|(?:resulted in|too long:|request \(|input \(|request contains) ?(\d{1,9}) tokens"
)
_ABOVE_RATE = re.compile(r"Request too large.{0,300}?Limit:? (\d{1,9}), Requested:? (\d{1,9})")
"""OpenAI's 429 and Groq's 413 for one request that is larger than a whole minute's allowance."""
_RATE = re.compile(r"rate.limit|throttl|please wait|quota|too many requests", re.IGNORECASE)
_CEILING = re.compile(
    r"(?<!and .)(?<!and )max_\w{0,12}tokens\W{0,3}(?:\d+\W{0,2})?(?:exceeds|is too|cannot|must)"
)
_PARAMETER = re.compile(
    r"(?:unsupported|unrecognized|unknown|missing required) (?:request )?"
    r"(?:parameter|value|argument|name|field|model)|extra inputs are not permitted"
    r"|api[ _]?key|credit balance|billing|model.{0,80}(?:not found|does not exist)"
    r"|\b(?:temperature|top_[pk]|max_\w{0,12}tokens|tool_choice|response_format|tools[.\[]\d)",
    re.IGNORECASE,
)
_CONTENT_FIELDS = "messages", "input", "prompt", "contents", "url", "image", "file"
_FILTERED = re.compile(
    r"moderat|flagged|filtered|content.(?:filter|policy|management)|usage polic|invalid_prompt"
    r"|inappropriate content|data_?inspection|content exists risk",
    re.IGNORECASE,
)
_FILTER_REASON = re.compile(
    r"content.filter(?:ed)?|refusal|(?:image_)?(?:safety|prohibited_content)|blocklist|spii"
    r"|model_armor|jailbreak|guardrail_intervened|sensitive|error_toxic",
    re.IGNORECASE,
)
"""The finish reasons with which a provider ends a response for its content."""
_FILE = re.compile(r"image|\bfile|\burl|download|\bpdf|document\b|audio|video", re.IGNORECASE)
_EXPIRED_FILE = re.compile(r"permission to access the File ([\w-]+)")
"""Gemini's 403 for an upload, which it keeps for two days."""
_TIMEOUT = re.compile(r"time[d ]{0,2}out", re.IGNORECASE)
_LINK = re.compile(r"""(?:for url:? .?)?https?://[^\s"'\\]+""")

_STATED_STATUS = re.compile(
    r"(?:^(?:\w*Error: )?|(?:status[ _]?(?:code)?|error code|HTTP)\W{1,4})([45]\d\d)\b",
    re.IGNORECASE,
)
_INVALID = re.compile(r"invalid_(?:request|prompt|argument)|image_|_image", re.IGNORECASE)
"""The codes of errors that would have the status 400 outside a stream."""
_QUOTED_PARAM = re.compile(r"""["']param["']: ?["']([^"']+)""")
_MODEL_NAME = re.compile(r"model_name: \S+")
"""Pydantic AI puts this before each error."""

TEXT_CHARS_MAX = 2_000
"""The maximum number of characters read from a model server's error message. Some servers include
the whole request in the message."""

Reason = Literal["tokens", "bytes", "filter", "file", "unknown"]
"""What in a request's messages is refused: their size in tokens or in bytes, their meaning, or a
file. With `unknown`, the error may as well be about something else."""


class TooLong(NamedTuple):
    """The sizes that an error states, in the model's own tokens."""

    limit: int | None
    prompt_tokens: int | None


class Reading(NamedTuple):
    """What an error means."""

    status: int
    """The HTTP status. For an error inside a stream, the one that it states, or else 200."""
    reason: Reason | None
    """None if other messages would not help, as for a key, a rate or a parameter."""
    sizes: TooLong | None
    """Set for the reasons `tokens` and `bytes`."""
    text: str

    @property
    def is_timeout(self) -> bool:
        return bool(_TIMEOUT.search(_LINK.sub("", self.text)))

    def names(self, link: str) -> bool:
        """Whether the error is about the file with this URL or id."""
        if expired := _EXPIRED_FILE.search(self.text):
            return link.rpartition("/")[2] == expired[1]
        if link not in self.text:
            return False
        return bool(re.search(re.escape(link) + r"(?![\w/%=&-]|[.?]\w)", self.text))


def read_refusal(status: int, text: str) -> Reading:
    """Read the body of an error response. With the status 200, `text` is an event of the stream,
    the text of an exception that a framework has caught, or `{"finish_reason": …}`."""
    error = _parsed(_decoded(text))
    status = error.status if status == 200 else status
    if sizes := _sizes(status, error):
        is_about_ceiling = not error.is_about_messages or _CEILING.search(error.words)
        if status in (401, 402) or status >= 500 or (is_about_ceiling and not sizes.prompt_tokens):
            return Reading(status, None, None, error.text)
        reason: Reason | None = "bytes" if status == 413 and not sizes.limit else "tokens"
    else:
        reason = _other_reason(status, error)
        sizes = TooLong(None, None) if reason == "bytes" else None
    return Reading(status, reason, sizes, error.text)


def error_text(body: Any) -> str:
    """Extract the message from an error response body, looking inside nested `error` and `message`
    fields. The result is truncated to `TEXT_CHARS_MAX` characters."""
    while isinstance(body, dict) and (inner := body.get("error") or body.get("message")):
        body = inner
    return str(body)[:TEXT_CHARS_MAX]


def too_long(status: int, body: Any) -> TooLong | None:
    """Return the sizes if an error says that the input is too long, and otherwise None."""
    return _sizes(status, _parsed(body))


class _Error(NamedTuple):
    fields: dict[str, Any]
    text: str
    words: str
    """The text and the error's codes, without links. A link may have any word."""

    @property
    def status(self) -> int:
        """The status that an error inside a stream states or implies, or else 200."""
        for name in "code", "status", "status_code", "statusCode":
            if re.fullmatch(r"[45]\d\d", stated := str(self.fields.get(name))):
                return int(stated)
        if found := _STATED_STATUS.search(self.text):
            return int(found[1])
        return 400 if _INVALID.search(_codes(self.fields)) else 200

    @property
    def is_about_messages(self) -> bool:
        """False if it names another parameter."""
        quoted = _QUOTED_PARAM.search(self.text)
        param = self.fields.get("param") or (quoted and quoted[1])
        return not isinstance(param, str) or param.startswith(_CONTENT_FIELDS)


def _decoded(text: str) -> Any:
    with suppress(ValueError, RecursionError):
        return json.loads(text)
    return text


def _parsed(body: Any) -> _Error:
    if isinstance(body, list) and body:  # Google's streams are arrays.
        body = body[0]
    if isinstance(body, dict) and isinstance(body.get("response"), dict):  # `response.failed`
        body = body["response"]
    inner = body.get("error") if isinstance(body, dict) else None
    fields = inner if isinstance(inner, dict) else body if isinstance(body, dict) else {}
    text = "" if "finish_reason" in fields else error_text(body)
    # OpenRouter and the AI SDK have the provider's own error in a field.
    metadata = fields.get("metadata")
    raw = metadata.get("raw") if isinstance(metadata, dict) else fields.get("responseBody")
    if raw:
        text = f"{text} {raw}"[:TEXT_CHARS_MAX]
    words = _MODEL_NAME.sub("", _LINK.sub("", text))
    return _Error(fields, text, f"{words} {_codes(fields)}")


def _codes(fields: dict[str, Any]) -> str:
    return f"{fields.get('code')} {fields.get('type')}"[:TEXT_CHARS_MAX]


def _sizes(status: int, error: _Error) -> TooLong | None:
    fields, words = error.fields, error.words
    if above := _ABOVE_RATE.search(words):
        return TooLong(int(above[1]), int(above[2]))
    if status == 429 or _RATE.search(words):  # Waiting helps, even if there are too many tokens.
        return None
    limit, prompt = _LIMIT.search(words), _PROMPT.search(words)
    if not limit and not _TOO_LONG.search(words):
        return None
    return TooLong(
        _count(fields.get("n_ctx")) or (int(limit[1]) if limit else None),
        _count(fields.get("n_prompt_tokens")) or (int(max(prompt.groups(""))) if prompt else None),
    )


def _other_reason(status: int, error: _Error) -> Reason | None:
    # ADK passes a finish reason on as the code of an error.
    finish_reason = str(error.fields.get("finish_reason") or error.fields.get("code"))
    if status == 200 and _FILTER_REASON.fullmatch(finish_reason):
        return "filter"
    if status == 200 and finish_reason == "OTHER":  # Gemini blocks some prompts without a reason.
        return "unknown"
    if _RATE.search(error.words):
        return None
    if status == 413:
        return "bytes"
    if status == 403 and _EXPIRED_FILE.search(error.text):
        return "file"
    is_about_parameter = not error.is_about_messages or _PARAMETER.search(error.words)
    if status in (200, 400, 403, 422) and _FILTERED.search(error.words):
        return None if is_about_parameter else "filter"
    if status not in (400, 422) or is_about_parameter:
        return None
    return "file" if _FILE.search(error.words) else "unknown"


def _count(value: object) -> int | None:
    return value if isinstance(value, int) and value > 0 else None
