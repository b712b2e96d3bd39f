"""A capability that gives an agent of Pydantic AI the window of `fit`.

    agent = Agent("openai:gpt-5.2", capabilities=[WindowCapability(budget=32_000)])

The framework's converters for other formats merge messages and lose fields. So `fit` gets only what
the model reads of each part, and the window is rebuilt from the framework's own objects.
"""

from collections import deque
from collections.abc import Callable, Container, Iterator, Sequence
from dataclasses import replace
from datetime import datetime
from itertools import groupby, pairwise
from typing import Any, NamedTuple, Unpack

from anyio import to_thread
from pydantic_ai import FunctionToolset, RunContext, Tool
from pydantic_ai import messages as ai
from pydantic_ai.capabilities import AbstractCapability, CapabilityOrdering
from pydantic_ai.models import ModelRequestContext, ModelRequestParameters
from pydantic_core import to_jsonable_python

from context_windows import FittedWindow, HistoryTools, InvalidInputError
from context_windows.frameworks import NEEDS_WHOLE_HISTORY, MiddlewareOptions, check_options
from context_windows.frameworks._parts import Json, fit_parts
from context_windows.frameworks._requests import is_untouched
from context_windows.messages.parts import NO_OUTPUT

_AT = "at"
"""The field of a part for `fit` that holds the position of the framework's object in its list."""


class WindowCapability(AbstractCapability[Any]):
    """Fits the messages into a token budget before every call of the model.

    The model, the instructions and the tools are taken from the call. The run's own messages stay
    whole, and one instance can serve many conversations at once.

    Args:
        history_tools: Whether the model also gets `search_history` and `read_message`, with which
            it can read what the window leaves out.
        on_window: Is called with each window. Its format is `parts`, in which each part of a
            `ModelRequest` is a separate message.
        options: The arguments of `fit`, such as `budget` and `policy`. `cache_marks` turns on the
            model setting `cache`, unless you have set it yourself.
    """

    def __init__(
        self,
        *,
        history_tools: bool = False,
        on_window: Callable[[FittedWindow[Any]], object] | None = None,
        **options: Unpack[MiddlewareOptions],
    ) -> None:
        check_options(options)
        self._options = options
        self._on_window = on_window
        self._toolset = _history_toolset() if history_tools else None

    # The base class is a dataclass, which would make all instances equal.
    __eq__ = object.__eq__
    __hash__ = object.__hash__

    def get_ordering(self) -> CapabilityOrdering:
        """Run last, so that what other capabilities add to a request is counted."""
        return CapabilityOrdering(position="innermost")

    def get_toolset(self) -> FunctionToolset[Any] | None:
        """Return the history tools, if they are turned on."""
        return self._toolset

    async def prepare_model_request(
        self, ctx: RunContext[Any], request_context: ModelRequestContext
    ) -> ModelRequestContext:
        """Replace the messages of one attempt by their window."""
        settings = request_context.model_settings or {}
        all_settings = {**(request_context.model.settings or {}), **settings}
        for name in ("openai_previous_response_id", "openai_conversation_id"):
            if all_settings.get(name):
                raise InvalidInputError(NEEDS_WHOLE_HISTORY.format(name), field="model_settings")
        window, messages = await to_thread.run_sync(self._fit, request_context, ctx.messages)
        if self._on_window:
            self._on_window(window)
        if self._options.get("cache_marks", True) and "cache" not in all_settings:
            settings = {**settings, "cache": True}
        return replace(request_context, messages=messages, model_settings=settings)

    def _fit(
        self, request: ModelRequestContext, history: Sequence[ai.ModelMessage]
    ) -> tuple[FittedWindow[Any], list[ai.ModelMessage]]:
        parameters = request.model_request_parameters
        texts = [part.content for part in parameters.instruction_parts or ()]
        texts.append(parameters.prompted_output_instructions or "")
        entries = list(_entries(request.messages, _sent_by_tools(history)))
        window = fit_parts(
            [entry.message for entry in entries if entry.message],
            # A `FallbackModel` has the names of all its models, and tries the first one first.
            model=request.model.model_name.removeprefix("fallback:").partition(",")[0],
            instructions="\n\n".join(filter(None, texts)) or None,
            tools=_tools(parameters),
            **self._options,
        )
        if is_untouched(window, self._options):
            window.omitted = []
            return window, request.messages
        return window, _rebuilt(request.messages, entries, window)


class _Entry(NamedTuple):
    """A response, or one part of a request, with the message that `fit` gets for it."""

    position: int
    """The index of the response or request in the framework's list."""
    original: Any
    message: Json | None
    """None for a record of the framework, such as a change of tools. Records are always kept."""


def _history_toolset() -> FunctionToolset[Any]:
    def tool(name: str, description: str, parameters: Json) -> Tool[Any]:
        def run(ctx: RunContext[Any], /, **arguments: Any) -> str:
            messages = [entry.message for entry in _entries(ctx.messages) if entry.message]
            return HistoryTools(messages).call(name, arguments)

        return Tool.from_schema(run, name, description, parameters, takes_ctx=True)

    return FunctionToolset([tool(**each["function"]) for each in HistoryTools.definitions()])


def _tools(parameters: ModelRequestParameters) -> list[Json]:
    """The definitions that the model reads: the visible tools, and the schema of the output."""
    visible = {*parameters.declared_tool_defs, *parameters.revealed_tool_names}
    schemas = [
        (name, tool.description, tool.parameters_json_schema)
        for name, tool in parameters.tool_defs.items()
        if name in visible
    ]
    if (output := parameters.output_object) and parameters.output_mode == "native":
        schemas.append(("output_schema", output.description, output.json_schema))
    return [
        {"type": "function", "name": name, "description": description or "", "parameters": schema}
        for name, description, schema in schemas
    ]


# --- from the framework to `fit` ----------------------------------------------------------------


def _sent_by_tools(messages: Sequence[ai.ModelMessage]) -> set[datetime]:
    """Return the timestamps of the user prompts that are the `content` of a `ToolReturn`.

    Such a prompt is made with the results, in the run that made the calls. A person's prompt is in
    a separate request, or begins a new run.
    """
    found = set()
    for response, request in pairwise(messages):
        if response.kind != "response" or not request.run_id or request.run_id != response.run_id:
            continue
        if any(isinstance(part, ai.ToolReturnPart) for part in request.parts):
            found |= {each.timestamp for each in request.parts if each.part_kind == "user-prompt"}
    return found


def _entries(
    messages: Sequence[ai.ModelMessage], from_tools: Container[datetime] = ()
) -> Iterator[_Entry]:
    for position, message in enumerate(messages):
        if isinstance(message, ai.ModelRequest):
            for part in message.parts:
                if described := _request_message(part):
                    described["metadata"] = _metadata(part, from_tools)
                yield _Entry(position, part, described)
        elif message.parts:
            parts = [{**_response_part(part), _AT: at} for at, part in enumerate(message.parts)]
            yield _Entry(position, message, {"role": "assistant", "parts": parts})


def _metadata(part: Any, from_tools: Container[datetime]) -> Json:
    """Return what a compaction must know about a part of a request."""
    if isinstance(part, ai.UserPromptPart) and part.timestamp in from_tools:
        return {"written_by": "tool"}
    if isinstance(part, ai.SystemPromptPart) and part.context_id:
        return {"in_force": part.context_id}
    if isinstance(part, ai.BaseToolReturnPart):
        if part.outcome == "denied":
            return {"denied": True}
        if part.tool_kind == "capability-load":
            return {"in_force": part.tool_call_id}
    if isinstance(part, ai.CapabilityPart):
        if hasattr(part, "withdrawn"):  # A `StatePart`, which older versions do not have.
            return {"in_force": f"{part.kind} {part.key}"}
        if part.rendering.voice == "instruction" and part.scope == "conversation":
            return {"in_force": f"{part.kind} {part.capability_id}"}
        if isinstance(part.source, ai.UserSource):
            return {"written_by": "user"}
    return {}


def _request_message(part: Any) -> Json | None:
    if isinstance(part, ai.SystemPromptPart):
        return {"role": "system", "parts": _content_parts(part.content)}
    if isinstance(part, ai.UserPromptPart):
        return {"role": "user", "parts": _content_parts(part.content)}
    if isinstance(part, ai.BaseToolReturnPart):
        items = part.content_items(mode="str", wrap_if_error=False)
        output = _content_parts(items) if part.files else part.model_response_str()
        result = {"type": "tool_result", "tool_call_id": part.tool_call_id, "output": output}
        failed = {} if part.outcome == "success" else {"is_error": True}
        return {"role": "tool", "parts": [result | failed]}
    if isinstance(part, ai.SpeechPart):
        return {"role": "user", "parts": _content_parts(part.content)}
    # Other text does not come from the user, so it must not take the place of the user's task.
    if isinstance(part, ai.CapabilityPart):
        return {"role": "tool", "parts": _content_parts(part.model_content())}
    if part.part_kind == "retry-prompt" and part.tool_name:
        result = {"type": "tool_result", "tool_call_id": part.tool_call_id}
        return {"role": "tool", "parts": [{**result, "output": part.model_response()}]}
    if part.part_kind in ("retry-prompt", "retry-feedback"):
        return {"role": "tool", "parts": _content_parts(part.model_response())}
    return None


def _items(content: Any) -> Sequence[Any]:
    return [content] if isinstance(content, str | ai.TextContent) else content or [""]


def _content_parts(content: Any) -> list[Json]:
    return [{**_content_part(item), _AT: at} for at, item in enumerate(_items(content))]


def _content_part(item: Any) -> Json:
    if isinstance(item, str | ai.TextContent):
        return {"type": "text", "text": item if isinstance(item, str) else item.content}
    if isinstance(item, ai.BinaryContent):
        return {"type": "file", "mediaType": item.media_type, "url": item.data_uri}
    if isinstance(item, ai.FileUrl):
        # `media_type` raises an error for a URL without a file extension.
        kind = item.kind.removesuffix("-url")
        media_type = "application/pdf" if kind == "document" else f"{kind}/*"
        return {"type": "file", "mediaType": media_type, "url": item.url}
    if isinstance(item, ai.UploadedFile):
        is_image = item.media_type.startswith("image/")
        return {"type": "input_image" if is_image else "input_file", "file_id": item.file_id}
    return {"type": f"data-{item.kind}"}  # A cache point, which costs no tokens.


def _response_part(part: Any) -> Json:
    if isinstance(part, ai.TextPart | ai.FilePart):
        return _content_part(part.content)
    if isinstance(part, ai.ToolCallPart):
        call = {"type": "tool_call", "tool_call_id": part.tool_call_id, "name": part.tool_name}
        return {**call, "input": part.args_as_dict()}
    if isinstance(part, ai.ThinkingPart):
        reasoning = {"type": "reasoning", "text": part.content}
        if not part.signature:
            return reasoning
        is_claudes = part.provider_name in ("anthropic", "bedrock")
        return {**reasoning, "signature" if is_claudes else "encrypted_content": part.signature}
    # The provider's own tools and summaries are counted as JSON, and never shortened.
    content = part.args if isinstance(part, ai.BaseToolCallPart) else getattr(part, "content", part)
    content = to_jsonable_python(content, bytes_mode="base64", fallback=str)
    return {"type": "pydantic_ai", "content": content}


# --- from the window back to the framework ------------------------------------------------------


def _rebuilt(
    messages: Sequence[ai.ModelMessage], entries: Sequence[_Entry], window: FittedWindow[Any]
) -> list[ai.ModelMessage]:
    """Convert the window to the framework's messages. An unchanged message is the same object."""
    rebuilt: list[ai.ModelMessage] = []
    for position, group in groupby(_kept_parts(entries, window), lambda each: each[0]):
        parts = [part for _, part in group]
        original = ai.ModelRequest([]) if position is None else messages[position]
        is_whole = [*map(id, parts)] == [*map(id, original.parts)]
        rebuilt.append(original if is_whole else replace(original, parts=parts))
    return rebuilt


def _kept_parts(
    entries: Sequence[_Entry], window: FittedWindow[Any]
) -> Iterator[tuple[int | None, Any]]:
    """Yield the framework's parts for the window, each with the index of its message. The index is
    None for a text that the window has added."""
    records = deque((at, entry) for at, entry in enumerate(entries) if entry.message is None)
    fitted = [(at, entry) for at, entry in enumerate(entries) if entry.message]
    for message in window.messages:
        if message["seq"] is None:
            # The framework adds its own result for a call that has none.
            texts = (part["text"] for part in message["parts"] if part["type"] == "text")
            yield from ((None, ai.UserPromptPart(text)) for text in texts)
            continue
        at, entry = fitted[message["seq"] - 1]
        while records and records[0][0] < at:
            record = records.popleft()[1]
            yield record.position, record.original
        yield from ((entry.position, part) for part in _restored(entry, message["parts"]))
    yield from ((record.position, record.original) for _, record in records)


def _restored(entry: _Entry, shown: list[Json]) -> list[Any]:
    """Return the framework's parts for an entry, given the parts that the window has of it."""
    original, given = entry.original, (entry.message or {})["parts"]
    if isinstance(original, ai.ModelResponse):
        return _restored_response(original.parts, given, shown)
    if shown == given:
        return [original]
    if isinstance(original, ai.BaseToolReturnPart):
        return [_restored_result(original, shown[0]["output"])]
    if given[0]["type"] == "tool_result":
        return [replace(original, content=shown[0]["output"])]
    if isinstance(original, ai.SpeechPart):
        return [ai.UserPromptPart(_restored_content(_items(original.content), shown))]
    # The part keeps its type, because the framework frames untrusted text by that type.
    if not isinstance(original, ai.UserPromptPart | ai.CapabilityPart):
        return [replace(original, content="\n\n".join(part["text"] for part in shown))]
    items = _restored_content(_items(original.content), shown)
    is_single = isinstance(original.content, str | ai.TextContent)
    return [replace(original, content=items[0] if is_single else items)]


def _restored_content(items: Sequence[Any], shown: list[Json]) -> list[Any]:
    restored = []
    for part in shown:
        item: Any = items[part[_AT]] if _AT in part else None
        is_whole = isinstance(item, ai.TextContent) and item.content == part.get("text")
        restored.append(part["text"] if part["type"] == "text" and not is_whole else item)
    return restored


def _restored_result(result: Any, output: Any) -> Any:
    # The framework parses the results of its own kinds of tools, such as the tool search.
    if result.tool_kind or not result.has_content() or output == NO_OUTPUT:
        return result
    if isinstance(output, list) and result.files:
        output = _restored_content(result.content_items(mode="str", wrap_if_error=False), output)
    return replace(result, content=output)


def _restored_response(originals: Sequence[Any], given: list[Json], shown: list[Json]) -> list[Any]:
    if shown == given:
        return list(originals)
    parts = []
    for part in shown:
        if _AT in part and part == given[part[_AT]]:
            parts.append(originals[part[_AT]])
        elif part["type"] == "tool_call":
            parts.append(replace(originals[part[_AT]], args=part["input"]))
        elif part["type"] == "text":
            parts.append(ai.TextPart(part["text"]))
    # OpenAI accepts reasoning only with the items that followed it, and their ids only with the
    # reasoning. So a response that has changed is sent without both.
    return [
        replace(part, id=None) if isinstance(part, ai.TextPart | ai.ToolCallPart) else part
        for part in parts
        if not (isinstance(part, ai.ThinkingPart) and (part.id or "").startswith("rs_"))
    ]
