"""Repairs of tools and blocks that Claude's types allow, but that its API refuses.

Each stays in the history, so it would fail every later request. The rules are from the API's error
messages in public reports.
"""

from typing import Any

import msgspec

from context_windows.formats.omissions import Reason
from context_windows.messages.shapes import Part, compact, object_or_empty

_MCP_FIELDS = ("id", "annotations", "meta", "_meta")
_BREAKPOINT_FIELDS = ("cache_control", "cacheControl", "cachePoint")
_HOLDERS = ("content", "tool_references", "providerOptions", "providerMetadata", "anthropic")
"""The members of a block in which further blocks or marks stand."""
_UNIONS = ("anyOf", "oneOf", "allOf")
_UNION_DEPTH_MAX = 16
_SCHEMA_HOLDERS = (
    *("function", "toolSpec", "json", "jsonSchema", "functionDeclarations", "tools"),
    *("parametersJsonSchema", "inputSchema", "input_schema", "parameters"),
)


class Repairs(msgspec.Struct):
    """Repairs the tools and blocks of a request, in their order. A copy goes on by itself."""

    tool_names: frozenset[str] | None = None
    """Of the tools in the request; None if they are not all known."""
    added_names: frozenset[str] = frozenset()
    """Of those that messages have defined."""
    has_short_mark: bool = False

    def repaired(self, block: Any, is_anthropics: bool, reasons: list[Reason]) -> Any:
        """The block as Claude takes it; None if nothing of it is left. `is_anthropics`: it is sent
        in Anthropic's format, with all its members. Adds to `reasons` for each change."""
        if isinstance(block, list):
            items = [self.repaired(each, is_anthropics, reasons) for each in block]
            return [new for new, old in zip(items, block, strict=True) if new or not old]
        if not isinstance(block, dict):
            return block
        if is_anthropics and self._references_missing_tool(block):
            why = "a reference to a tool that the request does not have"
            reasons.append(Reason("tool_dropped", why))
            return None
        block = {
            name: self.repaired(each, is_anthropics, reasons) if name in _HOLDERS else each
            for name, each in block.items()
        }
        if is_anthropics and block.get("type") in ("text", "image", "document"):
            _remove_mcp_fields(block, reasons)
        self._repair_lifetimes(block, reasons)
        return block

    def _repair_lifetimes(self, block: Part, reasons: list[Reason]) -> None:
        """Shorten a one-hour cache breakpoint that follows a five-minute one, in place. Claude
        requires the longer lifetimes to come first."""
        for name in _BREAKPOINT_FIELDS:
            if not isinstance(control := block.get(name), dict):
                continue
            if control.get("ttl") != "1h":
                self.has_short_mark = True
            elif self.has_short_mark:
                why = "a cache mark of an hour behind one of 5 minutes gets 5 minutes"
                reasons.append(Reason("cache_mark_changed", why))
                block[name] = {**control, "ttl": "5m"}

    def _references_missing_tool(self, block: Part) -> bool:
        if self.tool_names is None:
            return False
        tool = object_or_empty(block.get("tool")) or block  # `tool_addition`, `tool_removal`
        if tool.get("type") == "tool_definition":
            self.added_names |= {str(object_or_empty(tool.get("definition")).get("name"))}
        name = str(tool.get("tool_name") or tool.get("name"))
        is_known = name in self.tool_names or name in self.added_names
        return tool.get("type") == "tool_reference" and not is_known


def _remove_mcp_fields(block: Part, reasons: list[Reason]) -> None:
    """Remove the fields that MCP adds to a content block, in place. Claude rejects them."""
    for name in _MCP_FIELDS:
        if name in block:
            reasons.append(Reason("field_dropped", f"fields left out: {name}"))
            del block[name]


def without_top_union(value: Any) -> Any:
    """A tool whose schema has no `anyOf`, `oneOf` or `allOf` at its top, but the properties of all
    branches. OpenAI refuses these too."""
    if not isinstance(value, dict):
        return [without_top_union(each) for each in value] if isinstance(value, list) else value
    if value.keys().isdisjoint(_UNIONS):
        return {n: without_top_union(v) if n in _SCHEMA_HOLDERS else v for n, v in value.items()}
    merger = _Merger(object_or_empty(value.get("$defs") or value.get("definitions")))
    required = merger.add(value, 0)
    properties = {
        name: {"anyOf": list(found.values())} if len(found) > 1 else found.popitem()[1]
        for name, found in merger.variants.items()
    }
    rest = {name: value[name] for name in value if name not in (*_UNIONS, "discriminator")}
    return rest | {"type": "object", "properties": properties, "required": sorted(required)}


class _Merger(msgspec.Struct):
    """Collects the properties of a schema's branches, and of theirs."""

    definitions: Part
    variants: dict[str, dict[str, Any]] = {}
    """The different schemas of each property, by their JSON."""
    _required: dict[int, set[str]] = {}
    """By the `id` of a branch. Each is read once, as definitions may refer to each other."""

    def add(self, schema: Part, depth: int) -> set[str]:
        """Returns the properties that every value of the schema has."""
        if id(schema) in self._required or depth > _UNION_DEPTH_MAX:
            return self._required.get(id(schema), set())
        given = schema.get("required")
        required = set(map(str, given)) if isinstance(given, list) else set()
        self._required[id(schema)] = required
        for name, each in object_or_empty(schema.get("properties")).items():
            self.variants.setdefault(name, {})[compact(each)] = each
        defined = self.definitions.get(str(schema.get("$ref")).rpartition("/")[2])
        for union, branches in [("allOf", [defined]), *[(n, schema.get(n)) for n in _UNIONS]]:
            listed = branches if isinstance(branches, list) else []
            objects = {id(each): each for each in listed if isinstance(each, dict)}
            found = [self.add(each, depth + 1) for each in objects.values()]
            if found:
                required |= set.union(*found) if union == "allOf" else set.intersection(*found)
        return required
