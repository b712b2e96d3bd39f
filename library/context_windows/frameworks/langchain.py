"""Gives the model of a LangChain agent the window of `fit`.

agent = create_agent(model, tools, middleware=[WindowMiddleware(budget=32_000)])
"""

import json
from collections.abc import Awaitable, Callable, Iterator
from typing import Any, Unpack

from langchain.agents.middleware import AgentMiddleware, ModelRequest, ModelResponse
from langchain.agents.structured_output import AutoStrategy, ProviderStrategy, ToolStrategy
from langchain.tools import ToolRuntime
from langchain_core.messages import AIMessage, BaseMessage, HumanMessage, merge_message_runs
from langchain_core.runnables.config import run_in_executor
from langchain_core.tools import BaseTool, StructuredTool
from langchain_core.utils.function_calling import convert_to_openai_tool

from context_windows import FittedWindow, HistoryTools, InvalidInputError, ModelProfile
from context_windows.formats.turns import CACHE_BREAKPOINTS_MAX
from context_windows.formats.writing import cache_breakpoints
from context_windows.formats.writing.labels import has_labels
from context_windows.formats.writing.preamble import check_tools
from context_windows.frameworks import NEEDS_WHOLE_HISTORY, MiddlewareOptions, check_options
from context_windows.frameworks._langchain_messages import chosen, describe, plain
from context_windows.frameworks._parts import Json, fit_parts, profile_of
from context_windows.messages.shapes import FormatError, object_or_empty


class WindowMiddleware(AgentMiddleware):
    """Fits the messages into a token budget before every call of the model.

    The model, the system prompt, the tools and the response format are taken from each call. The
    agent's state keeps all messages, and one instance can serve any number of conversations. Put it
    last in the list of middleware, so that it counts what the others add.

    The model gets the agent's own message objects. Only a message that the window has shortened, or
    that gets a cache breakpoint, is a copy.

    Args:
        history_tools: Whether the agent gets the tools `search_history` and `read_message`, with
            which the model can look up any message of the agent's state.
        on_window: A function that is called with each window, for example to log what was left out.
            Its format is `parts`.
        replaces_summarizer: Set this in deepagents. The middleware then takes the place of the
            built-in summarization, which would read the whole state, also in the sub-agent.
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
        replaces_summarizer: bool = False,
        **options: Unpack[MiddlewareOptions],
    ) -> None:
        super().__init__()
        check_options(options)
        self._options = options
        self._on_window = on_window
        self._replaces_summarizer = replaces_summarizer
        definitions = HistoryTools.definitions() if history_tools else []
        self.tools = [_history_tool(each["function"]) for each in definitions]

    @property
    def name(self) -> str:
        """The name by which a framework tells middleware apart."""
        # deepagents replaces a built-in middleware with the user's if both have the same name.
        return "SummarizationMiddleware" if self._replaces_summarizer else type(self).__name__

    def wrap_model_call(
        self, request: ModelRequest, handler: Callable[[ModelRequest], ModelResponse]
    ) -> ModelResponse:
        window, request = self._fit(request)
        if self._on_window:
            self._on_window(window)
        return handler(request)

    async def awrap_model_call(
        self, request: ModelRequest, handler: Callable[[ModelRequest], Awaitable[ModelResponse]]
    ) -> ModelResponse:
        window, request = await run_in_executor(None, self._fit, request)
        if self._on_window:
            self._on_window(window)
        return await handler(request)

    def _fit(self, request: ModelRequest) -> tuple[FittedWindow[Any], ModelRequest]:
        if getattr(request.model, "use_previous_response_id", False):
            message = NEEDS_WHOLE_HISTORY.format("use_previous_response_id")
            raise InvalidInputError(message, field="model")
        model, options = _model_name(request), self._options.copy()
        options["budget"] = options.get("budget") or _ollama_budget(request)
        profile = profile_of(model, options)
        tools, deferred = _tools(request, profile)
        described = describe(request.messages, request.state, deferred)
        system = request.system_message.text if request.system_message else ""
        instructions = "\n\n".join([system, *_later_instructions(request, system)]) or None
        window = fit_parts(
            described, model=model, instructions=instructions, tools=tools, **options
        )
        if _changes_messages(window, options) or has_labels(window.messages):
            messages = [*chosen(request.messages, described, window)]
            request = request.override(messages=_in_valid_turns(messages, profile))
        if options.get("cache_marks", True):
            request = _with_breakpoints(request, profile, tools)
        return window, request


def _history_tool(function: dict[str, Any]) -> BaseTool:
    def run(runtime: ToolRuntime, **arguments: Any) -> str:
        messages = describe(runtime.state["messages"], runtime.state, {})
        return HistoryTools(messages).call(function["name"], arguments)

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


def _ollama_budget(request: ModelRequest) -> int | None:
    """Return the budget for Ollama's `num_ctx`, if it is set. Ollama truncates a longer request
    without an error."""
    own = {name: getattr(request.model, name, None) for name in ("num_ctx", "num_predict")}
    options = object_or_empty(request.model_settings.get("options")) or own
    if not (context_tokens := options.get("num_ctx")):
        return None
    response_tokens = max(options.get("num_predict") or 0, context_tokens // 4)
    return int(context_tokens - min(response_tokens, context_tokens // 2))


def _later_instructions(request: ModelRequest, system: str) -> Iterator[str]:
    """Yield the texts that deepagents will add to the system prompt after this middleware."""
    skills = request.state.get("skills_metadata") or ()
    if any(each["path"] not in system for each in skills):
        from deepagents.middleware.skills import SKILLS_SYSTEM_PROMPT

        yield SKILLS_SYSTEM_PROMPT
        yield json.dumps(plain(skills), ensure_ascii=False)
    memories = request.state.get("memory_contents") or {}
    if any(path not in system for path in memories):
        from deepagents.middleware.memory import MEMORY_SYSTEM_PROMPT

        yield MEMORY_SYSTEM_PROMPT
        yield from memories.values()


def _tools(request: ModelRequest, profile: ModelProfile) -> tuple[list[Json], dict[str, Json]]:
    """Return the definitions that the model reads in every request, and by name those that are
    hidden behind the provider's tool search."""
    visible, deferred = [], {}
    has_search = profile.provider in ("anthropic", "openai")
    for tool in request.tools:
        definition = plain(tool if isinstance(tool, dict) else convert_to_openai_tool(tool))
        if isinstance(tool, BaseTool):
            definition = plain(tool.extras or {}) | definition
        fields = definition | object_or_empty(definition.get("function"))
        if has_search and fields.get("defer_loading"):
            deferred[str(fields.get("name"))] = definition
        elif fields.get("type") == "namespace":
            members = [each for each in fields.get("tools", ()) if not each.get("defer_loading")]
            visible.append({**definition, "tools": members})
        else:
            visible.append(definition)
    visible += _output_tools(request.response_format)
    try:
        check_tools(visible)
    except FormatError:  # The provider decides what is valid. We only need the size.
        visible = [
            {"type": "function", "name": f"tool_{n}", "description": json.dumps(each)}
            for n, each in enumerate(visible)
        ]
    return visible, deferred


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


def _changes_messages(window: FittedWindow[Any], options: MiddlewareOptions) -> bool:
    """Whether the budget or the policy has changed anything. A window also leaves out blank
    messages and others that a provider may ignore, which alone is no reason to touch the request.
    """
    config = object_or_empty(object_or_empty(options.get("policy")).get("config"))
    codes = {each["code"] for each in window.omitted} - {"blank", "replaced", "reasoning_dropped"}
    is_too_long = window.used_tokens + window.left_out_tokens > window.token_budget
    return bool(is_too_long or codes or config.get("compress"))


def _in_valid_turns(messages: list[BaseMessage], profile: ModelProfile) -> list[BaseMessage]:
    """Repair the order of roles, which an eviction may have broken."""
    first = next((at for at, each in enumerate(messages) if each.type != "system"), None)
    if first is not None and isinstance(messages[first], AIMessage):
        messages = [*messages[:first], HumanMessage("[start]"), *messages[first:]]
    # Many chat templates reject two messages of one role in a row.
    return merge_message_runs(messages) if profile.rules.chat_template else messages


def _with_breakpoints(
    request: ModelRequest, profile: ModelProfile, tools: list[Json]
) -> ModelRequest:
    """Add the cache breakpoints that the model needs, unless the app has turned caching on."""
    classes = {each.__name__ for each in type(request.model).__mro__}
    is_bedrock = bool(classes & {"ChatBedrock", "ChatBedrockConverse"})
    format = "bedrock" if is_bedrock else "langchain"
    provider = cache_breakpoints.breakpoint_provider(format, profile)
    settings = {**(getattr(request.model, "model_kwargs", None) or {}), **request.model_settings}
    if not provider or "cache_control" in settings:
        return request
    system = [request.system_message] if request.system_message else []
    messages = [*system, *request.messages]
    elements = [{"type": each.type, "content": each.content} for each in messages]
    count = cache_breakpoints.count_breakpoints
    if is_bedrock or "ChatAnthropic" in classes:
        # LangChain's caching middleware may run after this one, and Claude accepts only four
        # breakpoints. So ours go where that middleware puts its own, which then replace them.
        used = count([*tools, *elements])
        if used >= CACHE_BREAKPOINTS_MAX or count(elements[-1:]):
            return request
        # The setting also marks the tools and the system prompt, for five minutes. Claude rejects
        # such a breakpoint before one with a longer lifetime.
        if is_bedrock and used and '"ttl": "1h"' in json.dumps(plain([tools, elements])):
            return request
        caching = {"cache_control": {"type": "ephemeral"}}
        request = request.override(model_settings=request.model_settings | caching)
        prompt_may_grow = request.state.keys() & {"skills_metadata", "memory_contents"}
        if used or prompt_may_grow or "ChatBedrockConverse" in classes:
            return request
        elements = elements[: len(system)] if provider == cache_breakpoints.ANTHROPIC else []
    before = cache_breakpoints.Breakpoints(provider, used=count(tools))
    marked, _ = cache_breakpoints.with_breakpoints(before, "langchain", elements, 0, is_first=True)
    for at, element in enumerate(marked):
        if element is not elements[at]:
            messages[at] = messages[at].model_copy(update={"content": element["content"]})
    return request.override(system_message=messages.pop(0) if system else None, messages=messages)
