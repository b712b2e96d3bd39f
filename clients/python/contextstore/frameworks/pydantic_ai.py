"""The message history of Pydantic AI.

history = ContextStoreHistory("chat-42", AsyncStore(), budget=100_000)
messages = await history.load()
await agent.run("Where is my order?", message_history=messages, capabilities=[history])

A message is stored as parts that the server and other SDKs understand, and one more part with its
outline: the message's JSON with holes for those parts. A request becomes one message for each role.
"""

import json
import re
from collections import defaultdict, deque
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from datetime import datetime
from hashlib import sha256
from itertools import pairwise
from types import EllipsisType
from typing import Any

from pydantic import TypeAdapter
from pydantic_ai import RunContext
from pydantic_ai.capabilities import AbstractCapability, CapabilityOrdering
from pydantic_ai.messages import (
    ModelMessage,
    ModelMessagesTypeAdapter,
    ThinkingPart,
    ToolReturnPart,
)
from pydantic_ai.models import ModelRequestContext, ModelRequestParameters
from pydantic_ai.run import AgentRunResult
from pydantic_ai.ui.vercel_ai import VercelAIAdapter
from pydantic_ai.ui.vercel_ai.request_types import UIMessage

from contextstore.async_store import AsyncContext, AsyncStore
from contextstore.core.errors import NotFound
from contextstore.core.keywords import checked_keywords
from contextstore.core.messages import JsonObject, is_compressed, is_recalled, with_usage
from contextstore.core.responses import Window
from contextstore.frameworks.blanks import read, with_blanks
from contextstore.frameworks.model_calls import (
    AsyncCalledContext,
    function_definition,
    stale_seqs,
)
from contextstore.policies import Policy

OUTLINE = "data-pydantic-ai"
"""The type of the part that holds a message's outline: its Pydantic AI JSON, with placeholders for
the content. It costs no tokens. The outline is in `providerOptions`, which hides the agent's
instructions from browsers that read the format `ai-sdk`."""
OWN = "pydantic_ai"
"""The part type, and the field of file parts, for data that only Pydantic AI understands."""
HOLE = "$part"
"""The key of a placeholder in a message's stored JSON. Its value names the part to put there."""
_CUT = re.compile(r" of message seq \d+ omitted \.\.\.]| omitted; read_message\(seq=\d+\)]")
"""The end of the marker in a text that the window has shortened."""
_NOTE = re.compile(r"\[old (image|audio|video|file) cleared(: .*)?]", re.DOTALL)
"""The text that the window has in place of an old file."""
_ROLES = {"system-prompt": "system", "user-prompt": "user"}
_CALLS = ("tool-call", "tool-search-call", "capability-load-call")
_RESULTS = ("tool-return", "tool-search-return", "capability-load-return")
_FILES = ("binary", "image-url", "audio-url", "video-url", "document-url")
_UI_MESSAGES: TypeAdapter[list[UIMessage]] = TypeAdapter(list[UIMessage])


class ContextStoreHistory(AbstractCapability[Any]):
    """One conversation. An agent gets its window, which fits the budget and keeps each tool call
    with its result.

    As a capability of a run, it stores the new messages before each call of the model and at the
    end. So the budget also holds inside the run, and a run that fails keeps its finished steps.
    The call's instructions and tools count against the budget. The model setting `cache` is turned
    on, unless you have set it yourself.

    Args:
        conversation_id: The id of the context.
        store: The client.
        budget: Maximum size of the window in tokens; by default what `model` takes.
        model: The model that gets the window; by default the model of each call.
        policy: A strategy or a stored policy, as in `Store.context`.
        metadata: Metadata of the context, such as the user by whom `erase` finds it.
        retention: Time without a write after which a context is purged, such as `30d`.
    """

    @checked_keywords
    def __init__(
        self,
        conversation_id: str,
        store: AsyncStore,
        *,
        budget: int | None = None,
        model: str | None = None,
        policy: str | Policy | None = None,
        metadata: Mapping[str, Any] | None = None,
        retention: str | EllipsisType | None = ...,
    ) -> None:
        self._context = AsyncCalledContext(
            store,
            conversation_id,
            budget=budget,
            model=model,
            policy=policy,
            metadata=metadata,
            retention=retention,
        )

    async def load(self) -> list[ModelMessage]:
        """Return the `message_history` for the next run. It is empty for a new conversation."""
        chat = await self._context.latest()
        try:
            stored = await _stored_in(chat, await chat.window("parts", explain=True))
        except NotFound:
            return []
        is_foreign = any(map(_is_foreign, stored))
        return await _converted(chat) if is_foreign else _to_model_messages(stored)

    async def for_run(self, ctx: RunContext[Any]) -> AbstractCapability[Any]:
        return _Run(self._context)

    def get_ordering(self) -> CapabilityOrdering:
        return CapabilityOrdering(position="innermost")


class _Run(AbstractCapability[Any]):
    """Stores the messages of one run, and applies the window to its model calls. It runs after the
    other capabilities, so it never brings back what their history processors have removed."""

    def __init__(self, context: AsyncCalledContext) -> None:
        self._context = context
        self._chat: AsyncContext | None = None
        """The context with the settings of this run's latest call."""
        self._window: Window | None = None
        """The window of this run's latest model call."""
        self._known: set[object] = set()
        """The keys of the message parts that are already stored, or that the run began with."""
        self._first_version: int | None = None
        """The version of the window at the first call of the model."""

    def get_ordering(self) -> CapabilityOrdering:
        return CapabilityOrdering(position="innermost")

    async def before_run(self, ctx: RunContext[Any]) -> None:
        self._known.update(key for message in ctx.messages for key in _keys(message))

    async def prepare_model_request(
        self, ctx: RunContext[Any], request_context: ModelRequestContext
    ) -> ModelRequestContext:
        # A `FallbackModel` has the names of all its models, and tries the first one first.
        model = request_context.model.model_name.removeprefix("fallback:").partition(",")[0]
        parameters = request_context.model_request_parameters
        chat = self._context.for_call(model, _instructions(parameters), _tools(parameters))
        self._chat = chat
        settings = request_context.model_settings or {}
        if "cache" not in settings and "cache" not in (request_context.model.settings or {}):
            request_context = replace(request_context, model_settings={**settings, "cache": True})
        own = [each for each in ctx.messages if each.run_id == ctx.run_id]
        window = await self._save(chat, own, wants_window=True)
        try:
            self._window = window = window or await chat.window("parts", explain=True)
        except NotFound:
            if self._window:
                raise
            return request_context  # The app has brought its own messages, and nothing is stored.
        messages = await self._in_window(chat, window, request_context.messages)
        stale = _stale_signatures(window)
        return replace(request_context, messages=[*_without_thinking(messages, stale)])

    async def after_run(
        self, ctx: RunContext[Any], *, result: AgentRunResult[Any]
    ) -> AgentRunResult[Any]:
        await self._save(self._chat or await self._context.latest(), result.new_messages())
        return result

    async def _in_window(
        self, chat: AsyncContext, window: Window, given: list[ModelMessage]
    ) -> list[ModelMessage]:
        """Apply the window's removals, changes and summaries to the messages of a request."""
        self._first_version = self._first_version or window.version
        differs = any(map(is_recalled, window.messages))
        differs |= any(map(is_compressed, window.explanation))
        # The first call's settings may have rewritten the window just before the first append.
        if window.body["rewritten_version"] < max(1, self._first_version - 1) and not differs:
            return given
        stored = await _stored_in(chat, window)
        if any(map(_is_foreign, stored)):
            return await _converted(chat)
        return self._fitted(given, _to_model_messages(stored))

    async def _save(
        self, chat: AsyncContext, messages: Sequence[ModelMessage], wants_window: bool = False
    ) -> Window | None:
        """Append the parts that are not stored yet. Returns the new window if `wants_window` is set
        and anything was appended."""
        new, window = [], None
        for message in messages:
            pairs = zip(message.parts, _keys(message), strict=False)
            parts: Any = [part for part, key in pairs if key not in self._known]
            if parts or not self._known.issuperset(_keys(message)):
                new.append((message, replace(message, parts=parts)))
        if new:
            dumped = json.loads(ModelMessagesTypeAdapter.dump_json([each for _, each in new]))
            from_tools = _sent_by_tools(messages)
            stored = [list(_stored(each, from_tools)) for each in dumped]
            if wants_window:
                window = await chat.step("parts", stored, window=self._window, explain=True)
            else:
                await chat.append(stored, window=self._window)
            self._known.update(key for message, _ in new for key in _keys(message))
        return window

    def _fitted(
        self, given: Sequence[ModelMessage], shown: Sequence[ModelMessage]
    ) -> list[ModelMessage]:
        """Reduce the request `given` to the parts that are in the window `shown` or were never
        stored, and insert the window's summaries in their positions."""
        cut = {
            _beginning(message, part): part
            for message in shown
            for part in message.parts
            if _is_shortened(getattr(part, "content", None)) and not hasattr(part, "tool_call_id")
        }
        kept: dict[object, Any] = {}
        summaries: dict[object, list[ModelMessage]] = {}
        waiting: list[ModelMessage] = []
        for message in shown:
            if message.run_id is None:
                waiting.append(message)
            else:
                kept.update(zip(_keys(message), message.parts, strict=False))
                summaries[_keys(message)[0]], waiting = waiting, []
        fitted: list[ModelMessage] = []
        for message in given:
            parts: Any = []
            originals: Any = message.parts
            if cut:
                originals = [cut.get(_beginning(message, part), part) for part in originals]
            keys = _keys(replace(message, parts=originals))
            for part, key in zip(originals, keys, strict=False):
                if key in kept or key not in self._known:
                    # The policy may have cleared a file, or the result of a call.
                    is_changed = hasattr(part, "tool_call_id") or _has_note(kept.get(key))
                    parts.append(kept.get(key, part) if is_changed else part)
                    fitted += summaries.pop(key, ())
            if parts:
                fitted.append(replace(message, parts=parts))
        return fitted


def _instructions(parameters: ModelRequestParameters) -> str:
    texts = [part.content for part in parameters.instruction_parts or ()]
    return "\n\n".join(filter(None, [*texts, parameters.prompted_output_instructions]))


def _tools(parameters: ModelRequestParameters) -> list[JsonObject]:
    """The definitions that the model reads: the visible tools, and the schema of the output."""
    visible = {*parameters.declared_tool_defs, *parameters.revealed_tool_names}
    tools = [
        function_definition(name, tool.description, tool.parameters_json_schema)
        for name, tool in parameters.tool_defs.items()
        if name in visible
    ]
    if (output := parameters.output_object) and parameters.output_mode == "native":
        tools.append(function_definition("output_schema", output.description, output.json_schema))
    return tools


def _stale_signatures(window: Window) -> set[str]:
    """The signatures of the thinking that the model would reject."""
    seqs = stale_seqs(window)
    return {
        part["signature"]
        for message in window.messages
        if message["seq"] in seqs and (outline := _find_outline(message))
        for part in outline["parts"]
        if part.get("signature")
    }


def _without_thinking(
    messages: Iterable[ModelMessage], signatures: set[str]
) -> Iterator[ModelMessage]:
    for message in messages:
        parts = [
            part
            for part in message.parts
            if not (isinstance(part, ThinkingPart) and part.signature in signatures)
        ]
        yield message if len(parts) == len(message.parts) else replace(message, parts=parts)


def _is_shortened(content: Any) -> bool:
    texts = content if isinstance(content, list) else [content]
    return any(isinstance(text, str) and _CUT.search(text) for text in texts)


def _has_note(part: Any) -> bool:
    content = getattr(part, "content", None)
    texts = content if isinstance(content, list) else ()
    return any(isinstance(text, str) and _NOTE.fullmatch(text) for text in texts)


def _beginning(message: ModelMessage, part: Any) -> object:
    """Return a key that matches a part with its shortened copy: kind, time and first characters."""
    beginning = str(getattr(part, "content", ""))[:32]
    return part.part_kind, getattr(part, "timestamp", message.timestamp), beginning


def _keys(message: ModelMessage) -> list[object]:
    """Return a key for each part that stays the same when the framework merges requests or
    compaction changes the part. A message without parts gets one key."""
    return [
        (part.part_kind, getattr(part, "timestamp", message.timestamp), _part_name(part))
        for part in message.parts
    ] or [message.timestamp]


def _part_name(part: Any) -> str:
    if hasattr(part, "tool_call_id"):
        return str(part.tool_call_id)
    content = getattr(part, "content", None)
    return content if part.part_kind in _ROLES and isinstance(content, str) else ""


def _sent_by_tools(messages: Sequence[ModelMessage]) -> set[datetime]:
    """Return the timestamps of the user prompts that are the `content` of a `ToolReturn`.

    Such a prompt is made with the results, in the run that made the calls. A person's prompt is in
    a separate request, or begins a new run.
    """
    found = set()
    for response, request in pairwise(messages):
        if response.kind != "response" or not request.run_id or request.run_id != response.run_id:
            continue
        if any(isinstance(part, ToolReturnPart) for part in request.parts):
            found |= {each.timestamp for each in request.parts if each.part_kind == "user-prompt"}
    return found


def _metadata(part: JsonObject, from_tools: Container[datetime]) -> JsonObject:
    """Return metadata that tells compaction whether a tool wrote this part, or whether the part is
    an instruction that still applies."""
    kind = part["part_kind"]
    if kind == "user-prompt":
        timestamp = datetime.fromisoformat(part["timestamp"].replace("Z", "+00:00"))
        return {"written_by": "tool"} if timestamp in from_tools else {}
    if kind == "system-prompt" and part.get("context_id"):
        return {"in_force": part["context_id"]}
    if kind in _RESULTS and part.get("tool_kind") == "capability-load":
        return {"in_force": part["tool_call_id"]}
    if kind == "instruction-delta":
        return {"in_force": part["id"]}
    if kind == "capability-load-delta":
        return {"in_force": sha256(json.dumps(part).encode()).hexdigest()}
    if kind == "capability":
        if "key" in part and "base_hash" in part:  # a `StatePart`
            return {"in_force": f"{part['kind']} {part['key']}"}
        if part["rendering"]["voice"] == "instruction" and part["scope"] == "conversation":
            return {"in_force": f"{part['kind']} {part['capability_id']}"}
        if _is_framed_data(part):
            return {"written_by": "user" if part["source"]["source_kind"] == "user" else "tool"}
    return {}


def _is_framed_data(part: JsonObject) -> bool:
    """Whether a part is a capability's data. Its instructions and state are never shortened."""
    is_data = part["part_kind"] == "capability" and part["rendering"]["voice"] == "data"
    return is_data and "base_hash" not in part


def _stored(message: JsonObject, from_tools: Container[datetime]) -> Iterator[JsonObject]:
    """Convert the JSON of a Pydantic AI request or response to one or more stored messages."""
    groups: list[tuple[str, JsonObject, list[JsonObject]]] = []
    for part in message["parts"]:
        role = "tool" if part["part_kind"] in _RESULTS else _ROLES.get(part["part_kind"])
        if message["kind"] == "response":
            role = "assistant"
        if metadata := _metadata(part, from_tools):
            groups.append((role or "tool", metadata, []))
        elif not groups or (role and (role, {}) != groups[-1][:2]):
            groups.append((role or "user", {}, []))
        groups[-1][2].append(part)
    empty = "assistant" if message["kind"] == "response" else "user"
    for role, metadata, own in groups or [(empty, {}, [])]:
        parts: list[JsonObject] = []
        outline = {**message, "parts": [_outlined(part, parts) for part in own]}
        stored: JsonObject = {
            "role": role,
            "parts": [*parts, {"type": OUTLINE, "providerOptions": outline}],
        }
        if denied := [part["tool_call_id"] for part in own if part.get("outcome") == "denied"]:
            metadata["denied"] = denied
        if metadata:
            stored["metadata"] = metadata
        yield with_usage(stored, message.get("usage"), message.get("model_name"))


def _outlined(part: JsonObject, parts: list[JsonObject]) -> JsonObject:
    """Move a part's content to `parts`, and return the part with placeholders for it. Blank text is
    not moved, because the window would not return it unchanged."""

    def hole(type: str, **members: Any) -> JsonObject:
        parts.append({"type": type, **members})
        return {HOLE: _name_in_outline(parts[-1])}

    def said(item: Any, type: str = "text") -> Any:
        if isinstance(item, str):
            return hole(type, text=item) if item.strip() else item
        return hole(**_file(item)) if _is_file(item) else hole(OWN, content=item)

    kind, content = part["part_kind"], part.get("content")
    if kind in _CALLS:
        named = {"tool_call_id": part["tool_call_id"], "name": part["tool_name"]}
        called = hole("tool_call", **named, input=_parsed(part["args"]))
        return {**part, "args": {**called, "written": part["args"]}}
    if kind in _RESULTS:
        failed = {} if part["outcome"] == "success" else {"is_error": True}
        output = _each(content, lambda item: _file(item) if _is_file(item) else item)
        result = hole("tool_result", tool_call_id=part["tool_call_id"], output=output, **failed)
        is_blank = content is None or (isinstance(content, str) and not content.strip())
        return {**part, "content": {**result, "blank": content} if is_blank else result}
    if kind == "thinking" and part["signature"] and part["provider_name"] == "openai":
        # Unlike other signatures, this one is the reasoning itself, and costs tokens.
        encrypted = {"id": part["id"], "encrypted_content": part["signature"]}
        return {**part, "content": hole("reasoning", text=content, **encrypted)}
    if kind == "thinking":
        return {**part, "content": said(content, "reasoning")}
    if kind in (*_ROLES, "text", "file") or _is_framed_data(part):
        return {**part, "content": _each(content, said)}
    return hole(OWN, content=part)


def _name_in_outline(part: JsonObject) -> str:
    """Return the name of a part's placeholder. Placeholders with one name are filled in order."""
    return f"{part['type']} {part.get('tool_call_id', '')}".strip()


def _each(content: Any, change: Any) -> Any:
    return [change(item) for item in content] if isinstance(content, list) else change(content)


def _parsed(arguments: Any) -> Any:
    try:
        return json.loads(arguments or "{}") if isinstance(arguments, str | None) else arguments
    except ValueError:
        return arguments


def _is_file(item: Any) -> bool:
    if not isinstance(item, dict) or item.get("kind") not in _FILES or "media_type" not in item:
        return False
    return isinstance(item.get("data" if item["kind"] == "binary" else "url"), str)


def _file(item: JsonObject) -> JsonObject:
    others = dict(item)
    if item["kind"] == "binary":
        # Pydantic AI writes URL-safe base64, but a data URL needs the standard alphabet.
        data = others.pop("data").replace("-", "+").replace("_", "/")
        url = f"data:{item['media_type']};base64,{data}"
    else:
        url = others.pop("url")
    return {"type": "file", "mediaType": item["media_type"] or "", "url": url, OWN: others}


async def _stored_in(chat: AsyncContext, window: Window) -> list[JsonObject]:
    """Return a window's messages in the order of the history. This undoes two repairs that a window
    makes: moving a late tool result next to its call, and filling in for a missing result."""
    shown = [each for each in await with_blanks(chat, window) if not each["metadata"].get("marker")]
    moved: defaultdict[int, list[JsonObject]] = defaultdict(list)
    messages = []
    for message in shown:
        if message["seq"] and message["role"] == "tool" and _find_outline(message) is None:
            moved[message["seq"]] += message["parts"]
        else:
            messages.append(message)
    for message in await read(chat, moved):
        seq = message["seq"]
        outlines = [part for part in message["parts"] if part["type"] == OUTLINE]
        later = (at for at, each in enumerate(messages) if (each["seq"] or 0) > seq)
        messages.insert(next(later, len(messages)), {**message, "parts": moved[seq] + outlines})
    return messages


async def _converted(chat: AsyncContext) -> list[ModelMessage]:
    """Read a window that has other SDKs' messages, converting it by way of the `ai-sdk` format."""
    window = await chat.window("ai-sdk", cache_marks=False)
    messages = _UI_MESSAGES.validate_python(window.messages)
    return list(VercelAIAdapter.load_messages(messages))


def _to_model_messages(stored: Iterable[JsonObject]) -> list[ModelMessage]:
    messages: list[JsonObject] = []
    for each in stored:
        message = _restored(each)
        last = messages[-1] if messages else {}
        # A request was stored as one message for each role. Join those messages again.
        if _find_outline(each) and {**last, "parts": None} == {**message, "parts": None}:
            last["parts"] += message["parts"]
        else:
            messages.append(message)
    return list(ModelMessagesTypeAdapter.validate_json(json.dumps(messages)))


def _is_foreign(message: JsonObject) -> bool:
    """Whether another SDK wrote a message that is more than text."""
    return not _find_outline(message) and any(each["type"] != "text" for each in message["parts"])


def _find_outline(message: JsonObject) -> JsonObject | None:
    outlines = (part["providerOptions"] for part in message["parts"] if part["type"] == OUTLINE)
    return next(outlines, None)


def _restored(message: JsonObject) -> JsonObject:
    """Rebuild Pydantic AI's JSON from a stored message, without the parts that compaction
    removed."""
    outline = _find_outline(message)
    if outline is None:  # A summary, or text of another SDK
        kinds = {"assistant": "text", "system": "system-prompt", "developer": "system-prompt"}
        kind = kinds.get(message["role"], "user-prompt")
        texts = [{"part_kind": kind, "content": part["text"]} for part in message["parts"]]
        return {"kind": "response" if kind == "text" else "request", "parts": texts}
    parts: defaultdict[str, deque[JsonObject]] = defaultdict(deque)
    missing = json.dumps(outline).count(json.dumps({HOLE: "file"}))
    missing -= sum(part["type"] == "file" for part in message["parts"])
    for part in message["parts"]:
        is_note = missing > 0 and part["type"] == "text" and _NOTE.fullmatch(part["text"])
        parts["file" if is_note else _name_in_outline(part)].append(part)

    def is_hole(value: Any) -> bool:
        return isinstance(value, dict) and HOLE in value

    def filled(values: Iterable[Any]) -> Iterator[Any]:
        for value in values:
            if not is_hole(value):
                yield value
            elif parts[value[HOLE]]:
                yield _part_content(parts[value[HOLE]].popleft(), value)

    own: list[JsonObject] = []
    for part in outline["parts"]:
        name = "args" if part.get("part_kind") in _CALLS else "content"
        if is_hole(part):
            own += filled([part])
        elif isinstance(part[name], list):
            own.append({**part, name: list(filled(part[name]))})
        else:
            own += [{**part, name: value} for value in filled([part[name]])]
    own = [
        {"part_kind": "text", "content": part["content"]}
        if part["part_kind"] == "file" and isinstance(part["content"], str)
        else part
        for part in own
    ]
    for part in own if message.get("shortened") else ():
        if part["part_kind"] in ("text", "thinking") and _is_shortened(part["content"]):
            part.update(id=None, signature=None, provider_details=None)  # they are for the whole
    return {**outline, "parts": own}


def _part_content(part: JsonObject, hole: JsonObject) -> Any:
    """Return the value that replaces the placeholder `hole`, taken from the stored `part`."""
    if part["type"] == "tool_call":
        return hole["written"] if _parsed(hole["written"]) == part["input"] else part["input"]
    if part["type"] == "tool_result":
        return hole.get("blank", _each(part["output"], _own_file))
    if part["type"] == "file":
        return _own_file(part)
    return part["content" if part["type"] == OWN else "text"]


def _own_file(item: Any) -> Any:
    """Convert a stored file part back to Pydantic AI's form. Other values are returned
    unchanged."""
    if not isinstance(item, dict) or item.keys() != {"type", "mediaType", "url", OWN}:
        return item
    if item[OWN]["kind"] == "binary":
        return {**item[OWN], "data": item["url"].partition(",")[2]}
    return {**item[OWN], "url": item["url"]}
