"""The type of `FittedWindow.request` for each format: the arguments of that SDK's call.

The SDKs' own types are imported only by type checkers, which treat them as unknown if the SDK is
not installed. They let a checker notice a request that is passed to the wrong SDK.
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
"""The name of a message format. `parts` is that of Context Store itself."""


class OpenAIRequest(TypedDict):
    """The format `openai`, for `chat.completions.create`."""

    messages: "list[ChatCompletionMessageParam]"
    tools: NotRequired["list[ChatCompletionToolUnionParam]"]


class OpenAIResponsesRequest(TypedDict):
    """The format `openai-responses`, for `responses.create`."""

    instructions: NotRequired[str]
    input: "list[ResponseInputItemParam]"
    tools: NotRequired["list[ToolParam]"]


class AnthropicRequest(TypedDict):
    """The format `anthropic`, for `messages.create`."""

    system: NotRequired["list[TextBlockParam]"]
    messages: "list[MessageParam]"
    tools: NotRequired["list[ToolUnionParam]"]


class GeminiRequest(TypedDict):
    """The format `gemini`, for `models.generate_content`."""

    contents: "ContentListUnionDict"
    config: "GenerateContentConfigDict"
    """Holds the instructions and the tools. Add your own options to it."""


class BedrockRequest(TypedDict):
    """The format `bedrock`, for boto3's `converse`."""

    system: list[Any]
    messages: list[Any]
    toolConfig: NotRequired[Any]
