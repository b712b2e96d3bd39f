"""Counts the tokens of requests, and applies the providers' rules for their prompt caches.

    meter = Meter()
    usage = meter.charge(request, answer)

It shares no code with the product. For the texts of `support.ways_in.coding_run`, a count is a
little below that of the real model, so a request that is too large here is too large there.

Claude caches only up to a breakpoint ("prompt-caching" at platform.claude.com). GPT before 5.6 and
Gemini cache each beginning of a request by themselves. Nothing expires.
"""

import json
import re
from collections.abc import Iterator
from functools import lru_cache
from itertools import accumulate
from typing import Any, NamedTuple

from formats.provider.answers import Answer, Request, Usage

BREAKPOINTS_MAX = 4
LOOKBACK_BLOCKS = 20
"""Claude looks for a cached prefix at so many blocks, of which the breakpoint is the first."""
CACHED_TOKENS_MIN = 1_024
OPENAI_INCREMENT_TOKENS = 128
READ_PRICE, WRITE_PRICE = 0.1, 1.25
"""Relative to uncached input. Only Claude charges for writing."""

BLOCK_TOKENS = 3
"""The least that a provider adds around a message, a call or a result."""
CLAUDE_TOOL_BLOCK_TOKENS, CLAUDE_TOOL_PROMPT_TOKENS = 23, 290
"""Claude's markup of a definition, a call or a result, and its own system prompt for tools."""

# Tokenizers split a text into such pieces first, and no token spans two of them.
_PIECE = re.compile(r"[^\n\dA-Za-z]?[A-Za-z]+|\d{1,3}| ?[^\s\dA-Za-z]+[\n/]*|\s+")
_NEWER_CLAUDE = re.compile(r"claude-[a-z]+-(4-[7-9]|[5-9])")
NEWER_CLAUDE_TOKENS_PER_WORD = 1.46
"""ctok 1.3.0, which reconstructs the counts of Opus 4.7 and later, gives 1.48 for those texts."""

_TEXT_FIELDS = frozenset({"text", "thinking", "content", "output", "name", "description"})
_DATA_FIELDS = frozenset({"input", "args", "arguments", "response"})


class Block(NamedTuple):
    """A part of a request at whose end a cached prefix can end."""

    role: str
    text: str
    is_breakpoint: bool
    is_tool: bool
    """Whether it is a tool's definition, or a call or a result in Claude's format."""


class Meter:
    """The prompt cache of one API key."""

    def __init__(self) -> None:
        self._cached: set[int] = set()

    def charge(self, request: Request, answer: Answer) -> Usage:
        """The usage of a call. Later calls can read what this one writes to the cache."""
        blocks = read_blocks(request)
        sizes = [*accumulate(_block_tokens(blocks, request))]
        prefixes = [*accumulate((hash((each.role, each.text)) for each in blocks), _chained)]
        ends = [at for at, size in enumerate(sizes) if size >= CACHED_TOKENS_MIN]
        searched = ends
        if request.format == "anthropic":
            automatic = len(blocks) - 1 if request.body.get("cache_control") else None
            ends = [at for at in ends if blocks[at].is_breakpoint or at == automatic]
            searched = [at for end in ends for at in range(end + 1)[-LOOKBACK_BLOCKS:]]
        read = max((sizes[at] for at in searched if prefixes[at] in self._cached), default=0)
        self._cached.update(prefixes[at] for at in ends)

        written = sizes[ends[-1]] - read if ends and request.format == "anthropic" else 0
        if request.format.startswith("openai"):
            read -= read % OPENAI_INCREMENT_TOKENS
        reasoning = count(answer.thinking, request.model)
        said = [answer.text, *(json.dumps(call.input) for call in answer.calls)]
        output = reasoning + count("\n".join(said), request.model)
        return Usage(sizes[-1], read, written, output, reasoning)


def input_cost(usage: Usage) -> float:
    """The price of a call's input, in uncached tokens."""
    uncached = usage.input - usage.cache_read - usage.cache_written
    return uncached + READ_PRICE * usage.cache_read + WRITE_PRICE * usage.cache_written


@lru_cache(maxsize=4_096)
def count(text: str, model: str) -> int:
    """The tokens that a text has at least."""
    pieces: list[str] = _PIECE.findall(text)
    if not _NEWER_CLAUDE.match(model):
        return len(pieces)
    words = sum(piece[-1].isalpha() for piece in pieces)
    return len(pieces) - words + int(words * NEWER_CLAUDE_TOKENS_PER_WORD)


def count_breakpoints(body: dict[str, Any]) -> int:
    """The cache breakpoints in a request to Claude, including the one at its top level."""
    parts = _parts("anthropic", body, body)
    return bool(body.get("cache_control")) + sum(_breakpoints(part) for _, part in parts)


def read_blocks(request: Request) -> list[Block]:
    """The blocks of a request, in the order in which the model reads them."""
    blocks = []
    for role, part in _parts(request.format, request.body, request.window):
        if isinstance(part, str):
            part = {"text": part}
        is_tool = role == "tools" or part.get("type") in ("tool_use", "tool_result")
        # A provider parses a block, so the order of its own fields cannot affect the cache.
        text = "\n".join(_texts(dict(sorted(part.items()))))
        blocks.append(Block(role, text, _breakpoints(part) > 0, is_tool))
    return blocks


def _block_tokens(blocks: list[Block], request: Request) -> list[int]:
    is_claude = request.format == "anthropic"
    sizes = [
        count(block.text, request.model)
        + (CLAUDE_TOOL_BLOCK_TOKENS if is_claude and block.is_tool else BLOCK_TOKENS)
        for block in blocks
    ]
    if is_claude and request.tools:
        sizes[0] += CLAUDE_TOOL_PROMPT_TOKENS
    return sizes


def _chained(prefix: int, block: int) -> int:
    return hash((prefix, block))


def _parts(format: str, body: dict[str, Any], window: dict[str, Any]) -> Iterator[tuple[str, Any]]:
    """The JSON of each block, with its role."""
    yield from (("tools", tool) for tool in body.get("tools") or ())
    system = window.get("system") or window.get("system_instruction") or body.get("instructions")
    yield from (("system", part) for part in _listed(system))
    for message in window.get("messages") or window.get("input") or window.get("contents") or ():
        parts = [message]
        if format in ("anthropic", "gemini"):
            parts = _listed(message.get("content") or message.get("parts"))
        yield from ((message.get("role", ""), part) for part in parts)


def _listed(content: Any) -> list[Any]:
    return content if isinstance(content, list) else [content] if content else []


def _breakpoints(part: Any) -> int:
    """Those of a block, and of the blocks inside a tool result."""
    if not isinstance(part, dict):
        return 0
    return bool(part.get("cache_control")) + sum(map(_breakpoints, _listed(part.get("content"))))


def _texts(value: Any, *, is_text: bool = False, is_data: bool = False) -> Iterator[str]:
    """The strings that the model reads, without ids, signatures and types."""
    if isinstance(value, str) and (is_text or is_data):
        yield value
    elif isinstance(value, list):
        for each in value:
            yield from _texts(each, is_text=is_text, is_data=is_data)
    elif isinstance(value, dict):
        for name, each in value.items():
            is_inside = is_data or name in _DATA_FIELDS
            yield from _texts(each, is_text=name in _TEXT_FIELDS, is_data=is_inside)
