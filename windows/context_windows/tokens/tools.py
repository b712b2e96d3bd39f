"""Counts what tool definitions add to a prompt: their text as the model reads it, and the text with
which its provider or template introduces tools.

The numbers are rounded up from the bills in the recordings of pydantic/pydantic-ai (4fda38988), and
from the templates of open models. Models that share a tokenizer get the highest usual figure.
"""

import json
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from context_windows.tokens.counting import count_text

Definition = Mapping[str, Any]
"""A function: `name`, `parameters`, and `description` if it has one. Or a tool that the provider
runs, which has a `type`."""


def count_tools(tokenizer: str, definitions: Sequence[Definition]) -> int:
    """The cost of all tools of a request; 0 without any. Raises UnknownTokenizer."""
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
    """The cost of a deferred function where a message loads it. Raises UnknownTokenizer."""
    return count_text(tokenizer, _json(definition))


def _json(definition: Any) -> str:
    """As `tojson` of chat templates writes it, with a blank after each comma and colon."""
    return json.dumps(definition, ensure_ascii=False)


def _wrapped_json(definition: Definition) -> str:
    return _json({"type": "function", "function": definition})


def _typescript(definition: Definition) -> str:
    """As OpenAI's models read a function ("OpenAI Harmony Response Format", Function calling)."""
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
    """The provider's or template's own text on how to call tools."""


_STYLES = {
    # by the tokenizer's name up to its first hyphen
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
"""Llama 4 and Nova have long openings, and Llama 3 indents its JSON."""

_HOSTED_TOKENS = {
    # by the beginning of the type; the first that fits counts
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
"""What a provider adds for a tool of its own, before any result. The last three are from
platform.claude.com, "pricing"."""
