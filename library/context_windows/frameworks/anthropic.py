"""Middleware for the clients of Anthropic's SDK, including their tool runner.

client = Anthropic(middleware=[WindowMiddleware(budget=100_000)])
"""

import json
import sys
import warnings
from collections.abc import Callable, Mapping, Sequence
from hashlib import blake2b
from typing import Any, Unpack

import httpx2
from anthropic import APIRequest, BadRequestError, Middleware
from anyio import to_thread

from context_windows import (
    HISTORY_TOOL_NAMES,
    AnthropicRequest,
    Cache,
    FittedWindow,
    HistoryTools,
    InvalidInputError,
    count,
)
from context_windows.formats.writing.cache_breakpoints import (
    ANTHROPIC,
    Breakpoints,
    count_breakpoints,
    with_breakpoints,
)
from context_windows.frameworks import MiddlewareOptions, check_options
from context_windows.frameworks._requests import fit_request

_RESULTS_BYTES_MAX = 8 << 20
"""The memory for results of the history tools, unless the caller gives a `cache`."""

_NO_THREADS = (
    "WindowMiddleware needs the whole conversation in each request, so it cannot be used with a"
    " thread that Anthropic stores. Send all messages, or use a client without this middleware."
)


class WindowMiddleware(Middleware):
    """Replaces the messages of each request to the Messages API with their window.

    It works with `Anthropic` and `AsyncAnthropic`, for `create`, `stream`, `parse` and the tool
    runner. The model, the system prompt and the tools come from the request. Your own list of
    messages is not changed, and one instance can serve any number of conversations. Batches and
    `count_tokens` are sent unchanged.

    Args:
        history_tools: Whether to give the model the tools `search_history` and `read_message`. The
            middleware replaces whatever result your code or the tool runner sends for their calls.
        on_window: A function that is called with each window, for example to log its `omitted`.
            With an asynchronous client it runs in a worker thread.
        options: The arguments of `fit` with the same names. If a request has a top-level
            `cache_control`, no further cache breakpoints are added.

    Raises:
        InvalidInputError: An option is invalid.
        InvalidPolicyError: The policy is invalid.
    """

    def __init__(
        self,
        *,
        history_tools: bool = False,
        on_window: Callable[[FittedWindow[AnthropicRequest]], object] | None = None,
        **options: Unpack[MiddlewareOptions],
    ) -> None:
        check_options(options)
        self._options = options
        self._has_history_tools = history_tools
        self._results = options.get("cache") or Cache(_RESULTS_BYTES_MAX)
        self._on_window = on_window
        if history_tools:
            # The tool runner warns of calls that it cannot run, but the middleware answers these.
            # It does so outside any request, and a middleware cannot give it tools.
            names = "|".join(HISTORY_TOOL_NAMES)
            warnings.filterwarnings("ignore", f"Tool '({names})' not found in tool runner")

    def handle(self, request: APIRequest, call_next: Callable[[APIRequest], Any]) -> Any:
        """Send a request of a synchronous client with its window."""
        return call_next(self._fitted(request) if _calls_model(request) else request)

    async def handle_async(
        self, request: APIRequest, call_next: Callable[[APIRequest], Any]
    ) -> Any:
        """Send a request of an asynchronous client with its window."""
        if _calls_model(request):
            request = await to_thread.run_sync(self._fitted, request)
        return await call_next(request)

    def _fitted(self, request: APIRequest) -> APIRequest:
        body: Any = request.json
        if body.get("thread"):
            raise _thread_error(request)
        messages, tools = body["messages"], body.get("tools")
        if self._has_history_tools:
            messages = _with_history_results(messages, self._results)
            tools = _with_history_tools(tools or [])
            body = {**body, "messages": messages, "tools": tools}
        options = self._options.copy()
        output_format = (body.get("output_config") or {}).get("format")
        if output_format and (budget := options.get("budget")):
            options["budget"] = max(1, budget - self._tokens(output_format, body["model"]))
        window, chosen = fit_request(
            messages,
            model=body["model"],
            format="anthropic",
            instructions=body.get("system"),
            tools=tools,
            **options,
        )
        if self._on_window:
            self._on_window(window)
        if chosen is not None:
            body = {**body, "messages": chosen}
            if messages[0]["role"] == "system" and window.request.get("system"):
                body["system"] = window.request["system"]  # The window has moved that message here.
        # Beside a top-level breakpoint, a fifth one would be an error.
        if options.get("cache_marks", True) and not body.get("cache_control"):
            body = _with_breakpoints(body)
        return request.copy(body=body)

    def _tokens(self, output_format: object, model: str) -> int:
        """Count the schema of a structured output, which Claude reads as instructions."""
        return count(
            [],
            model=model,
            instructions=json.dumps(output_format),
            model_family=self._options.get("model_family"),
            model_profile=self._options.get("model_profile"),
            tokenizer=self._options.get("tokenizer"),
        )


def _with_breakpoints(body: dict[str, Any]) -> dict[str, Any]:
    system = [{"role": "system", "content": body["system"]}] if body.get("system") else []
    before = Breakpoints(ANTHROPIC, used=count_breakpoints(body.get("tools")))
    elements = [*system, *body["messages"]]
    marked, _ = with_breakpoints(before, "anthropic", elements, 0, is_first=True)
    if system:
        body = {**body, "system": marked.pop(0)["content"]}
    return {**body, "messages": marked}


def _calls_model(request: APIRequest) -> bool:
    return (request.method.lower(), request.path) == ("post", "/v1/messages")


def _thread_error(request: APIRequest) -> BadRequestError:
    """Build the error that makes the SDK's tool runner send the whole history.

    By default, the runner keeps the conversation on Anthropic's servers (a thread) and sends only
    new messages. This imitates the API's error for a request that cannot use a thread.
    """
    body = {
        "error": {"message": _NO_THREADS, "details": {"error_code": "thread_unsupported_request"}}
    }
    response = httpx2.Response(400, json=body, request=httpx2.Request("POST", request.url))
    return BadRequestError(_NO_THREADS, response=response, body=body)


def _with_history_tools(tools: Sequence[Mapping[str, Any]]) -> list[Mapping[str, Any]]:
    """Add the definitions of the history tools, unless the request already has them. Raises
    `InvalidInputError` if another tool has the name of one, since its results would be replaced."""
    by_name, missing = {tool.get("name"): tool for tool in tools}, []
    for ours in HistoryTools.definitions("anthropic"):
        if (given := by_name.get(ours["name"])) is None:
            missing.append(ours)
        elif given.get("input_schema") != ours["input_schema"]:
            raise InvalidInputError(
                f"With history_tools=True, the name {ours['name']!r} is taken. Rename your tool.",
                field="tools",
            )
    return [*tools, *missing]


def _with_history_results(
    messages: Sequence[Mapping[str, Any]], cache: Cache
) -> list[Mapping[str, Any]]:
    """Return the messages with the real result for each call of a history tool.

    A call sees only the messages before it, so its result is the same in every later request. It is
    cached under a hash of those messages and the call.
    """
    answered: list[Mapping[str, Any]] = []
    results: dict[str, str] = {}
    so_far = blake2b(digest_size=16)
    for message in messages:
        so_far.update(repr(message).encode())
        if isinstance(message["content"], str):
            answered.append(message)
            continue
        blocks = []
        for block in message["content"]:
            if block["type"] == "tool_use" and block["name"] in HISTORY_TOOL_NAMES:
                so_far.update(repr(block).encode())  # A message may have several calls.
                if (result := cache.windows.get(so_far.digest())) is None:
                    result = HistoryTools(answered).call(block["name"], block["input"])
                    cache.windows.put(so_far.digest(), result, sys.getsizeof(result))
                results[block["id"]] = result
            if block["type"] == "tool_result" and block["tool_use_id"] in results:
                result = results.pop(block["tool_use_id"])
                blocks.append({**block, "content": result, "is_error": False})
            else:
                blocks.append(block)
        answered.append({**message, "content": blocks})
    return answered
