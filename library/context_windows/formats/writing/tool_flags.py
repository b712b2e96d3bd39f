"""Reads the fields of a tool's definition that are for the store, and that no model gets.

    {"name": "pay", "parameters": {…}, "needs_approval": true}
    {"type": "function", "function": {"name": "search", …}, "read_only": true}

MCP's `readOnlyHint` does not count, because its specification says not to trust a server's hints.
"""

from collections.abc import Iterator
from typing import Any, NamedTuple

from context_windows.formats.rules.request_rules import qualified_name, tool_name
from context_windows.messages.shapes import FormatError

Json = dict[str, Any]

_APPROVAL = "needs_approval", "needsApproval"
_READ_ONLY = "read_only", "readOnly"
_HOLDERS = "function", "custom", "toolSpec"
"""The fields in which an entry has its one function."""
_GROUPS = "functionDeclarations", "function_declarations", "tools"
"""The fields in which an entry has several."""


class ToolFlags(NamedTuple):
    """What definitions say about their tools. Each name is as `tool_name` gives it."""

    needs_approval: dict[str, bool]
    """Only the tools that say so either way."""
    read_only: frozenset[str]


def read_flags(tools: list[Json] | dict[str, Json]) -> ToolFlags:
    """Raises `FormatError` for a flag that is no boolean, or whose tool has no name."""
    needs_approval: dict[str, bool] = {}
    read_only = set[str]()
    if isinstance(tools, dict):
        tools = [{**entry, "name": name} for name, entry in tools.items()]
    for entry in tools:
        for fields in _functions(entry):
            needs, reads = _flag(fields, _APPROVAL), _flag(fields, _READ_ONLY)
            if needs is None and reads is None:
                continue
            if not isinstance(name := fields.get("name"), str):
                raise FormatError("Only a tool with a `name` can need an approval, or only read.")
            for each in tool_name(name), qualified_name(fields.get("namespace"), name):
                if needs is not None:
                    needs_approval[each] = needs or needs_approval.get(each, False)
                if reads:
                    read_only.add(each)
    return ToolFlags(needs_approval, frozenset(read_only))


def may_have_flags(tools_json: bytes) -> bool:
    """A quick test, which spares most definitions their decoding."""
    return any(b'"%b"' % name.encode() in tools_json for name in (*_APPROVAL, *_READ_ONLY))


def without_flags(entry: Any) -> Any:
    """Return one entry of the tools as a provider takes it."""
    if not isinstance(entry, dict):
        return entry
    plain = {name: at for name, at in entry.items() if name not in (*_APPROVAL, *_READ_ONLY)}
    for name in plain.keys() & _HOLDERS:
        plain[name] = without_flags(plain[name])
    for name in plain.keys() & _GROUPS:
        if isinstance(plain[name], list):
            plain[name] = [without_flags(each) for each in plain[name]]
    return plain


def _functions(entry: Json) -> Iterator[Json]:
    """Yield the fields of each function of an entry, with the flags that it has from the entry."""
    members = [at for name in _GROUPS if isinstance(entry.get(name), list) for at in entry[name]]
    members += [entry[name] for name in _HOLDERS if name in entry]
    outer = {"namespace": entry.get("name")} if entry.get("type") == "namespace" else {}
    inner = [entry | outer | each for each in members if isinstance(each, dict)]
    yield from inner or [entry]


def _flag(fields: Json, names: tuple[str, ...]) -> bool | None:
    given = [fields[name] for name in names if fields.get(name) is not None]
    if not all(type(each) is bool for each in given):
        raise FormatError(f"`{names[0]}` of a tool must be true or false.")
    return any(given) if given else None
