"""`fit`, `count` and `convert`."""

import warnings
from collections.abc import Iterable, Mapping
from typing import Any

from context_windows.api.cache import CACHE, Cache
from context_windows.api.forks import delaying_forks
from context_windows.api.results import FittedWindow
from context_windows.api.rows import row_warnings
from context_windows.api.sdk_objects import list_elements
from context_windows.api.settings import UNLIMITED, read_settings
from context_windows.api.windows import counted_tokens, fitted_window


class FitWarning(UserWarning):
    """A window is above its budget, the budget is in doubt, or a message has an unknown field or
    role, or a `token_count` of 0."""


def fit(
    messages: Iterable[Any],
    *,
    model: str,
    budget: int | None = None,
    policy: str | Mapping[str, Any] = "auto",
    format: str | None = None,
    instructions: Any = None,
    tools: Any = None,
    model_family: str | None = None,
    tokenizer: str | None = None,
    trigger_ratio: float | None = None,
    target_ratio: float | None = None,
    images_max: int | None = None,
    cache_marks: bool = True,
    cache: Cache = CACHE,
) -> FittedWindow:
    """Choose what a model gets of a conversation, and write it as a request that the model accepts.

    Pass the whole history each time. The result depends only on the arguments, and between two
    compactions it only grows at its end, so the provider's prompt cache holds across calls and
    processes. It is the window of a Context Store to which the messages were appended one by one.

    Args:
        messages: The history, oldest first. Each element is a dictionary, a message or a whole
            response of OpenAI, Anthropic, Gemini, Bedrock, the AI SDK or LangChain. With a
            `format`, they may be mixed. A dictionary with `"pinned": True` always stays. Nothing
            in it is changed.
        model: The model that gets the request, by any of its names.
        budget: The maximum size of the request in tokens, with instructions and tools. By default
            it is the model's context size without room for an answer, and below the size at which
            its price rises.
        policy: What leaves the window: `auto`, `last_n`, `semantic` or `manual`. With options, and
            for `skip_parts`: `{"strategy": "auto", "config": {"keep_first": 1}}`.
        format: The SDK that the request is for: `openai`, `openai-responses`, `anthropic`,
            `gemini`, `bedrock`, `ai-sdk`, `ai-sdk-model`, `langchain` or `parts`. Pass LangChain's
            messages through its `messages_from_dict`. By default it is the format of `messages`.
            If they are only plain text, it is `anthropic` for Claude, and otherwise `openai`.
        instructions: The system prompt, as a text or a list of text blocks. System messages at the
            beginning of the history stay too.
        tools: The definitions of the tools, in the format of any SDK.
        model_family: The real name of the model, if `model` is an alias or a deployment.
        tokenizer: What counts the tokens, such as `o200k_base`. By default the model decides.
        trigger_ratio: The share of the budget above which the window is compacted; by default 1.
        target_ratio: The share that a compaction leaves; by default 0.5. A higher one keeps more,
            but breaks the prompt cache more often.
        images_max: The number of images that your server takes in a request, if it has a limit.
            Older ones are replaced by a note. The limits of hosted models are known.
        cache_marks: Whether the request gets marks for the prompt cache, if the model caches only
            what is marked: Claude, Nova, and GPT from 5.6 on. Marks in your messages always stay.
        cache: Where the work of earlier calls is remembered.

    Raises:
        InvalidRequest: A message or an argument is invalid, or the model's size is unknown and no
            budget is given. `details["field"]` names it, for example `messages[3].content`.
        InvalidPolicy: The policy is invalid, or needs a model.
        Unprocessable: The instructions and the tools leave no room for messages.

    Warns:
        FitWarning: For each of the window's `warnings`.
    """
    elements = list_elements(messages)  # A caller's iterator may block, and must not delay a fork.
    with delaying_forks():
        settings = read_settings(
            cache,
            model=model,
            budget=budget,
            policy=policy,
            format=format,
            instructions=instructions,
            tools=tools,
            model_family=model_family,
            tokenizer=tokenizer,
            trigger_ratio=trigger_ratio,
            target_ratio=target_ratio,
            images_max=images_max,
            cache_marks=cache_marks,
        )
        doubts = [*row_warnings(elements)]
        window = fitted_window(elements, settings, cache)
    window.warnings += doubts
    for text in window.warnings:
        warnings.warn(text, FitWarning, stacklevel=2)
    return window


def count(
    messages: Iterable[Any],
    *,
    model: str,
    instructions: Any = None,
    tools: Any = None,
    model_family: str | None = None,
    tokenizer: str | None = None,
    cache: Cache = CACHE,
) -> int:
    """The number of input tokens of a request with all these messages.

    It includes tool calls, media and the markup of each message. Every message counts, also a tool
    result without its call, unless it has `"hidden": True`. For a model whose tokenizer is not
    public, such as Claude, it is an estimate. The arguments and errors are those of `fit`.
    """
    elements = list_elements(messages)
    with delaying_forks():
        settings = read_settings(
            cache,
            model=model,
            budget=UNLIMITED,
            format="parts",
            instructions=instructions,
            tools=tools,
            model_family=model_family,
            tokenizer=tokenizer,
        )
        doubts = [*settings.warnings, *row_warnings(elements)]
        tokens = counted_tokens(elements, settings, cache)
    for text in doubts:
        warnings.warn(text, FitWarning, stacklevel=2)
    return tokens


def convert(
    messages: Iterable[Any],
    *,
    format: str,
    model: str = "",
    instructions: Any = None,
    tools: Any = None,
    model_family: str | None = None,
    cache: Cache = CACHE,
) -> FittedWindow:
    """Write all these messages as a request for another SDK, without a budget.

        anthropic.messages.create(model=model, max_tokens=1024, **convert(chat, format="anthropic"))

    `omitted` of the result names what the format or the `model` cannot take. The arguments and
    errors are those of `fit`.
    """
    return fit(
        messages,
        model=model,
        budget=UNLIMITED,
        format=format,
        instructions=instructions,
        tools=tools,
        model_family=model_family,
        cache_marks=False,
        cache=cache,
    )
