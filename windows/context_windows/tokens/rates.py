"""What models charge for media, and for the markup around calls and results.

Sources, checked against the bills in docs/design/formats.md:
- OpenAI: developers.openai.com/api/docs/guides/images-vision, "Calculating costs", and
  "realtime-costs". It publishes no figure for the page of a PDF.
- Anthropic: platform.claude.com, "vision" and "pdf-support" (1,500 to 3,000 tokens a page).
- Google: ai.google.dev/gemini-api/docs, "tokens" and "media-resolution". A page has its highest
  bill in crmne/ruby_llm: on Vertex AI for Gemini 2.5, and in a tool's result for Gemini 3.
  For Gemini 2.0 it has the figure of "document-processing".
- Markup is published by none of them. It is fitted to the bills.
"""

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from fnmatch import fnmatchcase
from functools import lru_cache
from typing import Final, NamedTuple, TypeVar

from context_windows.formats.acceptance import find_rules
from context_windows.models.catalog import model_named
from context_windows.models.names import plain_name

T = TypeVar("T")

Size = tuple[int, int]
"""Width and height in pixels."""

ImageRate = Callable[[Size, str], int]
"""The tokens of an image, from its size and from OpenAI's setting `detail`."""


class Markup(NamedTuple):
    """The tokens that a provider puts around the names and values of calls and results."""

    call: int
    argument: int | None
    """None if the model reads the arguments as one JSON object."""
    result: int


class Template(NamedTuple):
    """What the chat template of an open model adds besides `Markup`, in tokens."""

    opening: int = 0
    """Once: its date, its settings, and its system prompt for a request without one."""
    message: int = 0
    """To each message, above the overhead that all models have."""
    quotes_results: bool = False
    """Results are printed as JSON strings, with escapes."""
    spaced: bool = False
    """Arguments are printed with a blank after each comma and colon."""
    reads_reasoning: bool = True
    """If not, no window has any."""


NO_TEMPLATE: Final = Template()

INSERTED_ANSWER_TOKENS: Final = 8
"""The cost of the answer that a chat template needs between a result and a user's message. A
message is counted before the next one is known, so each result pays for it."""


@dataclass(frozen=True, slots=True)
class Rates:
    """The costs of a model, in tokens. The defaults are the highest of the providers here."""

    image: ImageRate
    unknown_size: Size = (1536, 1024)
    """The size that is assumed for an image at a URL, and for an unreadable one."""
    page: int = 3000
    """A page of a PDF."""
    audio_per_s: int = 32
    video_per_s: int = 295
    """With its sound."""
    markup: Markup | None = None
    """None if it is unknown. The JSON around the values then stands for it."""
    media: frozenset[str] | None = None
    """The kinds of media that the model reads; None if that is unknown."""
    envelope_chars: int = 0
    """The length of encrypted reasoning that contains nothing."""
    signed_calls: bool = False
    """Whether the signature of a call is reasoning that the model reads again."""
    template: Template = NO_TEMPLATE
    provider: str = ""
    """anthropic, google or openai; "" for other models."""


def _openai_tiles(size: Size, detail: str) -> int:
    """Scale to fit 2048 × 2048, then the short side to 768. Cost: 85, and 170 for each started tile
    of 512 × 512."""
    if detail == "low":
        return 85
    size = _shrunk(size, 2048, max(size))
    return 85 + 170 * _squares(_shrunk(size, 768, min(size)), 512)


def _openai_patches(patches_max: int, factor: float) -> ImageRate:
    def rate(size: Size, detail: str) -> int:
        by_detail = {"high": min(patches_max, 2500), "original": 10_000}
        return math.ceil(min(_squares(size, 32), by_detail.get(detail, patches_max)) * factor)

    return rate


def _claude_pixels(long_side_px: int, tokens_max: int) -> ImageRate:
    def rate(size: Size, _: str) -> int:
        width, height = _shrunk(size, long_side_px, max(size))
        return min(tokens_max, math.ceil(width * height / 750))

    return rate


def _gemini_tiles(size: Size, _: str) -> int:
    return 258 * _squares(size, 768)


def _patches(side_px: int, tokens_min: int, tokens_max: int) -> ImageRate:
    """A token for each square, and one for the end of each row."""
    return lambda size, _: max(
        tokens_min, min(tokens_max, _squares((size[0] + side_px, size[1]), side_px))
    )


def _flat(tokens: int) -> ImageRate:
    return lambda *_: tokens


def _squares(size: Size, side_px: int) -> int:
    return math.ceil(size[0] / side_px) * math.ceil(size[1] / side_px)


def _shrunk(size: Size, side_px: int, actual_px: int) -> Size:
    """`size` scaled so that the side of `actual_px` becomes `side_px`. Never enlarges. Whole
    numbers, rounded half up."""
    if actual_px <= side_px:
        return size
    width, height = ((2 * side * side_px + actual_px) // (2 * actual_px) for side in size)
    return max(1, width), max(1, height)


NO_MODEL: Final = Rates(_openai_tiles, (1024, 1024), audio_per_s=10)
"""The rates of a context that names no model: those of GPT-4o, but the highest one for a page."""

_GPT = replace(
    NO_MODEL, page=1500, markup=Markup(8, None, 4), envelope_chars=700, provider="openai"
)
_CLAUDE = Rates(_claude_pixels(1568, 1600), markup=Markup(23, 14, 23), provider="anthropic")
_GEMINI = Rates(_gemini_tiles, page=1290, markup=Markup(6, None, 8), provider="google")

_BY_MODEL: Final = {
    "gpt-4.1-nano*": replace(_GPT, image=_openai_patches(1536, 2.46)),
    "gpt-4.1-mini* o4-mini* codex*": replace(_GPT, image=_openai_patches(1536, 1.72)),
    "gpt-5*-nano*": replace(_GPT, image=_openai_patches(1536, 1.5)),
    "gpt-5*-mini* gpt-5.[23]*": replace(_GPT, image=_openai_patches(1536, 1.2)),
    "gpt-5.4*": replace(_GPT, image=_openai_patches(2500, 1.2)),
    "gpt-[34]* gpt-5 gpt-5-* gpt-5.1* gpt-audio* gpt-realtime* o[13]* chatgpt*": _GPT,
    "gpt-[5-9]*": replace(_GPT, image=_openai_patches(10_000, 1.2)),
    "claude-[123]* claude-*-4 claude-*-4-[0-6]": _CLAUDE,
    "claude*": replace(_CLAUDE, image=_claude_pixels(2576, 4784), markup=Markup(26, 16, 26)),
    "gemini-2.0*": replace(_GEMINI, image=_flat(3354), page=258),
    "gemini-[12]*": _GEMINI,
    "gemini*": replace(_GEMINI, image=_flat(1120), page=1120, video_per_s=102, signed_calls=True),
    "gemma*": Rates(_flat(290)),
    "qwen* glm* kimi*": Rates(_patches(28, 4, 16_384)),
    "mistral* ministral* magistral*": Rates(_patches(28, 4, 3080)),
    "*": Rates(_patches(28, 1850, 4096)),
}
"""By patterns of the plain name. The first row that fits counts."""

# fmt: off
_BY_TEMPLATE: Final = {
    "command-r* command-a*":           (Template(510, 0, True), Markup(50, None, 14)),
    "aya* tiny-aya*":                  (Template(400, 0),       Markup(6, None, 4)),
    "deepseek-r1* deepseek-v3 deepseek-v3-* deepseek-v3.1*":
                                       (Template(4, 0),         Markup(4, None, 0)),
    "deepseek-*":                      (Template(30, 0),        Markup(20, 14, 6)),
    "gemma-4*":                        (Template(12, 1),        Markup(9, 4, 8)),
    "glm-4.* glm-5*":                  (Template(12, 0),        Markup(2, 4, 0)),
    "gpt-oss*":                        (Template(70, 1, True),  Markup(14, None, 12)),
    "kimi-k3*":                        (Template(95, 13),       Markup(40, 13, 12)),
    "laguna*":                         (Template(45, 3),        Markup(4, 4, 0)),
    "llama-3.* llama-4*":              (Template(35, 1, True),  Markup(14, None, 4)),
    "minimax-m2*":                     (Template(20, 1),        Markup(30, 8, 5)),
    "minimax-*":                       (Template(180, 5),       Markup(25, 6, 5)),
    "ministral-3*":                    (Template(130, 0),       Markup(2, None, 0)),
    "mistral-medium* magistral*":      (Template(350, 0),       Markup(2, None, 0)),
    "mistral-small-[34]* mistral-small3*": (Template(560, 0),   Markup(42, None, 14)),
    "devstral*":                       (Template(1250, 0),      Markup(12, None, 10)),
    "mistral-large-[34]*":             (Template(12, 0),        Markup(2, None, 0)),
    "mistral-[nsl]* ministral* codestral*": (Template(4, 0),    Markup(42, None, 20)),
    "muse*":                           (Template(55, 4),        Markup(35, 12, 12)),
    "nemotron* qwen3-coder*":          (Template(200, 2),       Markup(19, 7, 4)),
    "qwen3.[5-7]*":                    (Template(8, 1),         Markup(19, 9, 4)),
    "qwen3.[89]* qwen[4-9]*":          (Template(50, 4),        Markup(19, 9, 4)),
    "qwen* qwq*":                      (Template(25, 1),        Markup(19, None, 5)),
    "smollm3*":                        (Template(240, 1),       Markup(7, None, 4)),
    "gemma* phi* mistral* mixtral*":   (Template(6, 1),         Markup(8, None, 4)),
    "*":                               (Template(55, 1),        Markup(15, None, 5)),
}
# fmt: on
"""Open models, by patterns of the plain name. The first row that fits counts. The figures are
rounded up from the templates of `make bench NAME=templates`."""

_HOSTED_WITH_TEMPLATE = ("deepseek-", "qwen")
"""The makers of these serve them with the markup of their open weights."""

_BY_TOKENIZER: Final = {
    "claude-3-estimate": "claude-3",
    "claude-4.7-estimate": "claude",
    "gemma3": "gemini",
}
"""The model that a context means if it names only a tokenizer."""


@lru_cache(maxsize=256)
def find_rates(tokenizer: str, model: str) -> Rates:
    """The rates of a model. Without one (""), those that suit the tokenizer."""
    name = plain_name(model) or _BY_TOKENIZER.get(tokenizer)
    if name is None:
        return NO_MODEL
    rates = _first_fit(name, _BY_MODEL)
    media = find_rules("openai", model).media
    if media is not None and rates.provider == "openai":
        media |= {"audio"}  # Apps send such turns to the audio model of the same family.
    rates = replace(rates, media=media)
    is_open = bool(model) and model_named(model).is_open
    if not is_open and not name.startswith(_HOSTED_WITH_TEMPLATE):
        return rates
    template, markup = _first_fit(name, _BY_TEMPLATE)
    reads_reasoning = not is_open or bool(find_rules("openai", model).reasoning_field)
    rules = find_rules("openai", model)
    if rules.alternates and rules.tools:
        inserted = INSERTED_ANSWER_TOKENS + template.message
        markup = markup._replace(result=markup.result + inserted)
    template = template if is_open else NO_TEMPLATE
    template = template._replace(spaced=True, reads_reasoning=reads_reasoning)
    return replace(rates, markup=markup, template=template)


def _first_fit(name: str, table: Mapping[str, T]) -> T:
    return next(
        row
        for patterns, row in table.items()
        if any(fnmatchcase(name, pattern) for pattern in patterns.split())
    )
