"""Gives the model of a LangChain agent the window of `fit`.

agent = create_agent(model, tools, middleware=[WindowMiddleware(budget=32_000)])
"""

from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Unpack

from langchain.agents.middleware import AgentMiddleware, ModelRequest, ModelResponse
from langchain.agents.structured_output import AutoStrategy, ProviderStrategy, ToolStrategy
from langchain.tools import ToolRuntime
from langchain_core.messages import BaseMessage, SystemMessage, messages_from_dict
from langchain_core.runnables.config import run_in_executor
from langchain_core.tools import BaseTool, StructuredTool
from langchain_core.utils.function_calling import convert_to_openai_tool

from context_windows import FittedWindow, HistoryTools, InvalidInputError, fit
from context_windows.frameworks import NEEDS_WHOLE_HISTORY, MiddlewareOptions, check_options


class WindowMiddleware(AgentMiddleware):
    """Fits the messages into a token budget before every call of the model.

    The model, the system prompt, the tools and the response format are taken from each call. The
    agent's state keeps all messages, and one instance can serve any number of conversations. Put it
    last in the list of middleware, so that it counts what the others add.

    Args:
        history_tools: Whether the agent gets the tools `search_history` and `read_message`, with
            which the model can look up any message of the agent's state.
        on_window: A function that is called with each window, for example to log what was left out.
        options: The arguments of `fit` with the same names, such as `budget` and `policy`.

    Raises:
        WindowError: An option has an invalid value.
        TypeError: An option is unknown.
    """

    def __init__(
        self,
        *,
        history_tools: bool = False,
        on_window: Callable[[FittedWindow[Any]], object] | None = None,
        **options: Unpack[MiddlewareOptions],
    ) -> None:
        super().__init__()
        check_options(options)
        self._options = options
        self._on_window = on_window
        definitions = HistoryTools.definitions() if history_tools else []
        self.tools = [_history_tool(each["function"]) for each in definitions]

    def wrap_model_call(
        self, request: ModelRequest, handler: Callable[[ModelRequest], ModelResponse]
    ) -> ModelResponse:
        return handler(self._with_window(request, self._fit(request)))

    async def awrap_model_call(
        self, request: ModelRequest, handler: Callable[[ModelRequest], Awaitable[ModelResponse]]
    ) -> ModelResponse:
        window = await run_in_executor(None, self._fit, request)
        return await handler(self._with_window(request, window))

    def _fit(self, request: ModelRequest) -> FittedWindow[Any]:
        if getattr(request.model, "use_previous_response_id", False):
            message = NEEDS_WHOLE_HISTORY.format("use_previous_response_id")
            raise InvalidInputError(message, field="model")
        options = self._options.copy()
        if "cache_control" in request.model_settings:
            # LangChain's caching middleware has set breakpoints, and Claude accepts only four.
            options["cache_marks"] = False
        tools = [
            each if isinstance(each, dict) else convert_to_openai_tool(each)
            for each in request.tools
        ]
        return fit(
            request.messages,
            model=_model_name(request),
            format="langchain",
            instructions=_instructions(request.system_message) if request.system_message else None,
            tools=[*tools, *_output_tools(request.response_format)],
            **options,
        )

    def _with_window(self, request: ModelRequest, window: FittedWindow[Any]) -> ModelRequest:
        if self._on_window:
            self._on_window(window)
        messages, system = _original_objects(window, request.messages), request.system_message
        if system and system.text.strip():  # A blank one is not part of the window.
            # Some chat templates have no system role, so the window may not begin with one.
            has_system = messages and messages[0].type == "system"
            system = _system_message(system, messages.pop(0).content) if has_system else None
        return request.override(system_message=system, messages=messages)


def _history_tool(function: dict[str, Any]) -> BaseTool:
    def run(runtime: ToolRuntime, **arguments: Any) -> str:
        return HistoryTools(runtime.state["messages"]).call(function["name"], arguments)

    return StructuredTool(
        name=function["name"],
        description=function["description"],
        args_schema=function["parameters"],
        func=run,
    )


def _model_name(request: ModelRequest) -> str:
    # Each provider's class has its own attribute for the name, but all report it for tracing.
    parameters: dict[str, Any] = getattr(request.model, "_get_ls_params", dict)()
    return request.model_settings.get("model") or parameters.get("ls_model_name") or ""


def _instructions(system: SystemMessage) -> str | list[Any]:
    content: str | list[Any] = system.content
    if isinstance(content, str):
        return content
    return [{"type": "text", "text": each} if isinstance(each, str) else each for each in content]


def _system_message(original: SystemMessage, content: Any) -> SystemMessage:
    """Return the system message with the window's content, such as a cache breakpoint. If the
    window has only joined its text blocks, return the original."""
    given = _instructions(original)
    text = given if isinstance(given, str) else "\n\n".join(block["text"] for block in given)
    return original if content == text else original.model_copy(update={"content": content})


def _output_tools(response_format: Any) -> list[dict[str, Any]]:
    """Return the schemas of a structured response as tools, so that their tokens are counted."""
    if response_format is None:
        return []
    if isinstance(response_format, ToolStrategy):
        specs = {each.name: each for each in response_format.schema_specs}
    elif isinstance(response_format, ProviderStrategy):
        specs = {"structured_response": response_format.schema_spec}
    else:
        is_auto = isinstance(response_format, AutoStrategy)
        strategy = ToolStrategy(response_format.schema if is_auto else response_format)
        # LangChain would give a schema without a title another random name in each call.
        specs = {f"structured_response_{n}": each for n, each in enumerate(strategy.schema_specs)}
    return [
        {"type": "function", "function": {"name": name, "parameters": spec.json_schema}}
        for name, spec in specs.items()
    ]


def _original_objects(window: FittedWindow[Any], given: Sequence[BaseMessage]) -> list[BaseMessage]:
    """Return the window's messages. Each unchanged message is the agent's own object."""
    by_id = {each.id: each for each in given}
    messages = []
    for message in messages_from_dict(window.messages):
        original = by_id.get(message.id)
        is_unchanged = original is not None and _sent_fields(original) == _sent_fields(message)
        messages.append(original if is_unchanged else message)
    return messages


def _sent_fields(message: BaseMessage) -> dict[str, Any]:
    return {name: value for name, value in message if name != "artifact"}
