"""The types of `Window.request`: the arguments of each SDK's call.

    def ask(window: Window[OpenAIRequest]) -> ChatCompletion:
        return openai.chat.completions.create(model="gpt-5.2", **window.request)

The lists hold `Any`, so they fit the SDK's own types without importing it.
"""

import sys
from typing import Any

if sys.version_info >= (3, 11):
    from typing import NotRequired, TypedDict
else:
    from typing_extensions import NotRequired, TypedDict


class OpenAIRequest(TypedDict):
    """The format `openai`, for `chat.completions.create`."""

    messages: list[Any]
    tools: NotRequired[list[Any]]


class OpenAIResponsesRequest(TypedDict):
    """The format `openai-responses`, for `responses.create`."""

    instructions: NotRequired[str]
    input: list[Any]
    tools: NotRequired[list[Any]]


class AnthropicRequest(TypedDict):
    """The format `anthropic`, for `messages.create`."""

    system: NotRequired[list[Any]]
    messages: list[Any]
    tools: NotRequired[list[Any]]


class GeminiRequest(TypedDict):
    """The format `gemini`, for `models.generate_content`."""

    contents: list[Any]
    config: Any
    """The `config` argument for Gemini's SDK, a dictionary with the system prompt and the tools.
    You can add your own options to it, such as `temperature`."""


class BedrockRequest(TypedDict):
    """The format `bedrock`, for `converse`."""

    system: list[Any]
    messages: list[Any]
    toolConfig: NotRequired[Any]
