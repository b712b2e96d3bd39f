"""The type of `FittedWindow.request` for each format: the keyword arguments of that SDK's call.

The SDKs' own types let a type checker catch a request that is passed to the wrong SDK. They are
imported only during type checking, and are treated as unknown if the SDK is not installed.
"""

from typing import TYPE_CHECKING, Any, Literal, NotRequired, TypedDict

if TYPE_CHECKING:
    from anthropic.types import MessageParam, TextBlockParam, ToolUnionParam
    from google.genai.types import ContentListUnionDict, GenerateContentConfigDict
    from openai.types.chat import ChatCompletionMessageParam, ChatCompletionToolUnionParam
    from openai.types.responses import ResponseInputItemParam, ToolParam

Format = Literal[
    "openai",
    "openai-responses",
    "anthropic",
    "gemini",
    "bedrock",
    "ai-sdk",
    "ai-sdk-model",
    "langchain",
    "parts",
]
"""The name of a message format. `parts` is Context Store's own format."""


class OpenAIRequest(TypedDict):
    """The arguments for OpenAI's `chat.completions.create`, returned for the format `openai`."""

    messages: list[ChatCompletionMessageParam]
    tools: NotRequired[list[ChatCompletionToolUnionParam]]


class OpenAIResponsesRequest(TypedDict):
    """The arguments for OpenAI's `responses.create`, returned for the format `openai-responses`."""

    instructions: NotRequired[str]
    input: list[ResponseInputItemParam]
    tools: NotRequired[list[ToolParam]]


class AnthropicRequest(TypedDict):
    """The arguments for Anthropic's `messages.create`, returned for the format `anthropic`."""

    system: NotRequired[list[TextBlockParam]]
    messages: list[MessageParam]
    tools: NotRequired[list[ToolUnionParam]]
    container: NotRequired[str]


class GeminiRequest(TypedDict):
    """The arguments for Gemini's `models.generate_content`, returned for the format `gemini`."""

    contents: ContentListUnionDict
    config: GenerateContentConfigDict
    """The generation config with the instructions and the tools. Add your own options to it."""


class BedrockRequest(TypedDict):
    """The arguments for boto3's `converse`, returned for the format `bedrock`."""

    system: list[Any]
    messages: list[Any]
    toolConfig: NotRequired[Any]
