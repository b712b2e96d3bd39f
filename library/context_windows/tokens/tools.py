"""Counts the tokens that tool definitions add to a prompt.

The count covers each definition as the model sees it, plus the text with which the provider or chat
template introduces tools. The numbers are rounded up from the bills recorded in
pydantic/pydantic-ai (4fda38988), and from the templates of open models. Models that share a
tokenizer get the highest common figure.
"""

import json
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from context_windows.tokens.counting import count_text

Definition = Mapping[str, Any]
"""A tool definition. A function has `name`, `parameters` and optionally `description`. A tool that
the provider runs has a `type`."""


def count_tools(tokenizer: str, definitions: Sequence[Definition]) -> int:
    """Count the tokens that these tool definitions add to a request; 0 if there are none. Raises
    UnknownTokenizer."""
    if not definitions:
        return 0
    style = _STYLES.get(tokenizer.partition("-")[0], _OTHER)
    texts = [_json(each) if "type" in each else style.write(each) for each in definitions]
    kinds = [str(each["type"]) for each in definitions if "type" in each]
    hidden = [
        next((cost for begin, cost in _HOSTED_TOKENS.items() if kind.startswith(begin)), 0)
        for kind in kinds
    ]
    return style.opening_tokens + count_text(tokenizer, "\n".join(texts)) + sum(hidden)


def count_loaded_tool(tokenizer: str, definition: Definition) -> int:
    """Count the tokens that a tool with `defer_loading` adds to the message that loads it. Raises
    UnknownTokenizer."""
    return count_text(tokenizer, _json(definition))


def _json(definition: Any) -> str:
    """Encode JSON as the `tojson` filter of chat templates does, with a space after each comma and
    colon."""
    return json.dumps(definition, ensure_ascii=False)


def _wrapped_json(definition: Definition) -> str:
    return _json({"type": "function", "function": definition})


def _typescript(definition: Definition) -> str:
    """Render a function definition as the TypeScript that OpenAI's models see ("OpenAI Harmony
    Response Format", Function calling)."""
    head = f"// {definition['description']}\n" if "description" in definition else ""
    return f"{head}type {definition['name']} = (_: {_type(definition['parameters'])}) => any;\n"


def _type(schema: Any) -> str:
    if not isinstance(schema, dict):
        return "any"
    properties, rest = schema.get("properties"), dict(schema)
    text = str(rest.pop("type", ""))
    if isinstance(properties, dict):
        lines = [f"{name}: {_type(each)},\n" for name, each in rest.pop("properties").items()]
        text = "{\n" + "".join(lines) + "}"
    if "items" in rest:
        text = _type(rest.pop("items")) + "[]"
    if "description" in rest:
        text += f" // {rest.pop('description')}\n"
    rest = {key: rest[key] for key in rest if key not in ("required", "additionalProperties")}
    return f"{text} {_json(rest)}" if rest else text


class _Style(NamedTuple):
    write: Callable[[Definition], str]
    opening_tokens: int
    """The tokens of the instructions on calling tools that the provider or chat template adds."""


_STYLES = {
    # The key is the tokenizer's name up to its first hyphen.
    "o200k_base": _Style(_typescript, 100),
    "cl100k_base": _Style(_typescript, 100),
    "claude": _Style(_json, 600),
    "gemma3": _Style(_json, 10),
    "mistral": _Style(_wrapped_json, 10),
    "qwen": _Style(_wrapped_json, 230),
    "qwen3.5": _Style(_wrapped_json, 230),
    "deepseek": _Style(_wrapped_json, 290),
}
_OTHER = _Style(_wrapped_json, 650)
"""The style for all other tokenizers. Its overhead is high because Llama 4 and Nova add long
instructions, and Llama 3 indents its JSON."""

_HOSTED_TOKENS = {
    # The key is a prefix of the tool's type. The first match wins.
    "web_search_2025030": 1_700,
    "web_search_2026": 1_700,
    "web_search": 4_400,
    "web_fetch": 550,
    "code_": 1_750,
    "memory": 1_050,
    "file_search": 850,
    "image_generation": 1_100,
    "tool_search_tool": 200,
    "tool_search": 500,
    "computer": 1_250,
    "text_editor": 700,
    "bash": 250,
}
"""The tokens that a provider adds to the prompt for each of its built-in tools, not counting
results. The last three are from platform.claude.com, "pricing"."""
