"""Writes the `instructions` and `tools` settings into a request, in any format.

The instructions become the first system message. Tools can be defined in the format of any SDK.

    write_tools([{"name": "ping", "input_schema": {"type": "object"}}], "openai", set(), omitted)
    # {"tools": [{"type": "function", "function": {"name": "ping", "parameters": {…}}}]}

A tool that is already in the request's format is sent unchanged. Otherwise a function is converted,
and a hosted tool (one that its provider runs) is dropped. `omitted` reports every loss.

Sources: the types of openai 3.72.0, anthropic 2.23.0, google-genai 3.10.0 and ai 7.1.5, the
`ToolConfiguration` of Bedrock's Converse API, and `Tool` of MCP 2025-11-25.
"""

import re
from collections.abc import Callable, Set
from typing import Any

import msgspec

from context_windows.formats.omissions import Omissions, Reason
from context_windows.formats.rules.request_rules import Rules, qualified_name, tool_name
from context_windows.formats.turns import SYSTEM, GroupedTurns
from context_windows.formats.writing.tool_flags import read_flags, without_flags
from context_windows.messages.parts import TEXT
from context_windows.messages.shapes import FormatError, Message, object_or_empty

Json = dict[str, Any]

CHAT, RESPONSES, AI_SDK = "openai", "openai-responses", "ai-sdk"
_SHAPES = {"langchain": CHAT, "ai-sdk-model": AI_SDK}
"""Maps each format that has no tool definitions of its own to the format whose definitions it
uses."""

_SCHEMAS = (
    *("parametersJsonSchema", "parameters_json_schema"),
    *("inputSchema", "input_schema", "parameters"),
)
_DECLARATIONS = ("functionDeclarations", "function_declarations")
_REFERENCE_HOLDERS = ("content", "output", "tool_references", "tool", "tool_changes")
_BEDROCK = {"toolSpec", "systemTool", "cachePoint"}
_MCP_ONLY = {"title", "annotations", "icons", "output_schema", "execution", "meta", "_meta"}
_CLAUDE_TYPES = re.compile(r".*_\d{8}|mcp_toolset|tool_search_tool_.*")
_RESPONSES_TYPES = re.compile(
    r"web_search(_preview)?(_[\d_]+)?|file_search|code_interpreter|computer(_use_preview)?"
    r"|image_generation|mcp|(local_)?shell|apply_patch|tool_search"
)


class Function(msgspec.Struct, frozen=True):
    """The format-independent definition of a function: a tool that the app runs."""

    name: str
    description: str
    parameters: Json
    """The JSON Schema of the function's arguments, which are an object."""
    others: Json
    """The definition's remaining fields, which not every format supports, such as `strict`."""


class Tool(msgspec.Struct, frozen=True):
    """One parsed entry of the `tools` setting."""

    given: Json
    """The definition as the client gave it."""
    formats: tuple[str, ...]
    """The formats that accept the definition unchanged."""
    functions: tuple[Function, ...] = ()
    """The functions that the entry defines. Gemini's `functionDeclarations` and OpenAI's namespaces
    can contain several."""
    hosted: Json = {}
    """The part of the definition that is not a function, such as a tool that the provider runs. It
    cannot be converted to another format."""


def check_instructions(instructions: str | list[dict[str, Any]]) -> None:
    """Raise `FormatError` unless the instructions are a string or a list of text blocks."""
    for position, block in enumerate([] if isinstance(instructions, str) else instructions):
        if block.get("type", "text") != "text" or not isinstance(block.get("text"), str):
            raise FormatError(
                f'instructions[{position}] must be a text block: {{"type": "text", "text": "…"}}.'
            )


def instructions_message(instructions: str | list[dict[str, Any]]) -> Message:
    """Convert the `instructions` setting to a system message.

    The message is processed like a stored one, so the model's rules for system text apply to it. A
    list is read as Anthropic's text blocks, which may have `cache_control`.
    """
    is_text = isinstance(instructions, str)
    blocks = [{"text": instructions}] if isinstance(instructions, str) else instructions
    return {
        "seq": None,
        "id": "instructions",
        "setting": "instructions",
        "role": SYSTEM,
        "parts": [{"type": "text", **block} for block in blocks],
        "metadata": {},
        **({} if is_text else {"source": {"format": "anthropic"}}),
    }


def take_instructions(grouped: GroupedTurns) -> dict[str, str]:
    """Move the app's instructions out of the turns, and return them as `{"instructions": text}` for
    a Responses API request.

    Returns an empty dict, and changes nothing, unless the first turn holds the instructions and
    contains only text.
    """
    # Any system text that was merged into that turn is moved too.
    pieces = grouped.turns[0].pieces if grouped.turns else []
    if not pieces or "setting" not in pieces[0].message or any(p.kind != TEXT for p in pieces):
        return {}
    del grouped.turns[0]
    if not grouped.turns:
        grouped.boundary.ends_with = ""
    return {"instructions": "\n\n".join(piece.text for piece in pieces)}


def unwrapped(tools: Any) -> Any:
    """Normalize a client's `tools` value. Gemini's API accepts a single tool instead of a list, so
    such a tool is wrapped in a list. Any other value is returned unchanged."""
    is_one = isinstance(tools, dict) and any(
        isinstance(tools.get(key), list) for key in _DECLARATIONS
    )
    return [tools] if is_one else tools


def check_tools(tools: list[Json] | dict[str, Json]) -> None:
    """Raise `FormatError` if a tool definition is invalid, or if two functions have the same
    name."""
    names = set()
    for tool in read_tools(tools):
        for function in tool.functions:
            name = str(function.others.get("namespace")), function.name
            if name in names:
                raise FormatError(f"Two tools have the name {function.name!r}; rename one.")
            names.add(name)
    read_flags(tools)


def read_tools(tools: list[Json] | dict[str, Json]) -> list[Tool]:
    """Parse tool definitions from a list, or from the AI SDK's mapping of names to tools. Raises
    `FormatError` for an invalid definition."""
    is_set = isinstance(tools, dict)
    read = []
    for key, given in tools.items() if isinstance(tools, dict) else enumerate(tools):
        plain = without_flags(given)
        try:
            read.append(_named(str(key), plain) if is_set else _read(plain))
        except FormatError as error:
            raise FormatError(f"tools[{key!r}] {error}") from None
    # A tool that is only a `type` is valid in both of OpenAI's APIs. Assume that it belongs to the
    # same API as the functions in the list.
    known = {tool.formats for tool in read if tool.functions} & {(CHAT,), (RESPONSES,)}
    return [
        msgspec.structs.replace(tool, formats=next(iter(known)))
        if tool.formats == (CHAT, RESPONSES) and len(known) == 1
        else tool
        for tool in read
    ]


def deferring_format(tools: list[Json] | dict[str, Json]) -> str:
    """Return the format, "anthropic" or "openai-responses", of the tools that are marked
    `defer_loading`; "" if there are none.

    A request in that format hides those tools from the model until a tool search finds them.
    """
    read = read_tools(tools)
    found = (t.formats for t in read for f in t.functions if f.others.get("defer_loading"))
    return next((each[0] for each in found if each in (("anthropic",), (RESPONSES,))), "")


def definitions(tools: list[Json] | dict[str, Json], format: str = "") -> list[Json]:
    """Return the parts of the tool definitions that a model reads, so that their tokens can be
    counted.

    Tools that are defined in `format` and marked `defer_loading` are left out, because the provider
    hides them from the model until a tool search finds them.
    """
    found = []
    for tool in read_tools(tools):
        for function in tool.functions:
            if not (function.others.get("defer_loading") and format in tool.formats):
                examples = function.others.get("input_examples")
                fields = _fields(function, "parameters")
                found.append(fields | ({"examples": examples} if examples else {}))
        if tool.hosted and "cachePoint" not in tool.hosted:
            found.append({"type": "", **tool.hosted})
    return found


def deferred_definitions(tools: list[Json] | dict[str, Json]) -> list[Json]:
    """Return the definitions of the Claude tools that are marked `defer_loading`, for token
    counting. The model reads such a definition only after a `tool_reference` block has loaded
    it."""
    deferred = [
        tool.given
        for tool in read_tools(tools)
        if tool.formats == ("anthropic",) and tool.functions and tool.given.get("defer_loading")
    ]
    return definitions(deferred)


def referenced_tools(block: Any) -> set[str]:
    """Return the names of the tools that a Claude content block loads by `tool_reference`, at any
    depth. The result of a tool search is such a block."""
    # The search may be the app's or Anthropic's. A `tool_addition` loads tools too, and so does a
    # `compaction` that contains such additions.
    if isinstance(block, list):
        return {name for each in block for name in referenced_tools(each)}
    if not isinstance(block, dict) or block.get("type") == "tool_removal":
        return set()
    if block.get("type") == "tool_reference":
        return {str(block.get("tool_name") or block.get("name"))}
    return referenced_tools([block[name] for name in _REFERENCE_HOLDERS if name in block])


def unchanged_names(tools: list[Json] | dict[str, Json], format: str, rules: Rules) -> set[str]:
    """Return the names of the functions whose definitions are sent unchanged.

    These are the definitions that are already in the request's format, unless the provider is known
    to reject the name. Calls to these functions keep their names too.
    """
    shape = _SHAPES.get(format, format)
    is_strict = rules.strict_tool_names and shape != "gemini"
    native = (tool for tool in read_tools(tools) if shape in tool.formats)
    return {
        function.name
        for tool in native
        for function in tool.functions
        if not is_strict or "namespace" in function.others or _sent_name(function) == function.name
    }


def write_tools(
    tools: list[Json] | dict[str, Json], format: str, unchanged: Set[str], omitted: Omissions
) -> Json:
    """Return the request fields that define the tools in `format`; empty if no tool can be sent.
    `unchanged` names the functions whose definitions need no conversion."""
    shape, read = _SHAPES.get(format, format), read_tools(tools)
    is_unchanged = [
        shape in tool.formats and all(function.name in unchanged for function in tool.functions)
        for tool in read
    ]
    if isinstance(tools, dict) and all(is_unchanged):
        return {"tools": {name: tool.given for name, tool in zip(tools, read, strict=True)}}
    names = set(unchanged)
    written: list[Json] = []
    declared: list[Json] = []
    for position, tool in enumerate(read):
        if is_unchanged[position]:
            given = tool.given
            if isinstance(tools, dict):
                given = {**given, "name": list(tools)[position]}
            is_bare = shape == "gemini" and "name" in given
            (declared if is_bare else written).append(given)
        else:
            converted = _converted_tool(tool, position, format, names, omitted)
            (declared if shape == "gemini" else written).extend(converted)
    if declared:
        written.insert(0, {"functionDeclarations": declared})
    return _request_fields(written, shape)


def _request_fields(written: list[Json], shape: str) -> Json:
    """The fields of a request that contain these tool definitions, in the format `shape`."""
    if not written:
        return {}
    if shape == AI_SDK:
        return {"tools": {tool["name"]: _without(tool, "name") for tool in written}}
    return {"toolConfig": {"tools": written}} if shape == "bedrock" else {"tools": written}


def app_names(tools: list[Json] | dict[str, Json], unchanged: Set[str]) -> dict[str, str]:
    """Map each function's name in the request to the name that the app gave it. The two differ if
    providers would reject the app's name.

    `unchanged` names the functions whose definitions are sent as they are.
    """
    # Converted functions with a namespace are not included.
    names = {name: name for name in unchanged}
    for tool in read_tools(tools):
        for function in tool.functions:
            has_namespace = _sent_name(function) != tool_name(function.name)
            if function.name not in unchanged and not has_namespace:
                names.setdefault(tool_name(function.name), function.name)
    return names


def count_breakpoints(written: Json) -> int:
    """Count the cache breakpoints in a request's tool definitions. `written` holds the request's
    `tools` or `toolConfig` field."""
    tools = written.get("toolConfig", written).get("tools")
    if not isinstance(tools, list):
        return 0
    return sum(1 for tool in tools if tool.get("cache_control") or tool.get("cachePoint"))


# --- reading ----------------------------------------------------------------------------------


def _named(name: str, given: Any) -> Tool:
    """Parse one entry of the AI SDK's `ToolSet`, which maps names to tools."""
    if not isinstance(given, dict):
        raise FormatError("is no tool. Give the list of tools itself.")
    if str(given.get("type")).startswith("provider"):
        return Tool(given, (AI_SDK,), hosted={"name": name, **given})
    if not given.keys() & _SCHEMAS:
        raise FormatError("needs `inputSchema`. Give tools of other SDKs than `ai` as a list.")
    return Tool(given, (AI_SDK,), (_function({**given, "name": name}),))


def _read(given: Json) -> Tool:
    """Parse one entry of a list of tools, and detect its format. Raises `FormatError`."""
    kind = given.get("type")
    if kind is not None and not isinstance(kind, str):
        raise FormatError("has a `type` that is no string.")
    if given.get("function") is not None:
        outer_fields = _without(given, "function")
        return Tool(given, (CHAT,), (_function(outer_fields | object_or_empty(given["function"])),))
    if given.keys() & _BEDROCK:
        return _bedrock(given)
    if kind is None and "name" not in given:
        return _gemini(given)
    if kind in (None, "custom") and "input_schema" in given and not given.keys() & _MCP_ONLY:
        return Tool(given, ("anthropic",), (_function(given),))
    if kind is None:  # MCP's tool, or Gemini's declaration
        is_mcp = given.keys() & {"inputSchema", "input_schema", "strict"}
        return Tool(given, () if is_mcp else ("gemini",), (_function(given),))
    if kind == "function":
        return Tool(given, (AI_SDK if "inputSchema" in given else RESPONSES,), (_function(given),))
    if kind == "namespace":
        return _namespace(given)
    return Tool(given, _owners(kind, given), hosted=given)


def _bedrock(given: Json) -> Tool:
    if "toolSpec" not in given:
        return Tool(given, ("bedrock",), hosted=given)
    spec = object_or_empty(given["toolSpec"])
    schema = object_or_empty(spec.get("inputSchema")).get("json")
    return Tool(given, ("bedrock",), (_function(spec | {"inputSchema": schema}),))


def _gemini(given: Json) -> Tool:
    functions = [_function(each) for key in _DECLARATIONS for each in _objects(given, key)]
    hosted = _without(given, *_DECLARATIONS)
    if (not functions and not hosted) or hosted.keys() & {"description", *_SCHEMAS}:
        raise FormatError("needs a `name`.")
    return Tool(given, ("gemini",), tuple(functions), hosted)


def _namespace(given: Json) -> Tool:
    members = _objects(given, "tools")
    functions = [
        _function(each | {"namespace": str(given.get("name"))})
        for each in members
        if each.get("type") == "function"
    ]
    others = [each for each in members if each.get("type") != "function"]
    hosted = given | {"tools": others} if others else {}
    return Tool(given, (RESPONSES,), tuple(functions), hosted)


def _owners(kind: str, given: Json) -> tuple[str, ...]:
    """Return the formats that may support a tool whose `type` is `kind`."""
    if _CLAUDE_TYPES.fullmatch(kind):
        return ("anthropic",)
    if kind.startswith("provider") and isinstance(given.get("name"), str):
        return (AI_SDK,)
    if kind in given:
        return (CHAT,)
    if kind == "custom" or _RESPONSES_TYPES.fullmatch(kind):
        return (RESPONSES,)
    return CHAT, RESPONSES


def _function(fields: Json) -> Function:
    name, description = fields.get("name"), fields.get("description") or ""
    if not isinstance(name, str) or not name:
        raise FormatError("needs a `name`.")
    schema: Any = next((fields[key] for key in _SCHEMAS if fields.get(key) is not None), {})
    if not isinstance(description, str) or not isinstance(schema, dict):
        raise FormatError("needs a text as its description, and a JSON Schema of its input.")
    if isinstance(schema.get("jsonSchema"), dict):  # `jsonSchema()` of the AI SDK
        schema = schema["jsonSchema"]
    if str(schema.get("type")).isupper() or fields.keys().isdisjoint({"type", *_SCHEMAS[:-1]}):
        schema = _json_schema(schema)
    parameters = schema if "type" in schema else {"type": "object", "properties": {}, **schema}
    others = _without(fields, "type", "name", "description", *_SCHEMAS)
    return Function(name, description, parameters, others)


def _json_schema(schema: Any) -> Any:
    """Convert Gemini's `Schema`, a subset of OpenAPI 3.0, to JSON Schema. Its keys may be in
    camelCase or snake_case."""
    if not isinstance(schema, dict):
        return [_json_schema(each) for each in schema] if isinstance(schema, list) else schema
    converted: Json = {}
    for spelled, value in _without(schema).items():
        key = re.sub("_(.)", lambda letter: letter[1].upper(), spelled)
        converted[f"${key}" if key in ("ref", "defs") else key] = _json_schema_value(key, value)
    converted.pop("propertyOrdering", None)
    if converted.pop("nullable", False) and isinstance(converted.get("type"), str):
        converted["type"] = [converted["type"], "null"]
    return converted


def _json_schema_value(key: str, value: Any) -> Any:
    """Convert the value of one keyword from Gemini's `Schema` to JSON Schema."""
    if key in ("properties", "defs", "$defs") and isinstance(value, dict):
        return {name: _json_schema(each) for name, each in value.items()}
    if key in ("items", "anyOf", "additionalProperties"):
        return _json_schema(value)
    if key == "type" and isinstance(value, str):
        return value.lower()
    if key == "ref" and isinstance(value, str):
        return value.replace("#/defs/", "#/$defs/")
    if key.startswith(("min", "max")) and re.fullmatch("[0-9]{1,18}", str(value)):
        return int(value)  # Gemini's JSON encodes 64-bit integers as strings.
    return value


def _objects(given: Json, key: str) -> list[Json]:
    found = given.get(key) or []
    if not isinstance(found, list) or not all(isinstance(each, dict) for each in found):
        raise FormatError(f"needs a list of objects as `{key}`.")
    return found


def _without(fields: Json, *names: str) -> Json:
    """Return the fields except `names` and nulls. SDKs serialize absent fields as null."""
    return {key: value for key, value in fields.items() if key not in names and value is not None}


# --- writing ----------------------------------------------------------------------------------


def _converted_tool(
    tool: Tool, position: int, format: str, names: set[str], omitted: Omissions
) -> list[Json]:
    """Convert one entry of the `tools` setting into function definitions in `format`.

    `names` holds the function names used so far, and is extended. Whatever the conversion loses is
    reported in `omitted` under `position`, the entry's index.
    """
    shape = _SHAPES.get(format, format)
    losses: list[Reason] = []
    if tool.hosted:
        losses.append(Reason("tool_dropped", f"{format} has no tool {_label(tool.hosted)}"))
    converted = []
    for function in tool.functions:
        if definition := _converted(function, tool, shape, names, losses):
            converted.append(definition)
    for code, why in losses:
        omitted.add_tool(position, code, why)
    return converted


def _converted(
    function: Function, tool: Tool, shape: str, names: set[str], losses: list[Reason]
) -> Json | None:
    """Convert a function's definition to the format `shape`, and append what it loses to `losses`.

    `names` holds the function names used so far, and is extended. Returns None if the function's
    name is already taken.
    """
    name = _sent_name(function)
    if name in names:
        losses.append(
            Reason("tool_dropped", f"{function.name} would have the name of another tool")
        )
        return None
    names.add(name)
    if name != function.name:
        why = f"{function.name} has the name {name}, which all providers take"
        losses.append(Reason("renamed", why))
    # Each provider has its own rules for the schemas of strict tools.
    is_openai = {shape, *tool.formats} <= {CHAT, RESPONSES, AI_SDK} and tool.formats
    kept = {"strict": True} if is_openai and function.others.get("strict") is True else {}
    if lost := [key for key, value in function.others.items() if value and key not in kept]:
        why = f"{function.name} loses {', '.join(lost)} in this format"
        losses.append(Reason("field_dropped", why))
    return _WRITERS[shape](msgspec.structs.replace(function, name=name, others=kept))


def _sent_name(function: Function) -> str:
    """Return the name under which a converted function is sent: prefixed with its namespace, if
    any, and changed where necessary so that all providers accept it."""
    return qualified_name(function.others.get("namespace"), function.name)


def _fields(function: Function, schema_key: str) -> Json:
    described = {"description": function.description} if function.description else {}
    return {"name": function.name, **described, schema_key: function.parameters}


_WRITERS: dict[str, Callable[[Function], Json]] = {
    CHAT: lambda f: {"type": "function", "function": _fields(f, "parameters") | f.others},
    RESPONSES: lambda f: {
        "type": "function",
        **_fields(f, "parameters"),
        "strict": False,
        **f.others,
    },
    "anthropic": lambda f: _fields(f, "input_schema"),
    "gemini": lambda f: _fields(f, "parametersJsonSchema"),
    "bedrock": lambda f: {
        "toolSpec": _fields(f, "inputSchema") | {"inputSchema": {"json": f.parameters}}
    },
    AI_SDK: lambda f: _fields(f, "inputSchema") | f.others,
}


def _label(hosted: Json) -> str:
    return str(hosted.get("name") or hosted.get("type") or ", ".join(hosted))
