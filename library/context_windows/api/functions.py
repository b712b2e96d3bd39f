"""The library's public functions: `fit`, `fit_in_steps`, `count` and `convert`."""

import warnings
from collections.abc import Generator, Iterable
from typing import Any, Literal, Unpack, overload

from context_windows.api.cache import CACHE, Cache
from context_windows.api.forks import delaying_forks, steps_delaying_forks
from context_windows.api.options import ConvertOptions, FitOptions, Instructions, Policy, Tools
from context_windows.api.request_types import (
    AnthropicRequest,
    BedrockRequest,
    Format,
    GeminiRequest,
    OpenAIRequest,
    OpenAIResponsesRequest,
)
from context_windows.api.results import FittedWindow
from context_windows.api.rows import row_warnings, with_times
from context_windows.api.sdk_objects import list_elements
from context_windows.api.settings import UNLIMITED, read_settings
from context_windows.api.windows import counted_tokens, fitted_window
from context_windows.models.profiles import ModelProfile, Tokenizer


class FitWarning(UserWarning):
    """Warns that the request may not be what you want: it exceeds its budget, the last question was
    truncated, the model is unknown, or a message looks wrong. The warning's text explains what to
    do."""


@overload
def fit(
    messages: Iterable[object],
    *,
    model: str,
    format: Literal["openai"],
    **options: Unpack[FitOptions],
) -> FittedWindow[OpenAIRequest]: ...
@overload
def fit(
    messages: Iterable[object],
    *,
    model: str,
    format: Literal["openai-responses"],
    **options: Unpack[FitOptions],
) -> FittedWindow[OpenAIResponsesRequest]: ...
@overload
def fit(
    messages: Iterable[object],
    *,
    model: str,
    format: Literal["anthropic"],
    **options: Unpack[FitOptions],
) -> FittedWindow[AnthropicRequest]: ...
@overload
def fit(
    messages: Iterable[object],
    *,
    model: str,
    format: Literal["gemini"],
    **options: Unpack[FitOptions],
) -> FittedWindow[GeminiRequest]: ...
@overload
def fit(
    messages: Iterable[object],
    *,
    model: str,
    format: Literal["bedrock"],
    **options: Unpack[FitOptions],
) -> FittedWindow[BedrockRequest]: ...
@overload
def fit(
    messages: Iterable[object],
    *,
    model: str,
    format: Format | None = None,
    **options: Unpack[FitOptions],
) -> FittedWindow[Any]: ...
def fit(
    messages: Iterable[object],
    *,
    model: str,
    budget: int | None = None,
    policy: Policy = "auto",
    format: Format | None = None,
    instructions: Instructions | None = None,
    tools: Tools | None = None,
    model_family: str | None = None,
    model_profile: ModelProfile | None = None,
    tokenizer: Tokenizer | None = None,
    trigger_ratio: float | None = None,
    target_ratio: float | None = None,
    images_max: int | None = None,
    cache_marks: bool = True,
    warn: bool = True,
    cache: Cache = CACHE,
) -> FittedWindow[Any]:
    """Fit a conversation into a token budget, and return it as a request that the model accepts.

    Pass the whole history each time. The result depends only on the arguments. Between two
    compactions the request only grows at its end, so the provider's prompt cache stays valid across
    calls and processes. A Context Store server returns the same window if the messages are appended
    to it one by one.

    Args:
        messages: The history, oldest first. Each element is a dictionary, a message or a whole
            response of OpenAI, Anthropic, Gemini, Bedrock, the AI SDK or LangChain. With a
            `format`, they may be mixed. A dictionary with `"pinned": True` is never evicted. The
            messages that you pass are not modified.
        model: The model that gets the request, by any of its names.
        budget: The maximum size of the request in tokens, with instructions and tools. By default
            it is the model's context size minus room for the response, and stays below the size at
            which the price rises. With `UNLIMITED`, only the policy's limits remove messages.
        policy: How to choose what is evicted: `auto`, `last_n`, `semantic` or `manual`. To set
            options or use `skip_parts`, pass a dictionary such as
            `{"strategy": "auto", "config": {"keep_first": 1}}`.
        format: The SDK that the request is for: `openai`, `openai-responses`, `anthropic`,
            `gemini`, `bedrock`, `ai-sdk`, `ai-sdk-model`, `langchain` or `parts`. Pass LangChain's
            messages through its `messages_from_dict`. By default it is the format of `messages`.
            If they are only plain text, it is `anthropic` for Claude, and otherwise `openai`.
        instructions: The system prompt, as a string or a list of text blocks. System messages at
            the beginning of the history are kept too.
        tools: The definitions of the tools, in the format of any SDK.
        model_family: The real name of the model, if `model` is an alias or a deployment.
        model_profile: Your own description of the model, in place of the one in our table.
        tokenizer: The tokenizer to count with, such as `o200k_base`; by default the model's.
        trigger_ratio: The share of the budget above which the window is compacted; by default 1.
        target_ratio: The share of the budget that remains in use after a compaction; by default
            0.5. A higher value keeps more messages, but breaks the prompt cache more often.
        images_max: The maximum number of images that your server accepts in a request, if any.
            Older images are replaced by a note. The limits of hosted models are known.
        cache_marks: Whether to add prompt cache breakpoints for the models that need them: Claude,
            Nova, and GPT from 5.6 on. Breakpoints in your messages are always kept.
        warn: Whether to issue a `FitWarning` for each of the result's `warnings`.
        cache: The cache that holds the work of earlier calls.

    Raises:
        InvalidInputError: A message or an argument is invalid, or the model's size is unknown and
            no budget is given. `details["field"]` names it, for example `messages[3].content`.
        InvalidPolicyError: The policy is invalid, or needs a model.
        BudgetTooSmallError: The instructions and the tools leave no room for messages.

    Warns:
        FitWarning: For each of the window's `warnings`.
    """
    steps = fit_in_steps(
        messages,
        model=model,
        budget=budget,
        policy=policy,
        format=format,
        instructions=instructions,
        tools=tools,
        model_family=model_family,
        model_profile=model_profile,
        tokenizer=tokenizer,
        trigger_ratio=trigger_ratio,
        target_ratio=target_ratio,
        images_max=images_max,
        cache_marks=cache_marks,
        warn=False,
        cache=cache,
    )
    try:
        while True:
            next(steps)
    except StopIteration as end:
        window: FittedWindow[Any] = end.value
    if warn:
        _warn(window.warnings)
    return window


def fit_in_steps(
    messages: Iterable[object],
    *,
    model: str,
    format: Format | None = None,
    **options: Unpack[FitOptions],
) -> Generator[None, None, FittedWindow[Any]]:
    """Do the work of `fit` in short steps, so that a server can do other work between them.

    Each `next` on the generator reads about one message, and may be called from any thread. The
    window is the generator's return value, that is, the `value` of its `StopIteration`. To cancel,
    drop the generator. Do not modify the messages until it has ended. See `fit` for the arguments
    and errors.
    """
    arguments: dict[str, Any] = {"model": model, "format": format, "cache_marks": True, **options}
    cache, warn = arguments.pop("cache", CACHE), arguments.pop("warn", True)
    elements = list_elements(messages)  # A caller's iterator may block, and must not delay a fork.
    with delaying_forks():
        settings = read_settings(cache, arguments.pop("model_profile", None), **arguments)
        if settings.plan.strategy.cache_lifetime_ms:
            elements = with_times(elements)
        input_warnings = row_warnings(elements)
    window = yield from steps_delaying_forks(fitted_window(elements, settings, cache))
    window.warnings += input_warnings
    if warn:
        _warn(window.warnings)
    return window


def count(
    messages: Iterable[object],
    *,
    model: str,
    instructions: Instructions | None = None,
    tools: Tools | None = None,
    model_family: str | None = None,
    model_profile: ModelProfile | None = None,
    tokenizer: Tokenizer | None = None,
    cache: Cache = CACHE,
) -> int:
    """Count the input tokens of a request that contains all these messages.

    The count includes tool calls, media and the markup of each message. Every message is counted,
    even a tool result without its call, unless it has `"hidden": True`. For a model whose tokenizer
    is not public, such as Claude, the count is an estimate. See `fit` for the arguments and errors.
    """
    elements = list_elements(messages)
    with delaying_forks():
        settings = read_settings(
            cache,
            model_profile,
            model=model,
            budget=UNLIMITED,
            instructions=instructions,
            tools=tools,
            model_family=model_family,
            tokenizer=tokenizer,
        )
        input_warnings = [*settings.warnings, *row_warnings(elements)]
        tokens = counted_tokens(elements, settings, cache)
    _warn(input_warnings)
    return tokens


@overload
def convert(
    messages: Iterable[object],
    *,
    model: str = "",
    format: Literal["openai"],
    **options: Unpack[ConvertOptions],
) -> FittedWindow[OpenAIRequest]: ...
@overload
def convert(
    messages: Iterable[object],
    *,
    model: str = "",
    format: Literal["openai-responses"],
    **options: Unpack[ConvertOptions],
) -> FittedWindow[OpenAIResponsesRequest]: ...
@overload
def convert(
    messages: Iterable[object],
    *,
    model: str = "",
    format: Literal["anthropic"],
    **options: Unpack[ConvertOptions],
) -> FittedWindow[AnthropicRequest]: ...
@overload
def convert(
    messages: Iterable[object],
    *,
    model: str = "",
    format: Literal["gemini"],
    **options: Unpack[ConvertOptions],
) -> FittedWindow[GeminiRequest]: ...
@overload
def convert(
    messages: Iterable[object],
    *,
    model: str = "",
    format: Literal["bedrock"],
    **options: Unpack[ConvertOptions],
) -> FittedWindow[BedrockRequest]: ...
@overload
def convert(
    messages: Iterable[object],
    *,
    model: str = "",
    format: Format,
    **options: Unpack[ConvertOptions],
) -> FittedWindow[Any]: ...
def convert(
    messages: Iterable[object],
    *,
    format: Format,
    model: str = "",
    instructions: Instructions | None = None,
    tools: Tools | None = None,
    model_family: str | None = None,
    model_profile: ModelProfile | None = None,
    cache: Cache = CACHE,
) -> FittedWindow[Any]:
    """Convert messages to a request for another SDK, without applying a token budget.

        request = convert(chat, format="anthropic").request
        anthropic.messages.create(model=model, max_tokens=1024, **request)

    The result's `omitted` lists anything that the format or the `model` does not support. See `fit`
    for the arguments and errors.
    """
    window = fit(
        messages,
        model=model,
        budget=UNLIMITED,
        format=format,
        instructions=instructions,
        tools=tools,
        model_family=model_family,
        model_profile=model_profile,
        cache_marks=False,
        warn=False,
        cache=cache,
    )
    _warn(window.warnings)
    return window


def _warn(texts: Iterable[str]) -> None:
    """Issue each text as a `FitWarning`, attributed to the line that called the public function."""
    for text in texts:
        warnings.warn(text, FitWarning, stacklevel=3)
