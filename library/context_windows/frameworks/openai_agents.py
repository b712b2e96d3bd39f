"""An input filter that gives an agent of the OpenAI Agents SDK the window of `fit`.

config = RunConfig(call_model_input_filter=WindowFilter(budget=32_000))
await Runner.run(agent, question, session=session, run_config=config)
"""

import json
import re
import warnings
from collections.abc import Callable, Iterator, Sequence
from contextvars import ContextVar
from itertools import groupby, pairwise
from typing import Any, Unpack

from agents import (
    Agent,
    AgentOutputSchema,
    AgentOutputSchemaBase,
    FunctionTool,
    Handoff,
    RunContextWrapper,
    UserError,
    get_conversation_history_wrappers,
    handoff,
)
from agents.models import get_default_model
from agents.run import CallModelData, ModelInputData
from agents.tool import DEFAULT_APPROVAL_REJECTION_MESSAGE
from agents.tool_context import ToolContext
from anyio import to_thread

from context_windows import FittedWindow, FitWarning, HistoryTools
from context_windows.formats.writing.cache_breakpoints import OPENAI, Breakpoints, with_breakpoints
from context_windows.frameworks import NEEDS_WHOLE_HISTORY, MiddlewareOptions, check_options
from context_windows.frameworks._parts import Json, fit_parts, profile_of
from context_windows.frameworks._requests import fit_request, is_untouched
from context_windows.messages.parts import NO_OUTPUT

_CHAT_ID = "__fake_id__"
"""The id that the SDK gives to all items from APIs other than OpenAI's Responses API."""

_BREAKPOINT = "prompt_cache_breakpoint"
"""The only kind of cache breakpoint that the SDK passes on. LiteLLM translates it for Claude."""

_USER_RECORD = re.compile(r'\d+\. (user[: ]|\{.*"role": "user")')
"""Matches a user's message in a nested history, which has one line for each item."""

_NEWEST_RECORDS_MAX = 3
"""How many of the user's messages in a nested history are protected, besides the first. A short
part is never shortened, so an unlimited number of parts could exceed any budget."""

_history: ContextVar[Sequence[Json]] = ContextVar("history", default=())
"""The whole input of the model call whose tools are running. The SDK does not give it to tools."""


class WindowFilter:
    """Fits the input into a token budget before every call of the model.

    The model, the instructions, the tools, the handoffs and the output schema are taken from the
    agent that makes the call. The session and the run's result stay whole, and one instance can
    serve many conversations at once.

    Args:
        model: The model, if the `RunConfig` overrides the agent's. The SDK does not show that to a
            filter.
        on_window: Is called with each window.
        rejection_prefix: The text with which your `rejection_message`s begin, such as "Rejected:".
            A call that a person has rejected stays in the window, but the SDK does not mark its
            result. Its default message is recognized in any case.
        options: The arguments of `fit`, such as `budget` and `policy`.
    """

    def __init__(
        self,
        *,
        model: str | None = None,
        on_window: Callable[[FittedWindow[Any]], object] | None = None,
        rejection_prefix: str = "",
        **options: Unpack[MiddlewareOptions],
    ) -> None:
        if "history_tools" in options:
            raise TypeError(
                "The Agents SDK lets no filter add tools. Give them to the agent instead:"
                " Agent(tools=[*tools, *window_filter.history_tools])."
            )
        check_options(options)
        self._model = model
        self._options = options
        self._on_window = on_window
        self._rejections = DEFAULT_APPROVAL_REJECTION_MESSAGE, *filter(None, [rejection_prefix])
        self.history_tools = [self._tool(**each["function"]) for each in HistoryTools.definitions()]
        """The tools `search_history` and `read_message`, with which the model can read what the
        window leaves out. Add them to the agent's `tools`."""

    async def __call__(self, call: CallModelData[Any]) -> ModelInputData:
        """Return the window of one call's input."""
        if _lacks_its_calls(call.model_data.input):
            settings = "previous_response_id, auto_previous_response_id and conversation_id"
            # An error would lose the results of tools that have already run.
            warnings.warn(NEEDS_WHOLE_HISTORY.format(settings), FitWarning, stacklevel=2)
            return call.model_data
        groups = _grouped(call.model_data.input)
        messages = [*map(self._marked, groups)]
        _history.set(messages)
        tools = await _tools(call.agent, call.context)
        window, fitted = await to_thread.run_sync(self._fit, call, groups, messages, tools)
        if self._on_window:
            self._on_window(window)
        return fitted

    def _marked(self, group: list[Json]) -> Json:
        """Return the message for a group, with metadata if it has a person's words."""
        message = _message_for_fit(group)
        if _is_nested_history(message):
            parts = _nested_parts(message)
            return {"role": "assistant", "parts": parts, "metadata": {"written_by": "user"}}
        output = message.get("output") if _is_result(message) else None
        if isinstance(output, str) and output.startswith(self._rejections):
            message["metadata"] = {"denied": True}
        return message

    def _fit(
        self,
        call: CallModelData[Any],
        groups: list[list[Json]],
        messages: list[Json],
        tools: list[Any],
    ) -> tuple[FittedWindow[Any], ModelInputData]:
        items, instructions = call.model_data.input, call.model_data.instructions
        model = self._model or _model_name(call.agent.model)
        arguments: Json = {"model": model, "instructions": instructions, "tools": tools}
        window: FittedWindow[Any]
        profile = profile_of(model, self._options)
        is_other_model = profile.provider != "openai" and all(map(_is_portable, items))
        if is_other_model or _is_from_chat_model(items):
            # The format of the Responses API has no place for other providers' signatures.
            window = fit_parts(messages, **arguments, **self._options)
            if is_untouched(window, self._options):
                window.omitted = []
            else:
                items = [*map(_rejoined, _restored(groups, window))]
        else:
            window, chosen = fit_request(
                messages, format="openai-responses", **arguments, **self._options
            )
            items = items if chosen is None else [*map(_rejoined, chosen)]
        fitted = ModelInputData(items, instructions)
        if self._options.get("cache_marks", True):
            kind = profile.caching.breakpoints
            if kind == OPENAI:
                fitted.input = _with_openai_breakpoints(items)
            elif kind == "anthropic" and "litellm/" in model:
                fitted = _with_claude_breakpoints(fitted)
        return window, fitted

    def _tool(self, name: str, description: str, parameters: Json) -> FunctionTool:
        async def run(context: ToolContext[Any], arguments: str) -> str:
            # Without this filter, the history could be that of an earlier run in the same task.
            if getattr(context.run_config, "call_model_input_filter", None) is not self:
                raise UserError(f"{name} needs its WindowFilter as the call_model_input_filter.")
            return await to_thread.run_sync(HistoryTools(_history.get()).call, name, arguments)

        return FunctionTool(name, description, parameters, run, strict_json_schema=False)


def _model_name(model: Any) -> str:
    if model is None or isinstance(model, str):
        return str(model or get_default_model())
    name = str(getattr(model, "model", type(model).__name__))
    is_litellm = any(base.__name__ == "LitellmModel" for base in type(model).__mro__)
    return f"litellm/{name}" if is_litellm else name


async def _tools(agent: Agent[Any], context: Any) -> list[Any]:
    """The agent's tools, handoffs and output schema, as `fit` takes them."""
    tools = await agent.get_all_tools(RunContextWrapper(context))
    handoffs = [each if isinstance(each, Handoff) else handoff(each) for each in agent.handoffs]
    # Of the tools with one name, the SDK sends the last. Hosted tools may share a name.
    by_name = {_tool_key(each): each for each in (*tools, *handoffs)}
    output = agent.output_type
    if output not in (None, str) and not isinstance(output, AgentOutputSchemaBase):
        output = AgentOutputSchema(output)
    if output in (None, str) or output.is_plain_text():
        return [*by_name.values()]
    schema = {"type": "function", "name": "output_schema", "parameters": output.json_schema()}
    return [*by_name.values(), schema]


def _tool_key(tool: Any) -> object:
    if isinstance(tool, Handoff):
        return tool.tool_name
    return tool.qualified_name if isinstance(tool, FunctionTool) else id(tool)


def _is_nested_history(item: Json) -> bool:
    """Whether this is the message into which `nest_handoff_history` has put the conversation."""
    if item.get("role") != "assistant" or item.get("id"):
        return False
    start, end = get_conversation_history_wrappers()
    text = _text(item)
    return f"\n{start}\n" in text and text.endswith(end)


def _text(item: Json) -> str:
    return "\n".join(block.get("text", "") for block in _input_blocks(item))


def _nested_parts(item: Json) -> list[Json]:
    """Split a nested history into text parts. A window cuts the middle out of the largest parts,
    so the user's messages and the wrappers get parts of their own."""
    lines = _text(item).split("\n")
    users = [at for at, line in enumerate(lines) if _USER_RECORD.match(line)]
    protected = {0, 1, *users[:1], *users[-_NEWEST_RECORDS_MAX:], len(lines) - 1}
    bounds = sorted(protected | {at + 1 for at in protected})
    return [{"type": "text", "text": "\n".join(lines[a:b])} for a, b in pairwise(bounds)]


def _rejoined(item: Json) -> Json:
    """Return a nested history as one text again, and any other item as it is."""
    if not _is_nested_history(item):
        return item
    # The format of the Responses API has put empty lines between the parts.
    return {"role": "assistant", "content": _text(item).replace("\n\n", "\n")}


def _lacks_its_calls(items: Sequence[Json]) -> bool:
    """Whether the input has results but nothing from the model, as when OpenAI keeps the
    conversation. The SDK does not show that setting to a filter."""
    return all(map(_is_input, items)) and any(map(_is_result, items))


def _is_result(item: Json) -> bool:
    return str(item.get("type")).endswith(("_output", "_approval_response"))


def _is_from_chat_model(items: Sequence[Json]) -> bool:
    """Whether the newest answer came from another API than OpenAI's Responses API."""
    answers = (item for item in reversed(items) if item.get("id") and not _is_input(item))
    return bool(next(answers, {}).get("id") == _CHAT_ID)


def _is_portable(item: Json) -> bool:
    """Whether none of OpenAI's rules about its reasoning and its own tools concern this item."""
    if item.get("type") == "reasoning":
        return bool(item.get("content"))  # Only open models show their reasoning.
    return item.get("type") in (None, "message", "function_call", "function_call_output")


def _is_input(item: Json) -> bool:
    """Whether an item was written by the app or by a tool, and not by the model."""
    return _is_result(item) or item.get("role") not in (None, "assistant")


def _grouped(items: Sequence[Json]) -> list[list[Json]]:
    """Return the items of each message. The SDK splits a chat model's answer into its thinking, its
    text and its calls, and they must stay or leave together."""
    if not _is_from_chat_model(items):
        return [[item] for item in items]
    groups: list[list[Json]] = []
    for is_answer, run in groupby(items, key=lambda item: bool(_answer_parts(item))):
        adjacent = list(run)
        groups += [adjacent] if is_answer else [[item] for item in adjacent]
    return groups


def _answer_parts(item: Json) -> list[Json]:
    """Return the parts for a chat model's signed thinking, text or call; none for other items."""
    if thinking := (item.get("provider_data") or {}).get("thinking_blocks"):
        return [_thinking_part(block) for block in thinking]
    if item.get("id") != _CHAT_ID or _is_input(item):
        return []
    if item.get("type") == "function_call":
        named = {"tool_call_id": item["call_id"], "name": item["name"]}
        return [{"type": "tool_call", **named, "input": _parsed(item["arguments"])}]
    blocks = item.get("content") if item.get("type") == "message" else None
    if isinstance(blocks, list) and all(block.get("text") for block in blocks):
        return [{"type": "text", "text": block["text"]} for block in blocks]
    return []


def _parsed(arguments: str) -> Any:
    try:
        return json.loads(arguments or "{}")
    except ValueError:
        return arguments


def _message_for_fit(group: list[Json]) -> Json:
    parts = [part for item in group for part in _answer_parts(item)]
    if len(group) > 1 or any(part["type"] == "reasoning" for part in parts):
        return {"role": "assistant", "parts": parts}
    return {name: value for name, value in group[0].items() if name != "provider_data"}


def _thinking_part(block: Json) -> Json:
    signature = block.get("signature") or block.get("data") or ""
    return {"type": "reasoning", "text": block.get("thinking") or "", "signature": signature}


def _restored(groups: list[list[Json]], window: FittedWindow[Any]) -> Iterator[Json]:
    """Convert a window in the format `parts` to items. An unchanged item is the same object."""
    # The window does not report the results that it compresses, so those are compared instead.
    changed = {omission["seq"] for omission in window.omitted}
    for message in window.messages:
        seq, parts = message["seq"], message["parts"]
        group = groups[seq - 1] if seq else [{}]
        item = group[0]
        if len(group) > 1:
            yield from _restored_answer(group, parts)
        elif item.get("type") == "function_call_output":
            output = parts[0]["output"]
            output = _blocks(output, "input_text") if isinstance(output, list) else output
            yield item if output in (item["output"], NO_OUTPUT) else {**item, "output": output}
        elif item and seq not in changed:
            yield item
        elif parts and item.get("type") != "reasoning":  # Its signature is for the whole text.
            yield _changed_item(item, message["role"], parts)


def _restored_answer(group: list[Json], parts: list[Json]) -> Iterator[Json]:
    """Yield the items of an answer as far as the window has their parts."""
    texts = [part for part in parts if part["type"] == "text"]
    calls = {part["tool_call_id"]: part for part in parts if part["type"] == "tool_call"}
    thinking = [(part.get("signature"), part["text"]) for part in parts if "signature" in part]
    for item in group:
        own = _answer_parts(item)
        if own[0]["type"] == "reasoning":  # Its signature is for the whole text.
            if all((part["signature"], part["text"]) in thinking for part in own):
                yield item
            continue
        if own[0]["type"] == "tool_call":
            shown, field = [calls[item["call_id"]]] if item["call_id"] in calls else [], "input"
        else:
            shown, texts, field = texts[: len(own)], texts[len(own) :], "text"
        if [part[field] for part in shown] == [part[field] for part in own]:
            yield item
        elif shown:
            yield _changed_item(item, "assistant", shown)


def _changed_item(item: Json, role: str, parts: list[Json]) -> Json:
    first = parts[0]
    if first["type"] == "tool_call":
        return {**item, "arguments": json.dumps(first["input"], ensure_ascii=False)}
    if first["type"] == "tool_result":
        call_id = first["tool_call_id"]
        return {"type": "function_call_output", "call_id": call_id, "output": first["output"]}
    is_answer = role == "assistant" and isinstance(item.get("content"), list)
    content = _blocks(parts, "output_text" if is_answer else "input_text")
    return {**item, "role": role, "content": content}


def _blocks(parts: list[Json], text_type: str) -> list[Json]:
    return [{**part, "type": text_type} if part["type"] == "text" else part for part in parts]


def _with_openai_breakpoints(items: list[Json]) -> list[Json]:
    """Add the breakpoints of `fit`. The instructions cannot have one, so the first message does."""
    marked, _ = with_breakpoints(Breakpoints(OPENAI), "openai-responses", items, 0, is_first=True)
    if items and _is_input(items[0]) and not _has_breakpoints(items):
        marked[0] = _with_breakpoint(items[0])
    return marked


def _with_claude_breakpoints(fitted: ModelInputData) -> ModelInputData:
    """Add cache breakpoints after the instructions, at the end, and at the end of the previous
    request, unless the input already has some. Claude looks only 20 blocks back for that prefix,
    which parallel calls can exceed."""
    items = list(fitted.input)
    if _has_breakpoints(items):
        return fitted
    is_input = [*map(_is_input, items), False]
    for at in [at for at in range(len(items)) if is_input[at] and not is_input[at + 1]][-2:]:
        items[at] = _with_breakpoint(items[at])
    if fitted.instructions:  # Only an item can have a breakpoint. LiteLLM sends both alike.
        items.insert(0, _with_breakpoint({"role": "system", "content": fitted.instructions}))
    return ModelInputData(items, None)


def _has_breakpoints(items: list[Json]) -> bool:
    return any(_BREAKPOINT in block for item in items for block in _input_blocks(item))


def _with_breakpoint(item: Json) -> Json:
    if not (blocks := _input_blocks(item)):
        return item
    blocks = [*blocks[:-1], {**blocks[-1], _BREAKPOINT: {"mode": "explicit"}}]
    return {**item, "output" if "output" in item else "content": blocks}


def _input_blocks(item: Json) -> list[Json]:
    content = item.get("output") or item.get("content")
    if content and isinstance(content, str):
        return [{"type": "input_text", "text": content}]
    return content if isinstance(content, list) else []
