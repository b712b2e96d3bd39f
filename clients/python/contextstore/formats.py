"""Types for `Window.request`, the keyword arguments to pass to a model provider's SDK.

    def ask(window: Window[OpenAIRequest]) -> ChatCompletion:
        return openai.chat.completions.create(model="gpt-5.2", **window.request)

Fields such as `messages` are lists of `Any`, so that this module need not import the SDKs.
"""

from typing import Any, Literal, NotRequired, TypedDict

Format = Literal[
    "parts",
    "openai",
    "openai-responses",
    "anthropic",
    "gemini",
    "bedrock",
    "ai-sdk",
    "ai-sdk-model",
    "langchain",
]
"""The formats of messages and windows. `parts` is the store's own."""


class OpenAIRequest(TypedDict):
    """A window as keyword arguments for OpenAI's `chat.completions.create`."""

    messages: list[Any]
    tools: NotRequired[list[Any]]


class OpenAIResponsesRequest(TypedDict):
    """A window as keyword arguments for OpenAI's `responses.create`."""

    instructions: NotRequired[str]
    input: list[Any]
    tools: NotRequired[list[Any]]


class AnthropicRequest(TypedDict):
    """A window as keyword arguments for Anthropic's `messages.create`."""

    system: NotRequired[list[Any]]
    messages: list[Any]
    tools: NotRequired[list[Any]]
    container: NotRequired[str]


class GeminiRequest(TypedDict):
    """A window as keyword arguments for Gemini's `models.generate_content`."""

    contents: list[Any]
    config: Any
    """The `config` argument for Gemini's SDK, a dictionary with the system prompt and the tools.
    You can add your own options to it, such as `temperature`."""


class BedrockRequest(TypedDict):
    """A window as keyword arguments for Bedrock's `converse`."""

    system: list[Any]
    messages: list[Any]
    toolConfig: NotRequired[Any]
