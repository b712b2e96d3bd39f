"""Converts Responses API tools to function tools, the only kind that Chat Completions has."""

from collections.abc import Sequence
from typing import Any, NamedTuple

from context_gateway.protocol.errors import Json, invalid, object_or_empty, unsupported
from context_windows.responses import qualified_name

# The store renders past calls of custom tools with the same single argument.
_CUSTOM_PARAMETERS = {
    "type": "object",
    "properties": {"input": {"type": "string"}},
    "required": ["input"],
}
"""The JSON schema of a function with one string argument, `input`. Custom tools of the Responses
API take free text, which Chat Completions lacks, so the model sees them as such functions."""


class Tool(NamedTuple):
    """A tool's name and kind in the caller's request, with the function `definition` that is sent
    to the model."""

    name: str
    namespace: str | None
    kind: str
    """The tool's type in the Responses API: "function", "custom" or "tool_search"."""
    definition: Json


Tools = dict[str, Tool]
"""A request's tools, keyed by the function name that the model sees."""


def parse_tools(given: Sequence[Json], loaded: Sequence[Any]) -> Tools:
    """Convert tools of the Responses API to Chat Completions functions, keyed by function name.

    `given` is the request's `tools` list. `loaded` are tools defined in the chat itself, for
    example by a tool search; they replace earlier tools of the same name. Raises `ApiError` for a
    tool that OpenAI would have to run, such as file search.
    """
    tools: Tools = {}
    for at, tool in enumerate([*given, *map(object_or_empty, loaded)]):
        param = f"tools[{at}]" if at < len(given) else "input"
        if tool.get("type") == "namespace" and isinstance(tool.get("tools"), list):
            for member in tool["tools"]:
                _add(tools, member, str(tool.get("name")), param)
        elif not _is_search_of_codex(tool):
            _add(tools, tool, None, param)
    return tools


def _is_search_of_codex(tool: Json) -> bool:
    """Whether this is Codex's web search tool. Codex sends it to every provider, so the gateway
    skips it instead of rejecting the request."""
    return tool.get("type") == "web_search" and "external_web_access" in tool


def _add(tools: Tools, tool: Any, namespace: str | None, param: str) -> None:
    kind = tool.get("type") if isinstance(tool, dict) else None
    if kind == "tool_search" and tool.get("execution") == "client":
        tool = {**tool, "name": kind}  # The library uses this name for tool search calls.
    elif kind not in ("function", "custom"):
        what = f"hosted tools such as {str(kind)[:50]!r}"
        raise unsupported(what, "Define a function, and run it in your app.", param)
    if not isinstance(name := tool.get("name"), str) or not name:
        raise invalid(f"{param} needs a name. It is not nested in `function` here.", param)
    # The library uses the same name for past calls in the window.
    called = qualified_name(namespace, name)
    if (other := tools.get(called)) and other.name != name:
        raise invalid(f"Two tools would have the name {called} for the model. Rename one.", param)
    function = {"name": called, "description": tool.get("description") or ""}
    if kind == "custom":
        grammar = tool["format"].get("definition") if isinstance(tool.get("format"), dict) else None
        if grammar:
            function["description"] = f"{function['description']}\n\nIts grammar:\n{grammar}"
        function["parameters"] = _CUSTOM_PARAMETERS
    else:
        function["parameters"] = tool.get("parameters") or {"type": "object", "properties": {}}
        function |= {"strict": True} if tool.get("strict") else {}
    definition = {"type": "function", "function": function}
    tools[called] = Tool(name, namespace, str(kind), definition)


def parse_choice(choice: str | Json, tools: Tools) -> tuple[str | Json, Tools]:
    """Translate `tool_choice` for Chat Completions, and return it with the tools that it allows.
    Raises `ApiError` if it names an unknown or ambiguous tool."""
    if isinstance(choice, str):
        return choice, tools
    if choice.get("type") == "allowed_tools" and isinstance(choice.get("tools"), list):
        names = {_chosen(tools, each) for each in choice["tools"] if isinstance(each, dict)}
        allowed = {called: tool for called, tool in tools.items() if called in names}
        return "required" if choice.get("mode") == "required" else "auto", allowed
    if called := _chosen(tools, choice):
        return {"type": "function", "function": {"name": called}}, tools
    raise invalid("tool_choice must name one of the request's tools.", "tool_choice")


def _chosen(tools: Tools, choice: Json) -> str | None:
    name, namespace = str(choice.get("name") or choice.get("type")), choice.get("namespace")
    if namespace:
        return called if (called := qualified_name(namespace, name)) in tools else None
    if len(found := tools_named(tools, name)) > 1:
        text = f"Several tools have the name {name[:100]!r}. Add the namespace to tool_choice."
        raise invalid(text, "tool_choice")
    return found[0] if found else None


def tools_named(tools: Tools, name: str) -> list[str]:
    """Return the keys of all tools that `name` may refer to. The name may lack the tool's
    namespace, so several tools can match."""
    return [name] if name in tools else [key for key, tool in tools.items() if tool.name == name]
