"""`ModelProfile`: everything that the library knows about a model.

No other code looks at a model's name. It reads these fields, so a profile that a caller passes is
as good as one from our table.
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
"""A company whose models have their own signatures, uploaded files or message shapes."""

MediaKind = Literal["image", "audio", "video", "file"]
"""A kind of input other than text. `file` stands for documents, such as PDFs."""

SystemMessages = Literal["anywhere", "first", "after_user", "before_answer"]
"""Where a request may have system messages. All four allow them at the beginning. `after_user` also
allows them after a user's message, and `before_answer` only if no user's message comes next."""

CallIds = Literal["any", "unchanged", "unique", "unique_short", "unique_dotted", "nine_characters"]
"""The form that the id of a tool call must have.

- `any`: unique within its turn, with at most 40 characters.
- `unchanged`: as the model wrote it, because the model reads it.
- `unique`: unique within the request, with at most 64 letters, digits, `_` and `-`.
- `unique_short`: the same with at most 40 characters, which is the limit of OpenAI's chat API.
- `unique_dotted`: like `unique`, but `.` and `:` are allowed too.
- `nine_characters`: unique within the request, with exactly nine letters and digits.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class RequestRules:
    """What a request must look like for a model to accept it. The defaults are OpenAI's.

    The format of the request adds its own rules, and decides the fields that are None.
    """

    system_messages: SystemMessages | None = None
    """A system message in any other place is sent as a user's message."""
    call_ids: CallIds | None = None
    """A tool call with any other id gets a new one."""
    opens_with_user: bool = False
    """Whether the first message after the system prompt must be a user's."""
    openai_features: bool = True
    """Whether the server knows the role `developer` and custom tools, which only OpenAI has."""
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
    """Whether the AI SDK's package for the provider can send media inside a tool's result."""
    results_alone: bool = False
    """Whether Bedrock refuses a message that has tool results together with other content."""

    reasoning_field: Literal["", "reasoning_content", "reasoning"] = ""
    """The field of a chat message in which the model gets earlier reasoning; empty for none."""
    writes_reasoning: bool = True
    """Whether the model's answers can have such a field. If not, any that a message has is from
    another model."""
    calls_need_reasoning: bool = False
    """Whether a message with tool calls is refused unless it has the `reasoning_field`."""
    unsigned_reasoning: bool = True
    """Whether Bedrock takes reasoning without a signature for this model."""
    thinking_bound_to_prefix: bool = True
    """Whether Claude's signed thinking is refused once anything before it has changed."""
    calls_need_signature: bool | None = None
    """Whether the first tool call of each step needs Gemini's thought signature."""
    calls_follow_user: bool = False
    """Whether tool calls are refused directly after an answer that has no calls."""
    ids_in_calls: bool = True
    """Whether calls and results may have ids. Gemini before version 3 pairs them by their order."""

    chat_template: bool = False
    """Whether a chat template prints the request. It then gets the shape that all templates take:
    one system message, and then the user and the model in turns, each with one text."""
    system_prompt: bool = True
    """Whether the template prints a system message. If not, it is sent as a user's message."""
    tools: bool = True
    """Whether the template prints tools, calls and results. If not, calls are sent as text."""
    parallel_calls: bool = True
    """Whether the template prints several calls in one message."""
    text_with_calls: bool = True
    """Whether the template prints the text of a message that also has calls."""
    text_before_calls: bool = True
    """Whether the template takes a message with calls directly after an answer with text."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PromptCaching:
    """How a model's provider caches prompts."""

    breakpoints: Literal["anthropic", "openai", "nova"] | None = None
    """The kind of cache breakpoints that a request needs. None if the provider needs none."""
    on_bedrock: bool = False
    """Whether Bedrock's Converse API takes cache points for this model."""
    accepts_cache_control: bool = False
    """Whether routers such as OpenRouter accept Anthropic's `cache_control` for this model."""
    tokens_min: int = 1024
    """The provider caches no prefix that is shorter than this."""


@dataclass(frozen=True, slots=True, kw_only=True)
class MediaLimits:
    """The most media that one request may have. Sizes in bytes are those of the base64 text."""

    images: float = inf
    """The number of images."""
    image_bytes: float = inf
    """The size of each image."""
    side_px: float = inf
    """The longer side of each image, in pixels."""
    large_side_px: float = inf
    """An image with a longer side than this, in pixels, counts as large."""
    images_with_large: float = inf
    """The number of images in a request that has a large one."""
    documents: float = inf
    """The number of documents."""
    document_bytes: float = inf
    """The size of each document."""
    pages: float = inf
    """The number of pages in all PDFs."""
    file_bytes: float = 90 << 20
    """The size of all files together. No provider is known to take more than the default."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ImageRate:
    """The formula for the tokens of an image. Each method uses only the fields that it names.

    - `flat`: always `tokens_max`.
    - `patches`: a token for each square of `side_px`, between `tokens_min` and `tokens_max`.
    - `pixels`: Claude's token for 750 pixels, after scaling to `side_px`, up to `tokens_max`.
    - `openai_patches`: `factor` tokens for each square of 32 pixels, up to `patches_max` squares.
    - `openai_tiles`, `gemini_tiles`: these providers' fixed prices for tiles.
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
    """Added to each call."""
    argument: int | None = None
    """Added to each argument. None if the model reads all arguments as one JSON object."""
    result: int
    """Added to each result."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TemplateCosts:
    """What the chat template of an open model adds to a prompt, besides `ToolMarkup`."""

    opening: int = 0
    """Tokens added once per request, such as the date and a default system prompt."""
    message: int = 0
    """Tokens added to each message, above the overhead that all models have."""
    quotes_results: bool = False
    """Whether tool results are printed as JSON strings, with escapes."""
    spaced: bool = False
    """Whether arguments are printed with a space after each comma and colon."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TokenRates:
    """What a model charges for anything but plain text, in tokens. The defaults are at the high end
    of what known models charge."""

    image: ImageRate = ImageRate(method="patches", tokens_min=1850)
    unknown_size: tuple[int, int] = (1536, 1024)
    """The width and height that are assumed for an image at a URL, and for an unreadable one."""
    page: int = 3000
    """The cost of one page of a PDF."""
    audio_per_s: int = 32
    """The cost of a second of sound."""
    video_per_s: int = 295
    """The cost of a second of video, with its sound."""
    markup: ToolMarkup | None = None
    """None if it is unknown. Calls and results are then counted with the JSON around them."""
    envelope_chars: int = 0
    """The number of characters that encrypted reasoning has when it is empty. They cost nothing."""
    bills_signatures: bool = False
    """Whether the signature of a tool call is billed, because it holds reasoning."""
    template: TemplateCosts = TemplateCosts()


@dataclass(frozen=True, slots=True, kw_only=True)
class ModelProfile:
    """The description of a model: its size, its tokenizer, and the requests that it accepts.

    `model_profile(name)` looks one up. For a model that we do not know, or know wrongly, pass your
    own to `fit`:

        ModelProfile(context_tokens=64_000, answer_tokens=8_000, tokenizer="o200k_base")
        dataclasses.replace(model_profile("qwen3:8b"), context_tokens=131_072)

    The defaults describe a hosted model that takes the same requests as OpenAI's.
    """

    name: str = ""
    """The maker's name for the model, without host, region or date. Signed reasoning is only sent
    back to the model of the same name. If it is empty, `fit` takes it from `model`."""
    provider: Provider | None = None
    """The maker, if it is one whose signatures and uploaded files we know."""
    context_tokens: int = 0
    """The maximum size of a request, in tokens; 0 if it is unknown."""
    answer_tokens: int = 0
    """The maximum size of an answer, in tokens."""
    price_step_tokens: int = 0
    """A larger request has a higher price per token; 0 if the price is always the same."""
    tokenizer: Tokenizer = "other-estimate"
    default_format: Literal["openai", "anthropic"] = "openai"
    """The format of the request if the caller names none, and the history is only plain text."""
    media: frozenset[MediaKind] | None = None
    """The kinds of media that the model reads. With None, it gets all that the format can carry."""
    media_limits: MediaLimits | None = None
    """With None, the limits of the format's own provider apply."""
    rules: RequestRules = RequestRules()
    caching: PromptCaching = PromptCaching()
    rates: TokenRates = TokenRates()
    is_open: bool = False
    """Whether the model has open weights. Its server then decides how much it really takes."""
    is_known: bool = True
    """False if our table lacks the name. The size is then that of the smallest similar model."""
    is_unidentified: bool = False
    """True if the name does not even show the family, as with an alias. Requests then suit both
    hosted models and chat templates."""

    @property
    def window_tokens_max(self) -> int:
        """The tokens that remain for a window if up to a quarter is left for the answer."""
        return self.context_tokens - min(self.answer_tokens, self.context_tokens // 4)

    @property
    def budget_tokens(self) -> int:
        """The default budget, in tokens; 0 if the size is unknown. It stays 2 % below a price step,
        because providers count a few tokens of their own."""
        below_step = self.price_step_tokens * 98 // 100
        return min(self.window_tokens_max, below_step or self.context_tokens)

    def has_maker_of(self, other: "ModelProfile") -> bool:
        """Whether both models are from one maker, as far as their providers and names show."""
        if self.provider or other.provider:
            return self.provider == other.provider
        return self.name.partition("-")[0] == other.name.partition("-")[0]
