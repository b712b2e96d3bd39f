"""Repairs tool definitions and content blocks that Anthropic's types allow but its API rejects.

Such content stays in the history, so without a repair it would make every later request fail. The
rules come from the API's error messages, as quoted in public bug reports.
"""

from typing import Any

import msgspec

from context_windows.formats.omissions import Reason
from context_windows.messages.shapes import Part, compact, object_or_empty

_MCP_FIELDS = ("id", "annotations", "meta", "_meta")
_BREAKPOINT_FIELDS = ("cache_control", "cacheControl", "cachePoint")
_HOLDERS = ("content", "tool_references", "providerOptions", "providerMetadata", "anthropic")
"""The fields of a content block that can contain nested blocks or cache breakpoints."""
_UNIONS = ("anyOf", "oneOf", "allOf")
_UNION_DEPTH_MAX = 16
_SCHEMA_HOLDERS = (
    *("function", "toolSpec", "json", "jsonSchema", "functionDeclarations", "tools"),
    *("parametersJsonSchema", "inputSchema", "input_schema", "parameters"),
)


class Repairs(msgspec.Struct):
    """Repairs the tool definitions and content blocks of a request to Claude. It keeps state, so
    they must be passed in the request's order. A shallow copy is independent of the original."""

    tool_names: frozenset[str] | None = None
    """The names of the request's tools, used to drop references to tools that do not exist. None if
    the names are not all known, in which case nothing is dropped."""
    added_names: frozenset[str] = frozenset()
    """The names of the tools that were defined inside the messages so far, by Claude's
    `tool_addition` blocks, instead of in the request's `tools`."""
    has_short_mark: bool = False
    """Whether a five-minute cache breakpoint has occurred so far. Claude rejects a one-hour
    breakpoint that comes after such a breakpoint."""

    def repaired(self, block: Any, is_anthropics: bool, reasons: list[Reason]) -> Any:
        """Return the block in a form that Claude accepts, or None if it must be dropped.

        Appends to `reasons` for each change. `is_anthropics` is true if the block is sent in
        Anthropic's format with all its fields; otherwise only cache breakpoints are repaired.
        """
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
        """Whether the block refers to a tool that is not defined. Also records a tool that the
        block itself defines."""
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
    """Return a tool definition without `anyOf`, `oneOf` or `allOf` at the top of its schema, which
    Claude and OpenAI reject. The union becomes one object with the properties of all branches."""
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
    """Collects the properties of all branches of a JSON Schema union, including nested unions."""

    definitions: Part
    variants: dict[str, dict[str, Any]] = {}
    """The distinct schemas found for each property, keyed by their JSON text."""
    _required: dict[int, set[str]] = {}
    """The required properties of each visited branch, keyed by the branch's `id()`. Each branch is
    visited once, because definitions may refer to each other."""

    def add(self, schema: Part, depth: int) -> set[str]:
        """Collect a schema's properties, and return the names that every valid value must have."""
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
