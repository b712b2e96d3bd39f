"""Reads what a model's server has said against a request. Each server has its own words."""

import json
import re
from contextlib import suppress
from typing import Any, Literal, NamedTuple

_TOO_LONG = re.compile(
    r"(?:prompt|input|request|messages|conversation)s? (?:\(\d+ tokens\) )?(?:is |are )?too"
    r" (?:long|large)|too many (?:input |total )?(?:tokens|messages)"
    r"|(?:context[ _]?(?:length|size|window)|token[ _]limit|input tokens)[ _]?exceeded"
    r"|tokens_limit_reached|exceed\w{0,40}.{0,40}(?:context(?! deadline| cancel)|token limit)"
    r"|(?:(?:input|prompt) (?:length|size|tokens)|token count).{0,30} exceed"
    r"|maximum (?:context|prompt|model) length|(?:great|long|larg)er than.{0,20} context"
    r"|context window (?:exceeds|is full)|reduce the length|prompt exceeds max"
    r"|(?:input|prompt).{0,30}(?:\+| and| plus) .?max_\w{0,12}tokens"
    r"|more than max tokens allowed|range of input length|prompt ?超长"
    r"|'(?:messages|input)': array too long",
    re.IGNORECASE,
)
_LIMIT = re.compile(
    r"(?:maximum (?:context|prompt|model) length (?:is|of)|context (?:size|length) \(|tokens >"
    r"|context length is only|tokens allowed \(?|model token limit:|context limit: \d+ \+ \d+ >"
    r"|\d but model only supports up to"  # Vertex
    r"|tokens \+ `?max_new_tokens`? must be <=|inputs`? must have less than"  # TGI
    r"|Range of input length should be \[1,"  # DashScope
    r"|Max size:(?= \d+ tokens)"  # GitHub Models
    r"|token count of \d+ exceeds the limit of"  # GitHub Copilot
    r"|tokens\) exceeds the maximum allowed length \("  # SGLang
    r"|maximum (?:allowed )?input length(?: of)?"  # DeepInfra, OpenRouter
    r"|too large for model with(?= \d+ maximum context)"  # Mistral
    r"|configured (?:context size is|limit of)(?= \d+ tokens)"
    r") ?(\d{1,9})"
)
_PROMPT = re.compile(
    r"(\d{1,9}) (?:in the messages|in your prompt|input tokens|of text input|tokens from the input)"
    r"|(?:input token count (?:\(|is )|Given: |context limit: |[Ii]nput length \(?|count of )"
    r"(\d{1,9})"
    r"|(?:resulted in|too long:|request \(|input \(|(?:request|Prompt) (?:contains|has)) ?"
    r"(\d{1,9}) tokens"
)
_ANSWER = re.compile(
    r"(\d{1,9}) (?:(?:tokens )?(?:in|for) the (?:completion|output)|output tokens|`max_new_tokens)"
    r"|(?:context limit: \d+ \+ |tokens'? is too large: )(\d{1,9})"
)
_THOUSANDS = re.compile(r"(?<=\d),(?=\d{3}\b)")
_ABOVE_RATE = re.compile(r"Request too large.{0,300}?Limit:? (\d{1,9}), Requested:? (\d{1,9})")
"""OpenAI's 429 and Groq's 413 for one request that is larger than a whole minute's allowance."""
_RATE = re.compile(r"rate.limit|throttl|please wait|quota|too many requests", re.IGNORECASE)
_CEILING = re.compile(
    r"(?<!and .)(?<!and )max_\w{0,12}tokens\W{0,3}(?:\d+\W{0,2})?(?:exceeds|is too|cannot|must)"
)
_PARAMETER = re.compile(
    r"(?:unsupported|unrecognized|unknown|missing required) (?:request )?"
    r"(?:parameter|value|argument|name|field|model)|extra inputs are not permitted"
    r"|billing|model.{0,80}(?:not found|does not exist)"
    r"|\b(?:temperature|top_[pk]|max_\w{0,12}tokens|tool_choice|response_format|tools[.\[]\d)",
    re.IGNORECASE,
)
_KEY = re.compile(r"api[ _]?key|credit balance", re.IGNORECASE)
_INPUT = re.compile(
    r"\b(?:input|text|prompt|request|payload|conversation|message|document)s?\b", re.IGNORECASE
)
_SIZE = re.compile(r"\b(?:tokens?|length|size|fits?|short\w*|long|large|big)\b", re.IGNORECASE)
_PERIOD = re.compile(r"rate.?limit|per (?:sec|min|hour|day|month)|\b[TR]P[MD]\b", re.IGNORECASE)
_CONTEXT = re.compile(r"context (?:length|size|window)", re.IGNORECASE)
_CONTENT_FIELDS = "messages", "input", "prompt", "contents", "url", "image", "file"
_LISTS = "messages", "input"
_NO_FIELD = "", "body", "request", "None", "null"
"""Older releases of LiteLLM write a missing value as text."""
_FILTERED = re.compile(
    r"moderat|flagged|filtered|content.(?:filter|policy|management)|usage polic|invalid_prompt"
    r"|inappropriate content|data_?inspection|content exists risk|content blocked"
    r"|violat.{0,40}(?:policy|guardrail)|blocked by.{0,40}guardrail"
    r"|guardrail.{0,40}(?:interven|block|violat)",
    re.IGNORECASE,
)
_FILTER_REASON = re.compile(
    r"content.filter(?:ed)?|refusal|(?:image_)?(?:safety|prohibited_content)|blocklist|spii"
    r"|model_armor|jailbreak|guardrail_intervened|sensitive|error_toxic",
    re.IGNORECASE,
)
"""The finish reasons with which a provider ends a response for its content."""
_FILE = re.compile(r"image|\bfile|\burl|download|\bpdf|document\b|audio|video", re.IGNORECASE)
_MEDIUM = (
    r"(?<![\w/-])(?:image|picture|file(?! or directory)|pdf|document|audio|video|upload|attachment"
    r"|vision|multi-?modal)(?:s|_url|_id|_uri)?(?![\w/-])"
    r"|(?<![\w/-])(?:image|audio|video)/[\w.+-]+(?![\w/])|application/pdf"
)
"""A word or a media type for a file, unless it is a part of a path or of a model's name."""
_NOT_TAKEN = (
    r"(?:(?:\bnot|n't|\bno|\bonly)\b.{0,30}\b(?:support|accept|enabled)|unsupported|\bnot an? "
    r"|unknown variant|at most 0|missing data required|unknown field|not permitted)"
)
_NOT_THERE = (
    r"(?:not (?:be )?found|not exist|no such|no longer|expired|deleted|missing"
    r"|(?:cannot|could not|unable to|failed to) (?:be )?"
    r"(?:find|fetch|download|load|access|retriev))"
)
_UNSUPPORTED_FILE, _MISSING_FILE = (
    re.compile(f"(?:{_MEDIUM}).{{0,80}}{fault}|{fault}.{{0,40}}(?:{_MEDIUM})", re.IGNORECASE)
    for fault in (_NOT_TAKEN, _NOT_THERE)
)
_EXPIRED_FILE = re.compile(r"permission to access the File ([\w-]+)")
"""Gemini's 403 for an upload, which it keeps for two days."""
_TIMEOUT = re.compile(r"time[d ]{0,2}out", re.IGNORECASE)
_LINK = re.compile(r"""(?:for url:? .?)?https?://[^\s"'\\]+""")

_STATED_STATUS = re.compile(
    r"(?:^(?:\w*Error: )?|(?:status[ _]?(?:code)?|error code|HTTP)\W{1,4})([45]\d\d)\b",
    re.IGNORECASE,
)
_STATUSES_OF_CODES = {
    400: re.compile(
        r"invalid_(?:request|prompt|argument)|image_|_image|validationException", re.IGNORECASE
    ),
    404: re.compile(r"not_found_error|resourceNotFoundException", re.IGNORECASE),
    429: re.compile(r"throttlingException", re.IGNORECASE),
}
"""The status that an error with such a code would have outside a stream."""
_BOTO_CODE = re.compile(r"An error occurred \((\w+)\)")
_QUOTED_PARAM = re.compile(r"""["']param["']: ?["']([^"']+)""")
_PREFACE = re.compile(r"model_name: \S+|The model returned the following errors")
"""Pydantic AI and Bedrock put these before each error."""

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
    answer_tokens: int | None = None
    """The request's ceiling for the answer, which must fit into the limit too."""
    is_total: bool = False
    """Whether `prompt_tokens` may include such a ceiling, as in a limit on tokens per minute."""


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

    @property
    def is_unsupported(self) -> bool:
        """Whether the model takes no such file, wherever that comes from."""
        return self.reason == "file" and bool(_UNSUPPORTED_FILE.search(_LINK.sub("", self.text)))

    @property
    def may_be_size(self) -> bool:
        """Whether the request may have been too large, although the error has no known words for
        that. Such an error may well mention pictures or documents."""
        words = _LINK.sub("", self.text)
        is_vague = self.reason == "file" and (_hints_at_size(words) or not _blames_file(words))
        return self.status in (400, 422) and (self.reason == "unknown" or is_vague)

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
        # Self-hosted servers report any error as 500.
        is_outage = status > 500 or (status == 500 and not _CONTEXT.search(error.words))
        if status in (401, 402) or is_outage or (is_about_ceiling and not sizes.prompt_tokens):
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
        codes = " ".join([_codes(self.fields), *_BOTO_CODE.findall(self.text)])
        implied = (status for status, code in _STATUSES_OF_CODES.items() if code.search(codes))
        return next(implied, 200)

    @property
    def is_about_messages(self) -> bool:
        """False if it names another parameter."""
        quoted = _QUOTED_PARAM.search(self.text)
        param = self.fields.get("param") or (quoted and quoted[1])
        return not isinstance(param, str) or param in _NO_FIELD or param.startswith(_CONTENT_FIELDS)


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
    words = _THOUSANDS.sub("", _PREFACE.sub("", _LINK.sub("", text)))
    return _Error(fields, text, f"{words} {_codes(fields)}")


def _codes(fields: dict[str, Any]) -> str:
    return f"{fields.get('code')} {fields.get('type')}"[:TEXT_CHARS_MAX]


def _sizes(status: int, error: _Error) -> TooLong | None:
    fields, words = error.fields, error.words
    if above := _ABOVE_RATE.search(words):
        return TooLong(int(above[1]), int(above[2]), is_total=True)
    if status == 429 or _RATE.search(words):  # Waiting helps, even if there are too many tokens.
        return None
    limit = _number(_LIMIT, words)
    is_too_many = fields.get("code") == "array_above_max_length" and fields.get("param") in _LISTS
    if not (limit or is_too_many or _TOO_LONG.search(words)):
        return None
    return TooLong(
        _count(fields.get("n_ctx")) or limit,
        _count(fields.get("n_prompt_tokens")) or _number(_PROMPT, words),
        _number(_ANSWER, words),
    )


def _number(pattern: re.Pattern[str], words: str) -> int | None:
    found = pattern.search(words)
    return int(max(found.groups(""))) if found else None


def _other_reason(status: int, error: _Error) -> Reason | None:
    # ADK passes a finish reason on as the code of an error.
    finish_reason = str(error.fields.get("finish_reason") or error.fields.get("code"))
    if status == 200 and _FILTER_REASON.fullmatch(finish_reason):
        return "filter"
    if status == 200 and finish_reason == "OTHER":  # Gemini blocks some prompts without a reason.
        return "unknown"
    # Such an error may advise a lower `max_tokens`, or name a plan's quota.
    may_be_size = status in (400, 422) and _hints_at_size(error.words)
    if _RATE.search(error.words) and not may_be_size:
        return None
    if status == 413:
        return "bytes"
    if status == 403 and _EXPIRED_FILE.search(error.text):
        return "file"
    if _KEY.search(error.words):
        return None
    is_about_parameter = not error.is_about_messages or _PARAMETER.search(error.words)
    if status in (200, 400, 403, 422) and _FILTERED.search(error.words):
        return None if is_about_parameter else "filter"
    if status in (200, 401, 402, 407, 429):
        return None
    if _blames_file(error.words):  # Servers use any status for this, even 404 and 500.
        return "file"
    if status not in (400, 422) or (is_about_parameter and not may_be_size):
        return None
    return "file" if _FILE.search(error.words) else "unknown"


def _hints_at_size(words: str) -> bool:
    """Whether it speaks of the input and of a size, but not of a rate or of the answer's size."""
    if _PERIOD.search(words) or _CEILING.search(words):
        return False
    return bool(_INPUT.search(words) and _SIZE.search(words))


def _blames_file(words: str) -> bool:
    return bool(_MISSING_FILE.search(words) or _UNSUPPORTED_FILE.search(words))


def _count(value: object) -> int | None:
    return value if isinstance(value, int) and value > 0 else None
