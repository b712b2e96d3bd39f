"""Defines `ModelProfile`, which holds everything that the library knows about a model.

Other code reads these fields instead of inspecting a model's name, so a profile that a caller
passes works exactly like one from our table.
"""

from dataclasses import dataclass
from math import inf
from typing import Literal

Tokenizer = Literal[
    "o200k_base",
    "cl100k_base",
    "gemma3",
    "mistral",
    "deepseek",
    "qwen",
    "qwen3.5",
    "claude-3-estimate",
    "claude-4.7-estimate",
    "other-estimate",
]
"""The name of a tokenizer. An estimate stands in for a vocabulary that is not public, and errs on
the high side."""

Provider = Literal["anthropic", "openai", "google", "amazon", "mistral"]
"""A model maker that needs special handling for its reasoning signatures, uploaded files or message
shapes."""

MediaKind = Literal["image", "audio", "video", "file"]
"""A kind of input other than text. `file` stands for documents, such as PDFs."""

SystemMessages = Literal["anywhere", "first", "after_user", "before_answer"]
"""Where a model accepts system messages in a request.

- `anywhere`: at any position.
- `first`: only at the beginning.
- `after_user`: at the beginning, and anywhere except directly after an assistant message.
- `before_answer`: at the beginning, and after a user message or tool results unless a user message
  comes next.
"""

CallIds = Literal["any", "unchanged", "unique", "unique_short", "unique_dotted", "nine_characters"]
"""The form that a model requires for the ids of tool calls.

- `any`: unique within its turn, with at most 40 characters.
- `unchanged`: exactly as the model wrote it, because the model interprets the id.
- `unique`: unique within the request, with at most 64 letters, digits, `_` and `-`.
- `unique_short`: like `unique`, but with at most 40 characters, the limit of OpenAI's chat API.
- `unique_dotted`: like `unique`, but `.` and `:` are allowed too.
- `nine_characters`: unique within the request, with exactly nine letters and digits.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class RequestRules:
    """What a request must look like for a model to accept it. The defaults are OpenAI's.

    The request format adds its own rules, and supplies the values of the fields that are None.
    """

    system_messages: SystemMessages | None = None
    """Where the model accepts system messages. A system message in any other position is sent as a
    user message."""
    call_ids: CallIds | None = None
    """The form that tool call ids must have. An id that does not conform is replaced."""
    opens_with_user: bool = False
    """Whether the first message after the system prompt must be a user message."""
    openai_features: bool = True
    """Whether the server supports the `developer` role and custom tools, which are specific to
    OpenAI."""
    speaker_names: bool = True
    """Whether a message may have the field `name`."""
    strict_tool_names: bool = True
    """Whether a tool's name is limited to 64 letters, digits, `_` and `-`."""
    top_level_unions: bool = True
    """Whether a tool's schema may have `anyOf`, `oneOf` or `allOf` at its top level."""
    file_parts: bool = True
    """Whether documents are sent as OpenAI's `file`, instead of Mistral's `document_url`."""
    file_urls: bool = False
    """Whether a document may be given by its URL."""
    media_in_results: bool = True
    """Whether the AI SDK's package for this provider can send media inside a tool result."""
    results_alone: bool = False
    """Whether Bedrock rejects a message that mixes tool results with other content for this
    model."""

    reasoning_field: Literal["", "reasoning_content", "reasoning"] = ""
    """The field of a chat message in which earlier reasoning is sent back to the model; empty if it
    is not sent."""
    writes_reasoning: bool = True
    """Whether the model's chat responses can contain a reasoning field. If not, reasoning in such a
    field must have come from another model."""
    calls_need_reasoning: bool = False
    """Whether a message with tool calls is rejected unless it has the `reasoning_field`."""
    unsigned_reasoning: bool = True
    """Whether Bedrock accepts reasoning without a signature for this model."""
    thinking_bound_to_prefix: bool = True
    """Whether Claude rejects a signed thinking block once anything before it has changed."""
    calls_need_signature: bool | None = None
    """Whether the first tool call of each step needs Gemini's thought signature."""
    calls_follow_user: bool = False
    """Whether a message with tool calls is rejected directly after an assistant message without
    tool calls."""
    ids_in_calls: bool = True
    """Whether tool calls and results may have ids. Gemini before version 3 pairs them by their
    order instead."""

    chat_template: bool = False
    """Whether the server renders the request with a chat template. The request then gets the shape
    that all templates accept: one system message, followed by alternating user and assistant
    messages with one text each."""
    system_prompt: bool = True
    """Whether the chat template renders a system message. If not, the system prompt is sent as a
    user message."""
    tools: bool = True
    """Whether the chat template renders tool definitions, calls and results. If not, calls are sent
    as text."""
    parallel_calls: bool = True
    """Whether the chat template renders several tool calls in one message."""
    text_with_calls: bool = True
    """Whether the chat template renders the text of a message that also has tool calls."""
    text_before_calls: bool = True
    """Whether the chat template accepts a message with tool calls directly after an assistant
    message with text."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PromptCaching:
    """How a model's provider caches prompts."""

    breakpoints: Literal["anthropic", "openai", "nova"] | None = None
    """The kind of cache breakpoints that a request needs. None if the provider needs none."""
    on_bedrock: bool = False
    """Whether Bedrock's Converse API accepts cache points for this model."""
    accepts_cache_control: bool = False
    """Whether routers such as OpenRouter accept Anthropic's `cache_control` for this model."""
    tokens_min: int = 1024
    """The minimum length, in tokens, of a prompt prefix that the provider caches."""


@dataclass(frozen=True, slots=True, kw_only=True)
class MediaLimits:
    """A provider's limits on the media in one request. Sizes in bytes refer to the base64
    encoding."""

    images: float = inf
    """The maximum number of images in a request."""
    image_bytes: float = inf
    """The maximum size of one image, in bytes of base64."""
    side_px: float = inf
    """The maximum length of an image's longer side, in pixels."""
    large_side_px: float = inf
    """An image whose longer side exceeds this many pixels counts as large; see
    `images_with_large`."""
    images_with_large: float = inf
    """The maximum number of images in a request if any of them exceeds `large_side_px`."""
    documents: float = inf
    """The maximum number of documents in a request."""
    document_bytes: float = inf
    """The maximum size of one document, in bytes of base64."""
    pages: float = inf
    """The maximum total number of PDF pages in a request."""
    file_bytes: float = 90 << 20
    """The maximum total size of the files in a request, in bytes of base64. No provider is known to
    accept more than the default."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ImageRate:
    """The formula for the tokens of an image. Each `method` uses only the fields listed for it:

    - `flat`: always `tokens_max`.
    - `patches`: one token for each square of `side_px` pixels, between `tokens_min` and
      `tokens_max`.
    - `pixels` (Claude): one token per 750 pixels after scaling down to `side_px`, up to
      `tokens_max`.
    - `openai_patches`: `factor` tokens for each square of 32 pixels, up to `patches_max` squares.
    - `openai_tiles`, `gemini_tiles`: these providers' fixed prices per tile.
    """

    method: Literal["flat", "patches", "pixels", "openai_patches", "openai_tiles", "gemini_tiles"]
    side_px: int = 28
    tokens_min: int = 0
    tokens_max: int = 4096
    patches_max: int = 1536
    factor: float = 1.0


@dataclass(frozen=True, slots=True, kw_only=True)
class ToolMarkup:
    """The tokens that a provider or a chat template puts around tool calls and results."""

    call: int
    """The tokens added to each tool call."""
    argument: int | None = None
    """The tokens added to each argument of a tool call. None if the model sees all arguments as one
    JSON object."""
    result: int
    """The tokens added to each tool result."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TemplateCosts:
    """The tokens that an open model's chat template adds to a prompt, apart from the markup around
    tool calls and results (`ToolMarkup`)."""

    opening: int = 0
    """Tokens added once per request, such as the date and a default system prompt."""
    message: int = 0
    """Tokens added to each message, on top of the per-message overhead that is counted for all
    models."""
    quotes_results: bool = False
    """Whether the chat template renders tool results as JSON strings, with quotes and escapes."""
    spaced: bool = False
    """Whether the chat template renders tool arguments with a space after each comma and colon."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TokenRates:
    """The tokens that a model charges for content other than plain text. The defaults are at the
    high end of what known models charge."""

    image: ImageRate = ImageRate(method="patches", tokens_min=1850)
    unknown_size: tuple[int, int] = (1536, 1024)
    """The width and height, in pixels, assumed for an image that is given by URL or cannot be
    read."""
    page: int = 3000
    """The tokens for one page of a PDF."""
    audio_per_s: int = 32
    """The tokens for one second of audio."""
    video_per_s: int = 295
    """The tokens for one second of video, including its audio."""
    markup: ToolMarkup | None = None
    """The tokens added around tool calls and results. If None (unknown), calls and results are
    counted with their surrounding JSON instead."""
    envelope_chars: int = 0
    """The fixed overhead of encrypted reasoning, in characters. It is subtracted before the
    reasoning's tokens are estimated."""
    bills_signatures: bool = False
    """Whether the signature of a tool call is billed, because it holds reasoning."""
    template: TemplateCosts = TemplateCosts()


@dataclass(frozen=True, slots=True, kw_only=True)
class ModelProfile:
    """The description of a model: its size, its tokenizer, and the requests that it accepts.

    `model_profile(name)` looks up a profile. If a model is missing from our table or described
    wrongly, pass your own profile to `fit`:

        ModelProfile(context_tokens=64_000, answer_tokens=8_000, tokenizer="o200k_base")
        dataclasses.replace(model_profile("qwen3:8b"), context_tokens=131_072)

    The defaults describe a hosted model that accepts the same requests as OpenAI's models.
    """

    name: str = ""
    """The maker's name for the model, without host, region or date. Signed reasoning is sent back
    only to a model with the same name. If the name is empty, `fit` derives it from its `model`
    argument."""
    provider: Provider | None = None
    """The model's maker, if its reasoning signatures and uploaded files are supported; otherwise
    None."""
    context_tokens: int = 0
    """The maximum size of a request, in tokens; 0 if it is unknown."""
    answer_tokens: int = 0
    """The maximum size of the model's response, in tokens."""
    price_step_tokens: int = 0
    """The request size, in tokens, above which the price per token rises; 0 if the price is
    flat."""
    tokenizer: Tokenizer = "other-estimate"
    default_format: Literal["openai", "anthropic"] = "openai"
    """The request format that `fit` uses if the caller names none and the history is only plain
    text."""
    media: frozenset[MediaKind] | None = None
    """The kinds of media that the model can read. If None, all media that the request format can
    carry are sent."""
    media_limits: MediaLimits | None = None
    """The limits on images and documents in one request. If None, the limits of the provider that
    defines the request format apply."""
    rules: RequestRules = RequestRules()
    caching: PromptCaching = PromptCaching()
    rates: TokenRates = TokenRates()
    is_open: bool = False
    """Whether the model has open weights. Its real context size then depends on the server that
    runs it."""
    is_known: bool = True
    """Whether the model's name is in our table. If not, its size is taken from the smallest similar
    model."""
    is_unidentified: bool = False
    """Whether even the model's family is unknown, as with an alias. Requests are then shaped to
    suit both hosted models and chat templates."""

    @property
    def window_tokens_max(self) -> int:
        """The largest window in tokens: the context size minus room for the response. That room is
        `answer_tokens`, but at most a quarter of the context."""
        return self.context_tokens - min(self.answer_tokens, self.context_tokens // 4)

    @property
    def budget_tokens(self) -> int:
        """The token budget for this model on a server that gives it its full context; 0 if its size
        is unknown. The budget stays 2 % below `price_step_tokens`, because providers add a few
        tokens of their own."""
        below_step = self.price_step_tokens * 98 // 100
        return min(self.window_tokens_max, below_step or self.context_tokens)

    def has_maker_of(self, other: ModelProfile) -> bool:
        """Whether this model and `other` have the same maker, judged by their providers or else by
        the first word of their names."""
        if self.provider or other.provider:
            return self.provider == other.provider
        return self.name.partition("-")[0] == other.name.partition("-")[0]
