"""Describes LangChain's messages to `fit`, and finds their objects again in its window.

The description is only counted and shortened, never sent. So a message reaches the model as it is,
whatever its provider has put in it, unless the window has changed one of its parts.
"""

import json
import posixpath
from base64 import b64encode
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from langchain_core.messages import (
    AIMessage,
    BaseMessage,
    ChatMessage,
    HumanMessage,
    SystemMessage,
    ToolMessage,
)

from context_windows import FittedWindow
from context_windows.formats.dialects import bedrock
from context_windows.formats.omissions import Omissions
from context_windows.formats.senders import SENT_BY
from context_windows.formats.writing.labels import has_labels, labelled
from context_windows.formats.writing.media_filter import Citations
from context_windows.formats.writing.preamble import referenced_tools
from context_windows.frameworks._parts import Json
from context_windows.messages.parts import check_part, read_part, shown_part
from context_windows.messages.rewrites import Rewrite
from context_windows.messages.shapes import FormatError, object_or_empty

_AT = "at"
"""The field of a part that holds the index of its content block, or of its tool call."""
_BLANK_CHARS_MAX = 16
"""Whitespace up to this length only separates other blocks, and is not described."""
_CITATIONS = ("citations", "annotations")
_ROLES = {HumanMessage: "user", AIMessage: "assistant", SystemMessage: "system"}


def describe(
    messages: Sequence[BaseMessage], state: Mapping[str, Any], deferred: Mapping[str, Json]
) -> list[Json]:
    """Return one message in the format `parts` for each of LangChain's. `state` is the agent's, and
    `deferred` has the tools that the model reads only after a search has found them, by name."""
    answered = {each.tool_call_id for each in messages if isinstance(each, ToolMessage)}
    skills = {each["path"] for each in state.get("skills_metadata") or ()}
    waiting: dict[str, Json] = {}
    described = []
    for message in messages:
        parts = [*_content_parts(message)]
        call = waiting.pop(message.tool_call_id, {}) if isinstance(message, ToolMessage) else {}
        if call:
            output: Any = parts
            if isinstance(message.content, str):
                output = parts[0]["text"] if parts else message.content
            result = {"type": "tool_result", "tool_call_id": message.tool_call_id, "output": output}
            parts = [result | ({"is_error": True} if message.status == "error" else {})]
        elif isinstance(message, AIMessage):
            parts = _response_parts(message, parts, answered)
            waiting |= {each["tool_call_id"]: each for each in parts if each["type"] == "tool_call"}
        if found := deferred and sorted(referenced_tools(parts) & deferred.keys()):
            parts.append({"type": "loaded_tools", "tools": [deferred[name] for name in found]})
        parts = parts or [{"type": "text", "text": ""}]
        metadata = _metadata(message, call, skills)
        described.append({"role": _role(message), "parts": parts, "metadata": metadata})
    return described


def chosen(
    messages: Sequence[BaseMessage], described: Sequence[Json], window: FittedWindow[Any]
) -> Iterator[BaseMessage]:
    """Yield the window as LangChain's messages. Each unchanged message is the same object."""
    _renumber_citations(described, window)
    is_group = has_labels(window.messages)
    for each in window.messages:
        shown = labelled(each, Omissions()) if is_group else each
        if shown["seq"] is None:
            texts = (part["text"] for part in shown["parts"] if part["type"] == "text")
            yield from map(HumanMessage, texts)
        elif shown["parts"]:
            index = shown["seq"] - 1
            yield _restored(messages[index], described[index]["parts"], shown["parts"])


def plain(value: Any) -> Any:
    """Return a copy that JSON can hold. Blocks and arguments may contain any Python object."""

    def as_text(other: object) -> str:
        return b64encode(other).decode() if isinstance(other, bytes) else str(other)

    return json.loads(json.dumps(value, default=as_text, skipkeys=True), parse_constant=str)


# --- from LangChain to `fit` --------------------------------------------------------------------


def _role(message: BaseMessage) -> str:
    if isinstance(message, ChatMessage):
        role = {"developer": "system", "human": "user"}.get(message.role, message.role)
        return role if role in _ROLES.values() else "tool"
    return next((role for kind, role in _ROLES.items() if isinstance(message, kind)), "tool")


def _metadata(message: BaseMessage, call: Json, skills: set[str]) -> Json:
    """Return what LangChain and deepagents know about the origin of a message. `call` is the call
    that it answers, and `skills` are the paths of the agent's skills."""
    extra = message.additional_kwargs
    source = extra.get("lc_source")
    if source == "hitl_interrupt_decision":  # A person rejected the call, or answered in its place.
        return {"denied": True}
    if source == "pinned_skill":
        path = object_or_empty(extra.get("skill")).get("path")
        return {"written_by": "tool", "in_force": f"skill:{path}:0"}
    if source == "summarization":  # It is all that remains of the user's earlier requests.
        return {"written_by": "tool", "in_force": "summary"}
    if isinstance(message, HumanMessage) and (source or extra.get("read_file_media_result")):
        return {"written_by": "tool"}
    if call.get("name") == "read_file" and message.status != "error":
        arguments = object_or_empty(call["input"])
        path = posixpath.normpath(posixpath.join("/", str(arguments.get("file_path"))))
        if path in skills:  # A long skill is read in several pages.
            return {"in_force": f"skill:{path}:{arguments.get('offset') or 0}"}
    return {SENT_BY: {"name": message.name}} if message.name and _role(message) == "user" else {}


def _blocks(message: BaseMessage) -> list[Any]:
    return [message.content] if isinstance(message.content, str) else list(message.content)


def _calls(message: BaseMessage) -> list[Json]:
    is_response = isinstance(message, AIMessage)
    return [*message.tool_calls, *message.invalid_tool_calls] if is_response else []


def _call_id(block: Any) -> Any:
    fields = object_or_empty(block)
    return fields.get("call_id") or fields.get("id")


def _content_parts(message: BaseMessage) -> Iterator[Json]:
    """Describe the blocks that the model reads, except those that repeat one of `tool_calls`."""
    call_ids = [call["id"] for call in _calls(message) if call.get("id")]
    for at, block in enumerate(_blocks(message)):
        if _call_id(block) in call_ids or "cachePoint" in object_or_empty(block):
            continue
        part = {"type": "text", "text": block} if isinstance(block, str) else _part(plain(block))
        if part["type"] != "text" or part["text"].strip():
            yield {**part, _AT: at}
        elif len(part["text"]) > _BLANK_CHARS_MAX:
            # `fit` ignores blank text, but LangChain sends it. A zero-width space makes it count.
            yield {**part, "text": "\N{ZERO WIDTH SPACE}" + part["text"], _AT: at}


def _part(block: Json) -> Json:
    try:
        match block:
            case {"type": "non_standard", "value": dict(value)}:
                return _part(value)
            case {"type": "text" | "input_text" | "output_text", "text": str(text)}:
                cited = {name: block[name] for name in _CITATIONS if block.get(name)}
                return {"type": "text", "text": text, **cited}
            case {"type": "reasoning_content", "reasoning_content": dict(fields)}:  # Bedrock
                return {**fields, "type": "reasoning"}
            case {"type": "reasoning", "extras": dict(fields)}:
                return {**fields, "type": "reasoning", "text": block.get("reasoning", "")}
            case {"type": "redacted_thinking"}:
                return {**block, "signature": ""}  # By this field, `fit_parts` knows Claude's.
            case {"type": "media", "file_uri": str(url)}:  # Gemini
                return {**block, "url": url}
            case {"type": str(kind)} if "source" not in object_or_empty(block.get(kind)):
                check_part(block)
                return block
        # Bedrock's blocks have their kind as their only key, to which LangChain may add a type.
        content = [{name: block[name] for name in block if name != "type"}]
        part = bedrock.parse_message({"role": "user", "content": content})[1][0]
        check_part(part)
        return part
    except FormatError:
        return {"type": "langchain", "block": block}  # It is counted as JSON, and never shortened.


def _response_parts(message: AIMessage, content: list[Json], answered: set[str]) -> list[Json]:
    extra, parts = message.additional_kwargs, list[Json]()
    if reasoning := extra.get("reasoning_content"):
        parts.append({"type": "reasoning", "text": str(reasoning), "field": "reasoning_content"})
    if hosted := extra.get("tool_outputs"):
        parts.append({"type": "langchain", "block": plain(hosted), "field": "tool_outputs"})
    if (legacy := extra.get("function_call")) and not _calls(message):  # Gemini sets both.
        parts.append({"type": "langchain", "block": plain(legacy), "field": "function_call"})
    for part in content:
        # Some calls, such as those of OpenAI's computer tool, are not in `tool_calls`.
        if isinstance(id := _call_id(part), str) and id in answered:
            call = {"type": "tool_call", "tool_call_id": id, "name": part["type"], "input": part}
            parts.append({**call, _AT: part[_AT]})
        else:
            parts.append(part)
    for at, call in enumerate(_calls(message), len(_blocks(message))):
        names = {"tool_call_id": call.get("id") or f"call-{at}", "name": call.get("name") or "tool"}
        parts.append({"type": "tool_call", **names, "input": plain(call.get("args")), _AT: at})
    return parts


# --- from the window back to LangChain ----------------------------------------------------------


def _renumber_citations(described: Sequence[Json], window: FittedWindow[Any]) -> None:
    """Update the citations after a source that has left, because Claude cites by position."""
    changed = (each["seq"] for each in window.omitted if each["seq"])
    first = next((seq for seq in changed if _may_be_cited(described[seq - 1]["parts"])), None)
    if first is None:
        return
    citations = Citations((Rewrite(first, len(described)),), "langchain")
    for message in window.messages:
        for at, part in enumerate(message["parts"]):
            if part["type"] == "text":
                message["parts"][at] = citations.checked(read_part(part, message, at)[0])
            citations.add_sources(part)


def _may_be_cited(parts: Sequence[Json]) -> bool:
    others = (each for each in parts if each["type"] not in ("text", "tool_call", "thinking"))
    return any(not isinstance(each.get("output"), str) for each in others)


def _restored(message: BaseMessage, given: list[Json], shown: list[Json]) -> BaseMessage:
    if shown == [*map(shown_part, given)]:
        return message
    if isinstance(message, AIMessage):
        return _restored_response(message, given, shown)
    if given[0]["type"] == "tool_result" and _AT not in given[0]:
        given, shown = given[0]["output"], shown[0]["output"]
    is_list = isinstance(shown, list)
    content = _content(message, _restored_blocks(message, given, shown)) if is_list else shown
    return message.model_copy(update={"content": content})


def _content(message: BaseMessage, blocks: list[Any]) -> str | list[Any]:
    if isinstance(message.content, list):
        return blocks
    return "".join(each if isinstance(each, str) else each["text"] for each in blocks)


def _restored_blocks(message: BaseMessage, given: list[Json], shown: list[Any]) -> list[Any]:
    """Return the content for the parts in the window, and the blocks that were not described."""
    blocks, by_index = _blocks(message), {part[_AT]: part for part in given if _AT in part}
    kept = [(at, block) for at, block in enumerate(blocks) if at not in by_index]
    at = -1
    for part in shown:
        if _AT not in object_or_empty(part):
            if isinstance(part, str) or part.get("type") == "text":  # a note in place of a block
                at += 1
                kept.append((at, part))
        elif (at := part[_AT]) < len(blocks):
            if part == by_index[at] or part["type"] == "tool_call":
                kept.append((at, blocks[at]))
            elif part["type"] != "reasoning":  # No provider accepts shortened reasoning.
                kept.append((at, _changed_block(blocks[at], part)))
    return [block for _, block in sorted(kept, key=lambda each: each[0])]


def _changed_block(block: Any, part: Json) -> Any:
    if isinstance(block, str):
        return part["text"]
    if part["type"] == "text" and "text" in block:
        return _without(block, *_CITATIONS) | _without(part, "type", _AT)
    if part["type"] == "text":
        return _without(part, _AT)
    if block.get("type") == "non_standard":
        return {**block, "value": _changed_block(block["value"], part)}
    if "searchResult" in block:  # Bedrock's, whose texts have no type.
        content = [{"text": each["text"]} for each in part["content"]]
        return {**block, "searchResult": {**block["searchResult"], "content": content}}
    if part["type"] == "bedrock":
        return block | _without(part, "type", _AT)
    return part["block"] if part["type"] == "langchain" else _without(part, _AT)


def _restored_response(message: AIMessage, given: list[Json], shown: list[Json]) -> AIMessage:
    blocks = _restored_blocks(message, given, shown)
    gone = [part["field"] for part in given if "field" in part and part not in shown]
    update: Json = {"tool_calls": [], "invalid_tool_calls": []}
    kept = {part.get(_AT) for part in shown}
    for at, call in enumerate(_calls(message), len(_blocks(message))):
        if at in kept:  # A window never changes the arguments of a call.
            update["tool_calls" if call in message.tool_calls else "invalid_tool_calls"].append(
                call
            )
        else:  # The content and `additional_kwargs` may repeat the call.
            gone += ["tool_calls", "function_call"]
            blocks = [each for each in blocks if not call["id"] or _call_id(each) != call["id"]]
    uncited = [[_without(part, *_CITATIONS) for part in parts] for parts in (given, shown)]
    if uncited[0] != uncited[1]:
        blocks = [*_without_item_ids(blocks, _blocks(message))]
        # With `output_version="v0"`, OpenAI's reasoning and ids are outside the content.
        gone += ["reasoning", "__openai_function_call_ids__"]
        update["id"] = None if (message.id or "").startswith("msg_") else message.id
    update["additional_kwargs"] = _without(message.additional_kwargs, *gone)
    return message.model_copy(update={**update, "content": _content(message, blocks)})


def _without_item_ids(blocks: list[Any], originals: list[Any]) -> Iterator[Any]:
    """OpenAI accepts reasoning only with the items that followed it, and their ids only with the
    reasoning. So a response that has changed is sent without both."""
    had_reasoning = any(str(_call_id(each)).startswith("rs_") for each in originals)
    for block in blocks:
        fields = object_or_empty(block)
        if fields.get("type") in ("text", "function_call", "custom_tool_call"):
            yield _without(block, "id")
        elif fields.get("type") == "tool_call":
            yield {**block, "extras": _without(block.get("extras", {}), "item_id")}
        elif not (had_reasoning and "id" in fields and "call_id" not in fields):
            yield block


def _without(fields: Json, *names: str) -> Json:
    return {name: value for name, value in fields.items() if name not in names}
