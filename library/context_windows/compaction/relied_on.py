"""Finds the old messages on which a provider or an app still relies, so that `auto` can keep them.

Sources: `ResponseConfigurationUpdateItemParam` and `ResponseToolSearchOutputItemParam` in OpenAI's
SDK, and `BetaSystemMessageParam` and `ToolReferenceBlockParam` in Anthropic's.
"""

from collections.abc import Iterator, Sequence
from typing import Any

import msgspec

from context_windows.compaction.user_requests import metadata_text
from context_windows.formats.turns import unknown_fields
from context_windows.formats.writing.preamble import referenced_tools
from context_windows.messages.parts import CALL, CALL_AND_RESULT, RESULT, encode_json
from context_windows.messages.shapes import object_or_empty
from context_windows.window.items import Item
from context_windows.window.units import Analysis, Unit

NOTICE_TOKENS_MAX = 100
"""A result up to this size may be a notice such as "unchanged", if the same call had a result of
more than twice this size before."""
READ_CALL_TOKENS_MAX = 200
"""A larger call is taken for no read, which saves decoding it."""


def settings_in_force(items: Sequence[Item], analysis: Analysis) -> Iterator[Unit]:
    """Yield the messages that change a setting of the model, unless later ones change it again."""
    seen = {"type", "id"}
    for item, unit in zip(reversed(items), reversed(analysis.unit_of), strict=True):
        if item.parts[0].type == "configuration_update":
            settings = _parts(item)[0]
        elif item.role == "system" and b'"output_config"' in item.body:
            settings = unknown_fields(msgspec.json.decode(item.body)).get("output_config")
        else:
            continue
        if new := {name for name, value in object_or_empty(settings).items() if value} - seen:
            seen |= new
            yield unit


def marked_in_force(items: Sequence[Item], analysis: Analysis) -> Iterator[tuple[Unit, set[str]]]:
    """Yield the newest message for each value of `in_force` in the metadata, newest first, with the
    call ids of its results."""
    seen = {""}
    for item, unit in zip(reversed(items), reversed(analysis.unit_of), strict=True):
        if (key := metadata_text(item, "in_force")) not in seen:
            seen.add(key)
            yield unit, {info.call_id for _, info in item.active_parts() if info.ended}


def tool_searches(items: Sequence[Item], analysis: Analysis) -> Iterator[list[Unit]]:
    """Yield the newest search that has loaded the definition of each tool that the window calls."""
    called = {info.name for item in items if not item.is_plain for _, info in item.active_parts()}
    for at in reversed(range(len(items) if called else 0)):
        body = items[at].body
        if b'"tool_reference"' not in body and b'"tool_search_output"' not in body:
            continue
        if loaded := called & {name for part in _parts(items[at]) for name in _loaded_tools(part)}:
            called -= loaded
            # A search that OpenAI runs has no id that would tie its two items together.
            has_call = at and items[at - 1].parts[0].type == "tool_search_call"
            yield analysis.unit_of[at - 1 if has_call else at : at + 1]


def _loaded_tools(part: dict[str, Any]) -> set[str]:
    tools = _tools_in(part) or _tools_in(part.get("output"))
    in_namespaces = [inner for tool in tools for inner in _tools_in(tool)]
    return {str(tool.get("name")) for tool in (*tools, *in_namespaces)} | referenced_tools(part)


def _tools_in(holder: Any) -> list[dict[str, Any]]:
    tools = object_or_empty(holder).get("tools")
    return [*map(object_or_empty, tools)] if isinstance(tools, list) else []


def first_reads(items: Sequence[Item], analysis: Analysis) -> Iterator[tuple[Unit, str]]:
    """Yield the step and the call id of each long result whose call was repeated with a very short
    one, newest first. Apps answer a repeated read with a mere reference to the first."""
    result_tokens: dict[str, int] = {}
    repeated: set[tuple[str, bytes]] = set()
    for item, unit in zip(reversed(items), reversed(analysis.unit_of), strict=True):
        parts: list[Any] = []
        for at, info in () if item.is_plain else reversed([*item.active_parts()]):
            output = {RESULT: info.tokens, CALL_AND_RESULT: info.output_tokens}.get(info.kind, 0)
            if info.ended and not info.fixed:
                result_tokens[info.call_id] = output
            if info.kind not in (CALL, CALL_AND_RESULT) or info.call_id not in result_tokens:
                continue
            tokens = result_tokens.pop(info.call_id)
            is_long = tokens > 2 * NOTICE_TOKENS_MAX
            if info.tokens - output > READ_CALL_TOKENS_MAX or (is_long and not repeated):
                continue
            parts = parts or _parts(item)
            call = info.name, encode_json(parts[at].get("input"))
            if tokens <= NOTICE_TOKENS_MAX:
                repeated.add(call)
            elif is_long and call in repeated:
                repeated.remove(call)
                yield unit, info.call_id


def _parts(item: Item) -> list[Any]:
    parts: list[Any] = msgspec.json.decode(item.unedited_body())["parts"]
    return parts
