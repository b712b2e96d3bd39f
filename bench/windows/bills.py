"""Compares `used_tokens` with what providers billed, by provider and kind of request.

`make bench NAME=recordings DATA=PATH` prints the table. A request is counted with its messages, its
system prompt and its tools, for its own model.
"""

import json
import re
import statistics
from collections import defaultdict
from collections.abc import Iterable, Iterator
from typing import Any

import msgspec

from context_node.state.shard.commands import AppendMessages, Defaults
from context_windows import formats
from context_windows.formats.reading.usage import input_tokens, is_summed
from context_windows.messages.outputs import contents
from context_windows.messages.parts import CALL, OTHER, REASONING, RESULT, Piece, to_pieces
from context_windows.models.catalog import model_profile
from context_windows.preparation.costs import preamble_sizes, prepare_all
from context_windows.preparation.new_messages import NewMessage
from context_windows.window.preambles import Preamble
from recordings import Exchange, Json
from support.contexts.window_messages import RULES
from support.disks.stored_shard import StoredShard

PROVIDERS = ("openai", "anthropic", "google", "bedrock")
"""All others are one group."""

LINKED = "file at a URL"
KINDS = (
    "text",
    "tools",
    "reasoning",
    "image",
    "document",
    "audio",
    "video",
    LINKED,
    "hosted tools",
)
"""A request is of the last kind that it has."""

_UNSEEN_INPUT = re.compile(
    r'"(previous_response_id|conversation|cachedContent|mcp_servers|json_schema|jsonSchema'
    r'|responseJsonSchema|responseSchema|compound-beta)"'
)
"""Settings that add input which no window has: state that the provider keeps, a schema for the
answer, and a model that searches by itself."""
_WINDOW = dict.fromkeys(("messages", "input", "contents", "tools"))


def print_bills(exchanges: Iterable[Exchange]) -> None:
    """Print the table, in Markdown."""
    ratios: dict[tuple[str, str], list[float]] = defaultdict(list)
    for exchange in exchanges:
        if (billed := billed_tokens(exchange)) and (counted := count(exchange)):
            provider = exchange.provider if exchange.provider in PROVIDERS else "others"
            ratios[provider, counted[0]].append(counted[1] / billed)
    print("\nused_tokens ÷ billed tokens\n\n| provider | kind | n | median | min | max |")
    print("| --- " * 6 + "|")
    for provider in (*PROVIDERS, "others"):
        for kind in KINDS:
            if found := ratios[provider, kind]:
                figures = f"{statistics.median(found):.2f} | {min(found):.2f} | {max(found):.2f}"
                print(f"| {provider} | {kind} | {len(found)} | {figures} |")


def billed_tokens(exchange: Exchange) -> int:
    """The bill of a request. 0 if there is none, or if it has more than the window: unseen input,
    or the further passes of an answer in which the provider ran a tool."""
    if not exchange.usage or is_summed(exchange.usage):
        return 0
    if _UNSEEN_INPUT.search(json.dumps({**exchange.request, **_WINDOW}, default=str)):
        return 0
    try:
        if "hosted tools" in _kinds(formats.read(exchange.answer, exchange.format)):
            return 0
        return input_tokens(exchange.usage)
    except formats.FormatError:
        return 0


def count(exchange: Exchange) -> tuple[str, int] | None:
    """The kind of a request, and the `used_tokens` of its window. None if it cannot be read."""
    try:
        read = formats.read(exchange.messages, exchange.format)
    except formats.FormatError:
        return None
    tokenizer = model_profile(exchange.model).tokenizer
    messages = [NewMessage(each.role, each.parts, source=each.source) for each in read]
    shard = StoredShard(Defaults())
    shard.put(token_budget=10_000_000)
    prepared = prepare_all(messages, tokenizer, False, exchange.model)
    shard.apply(AppendMessages("c", shard.at_ms, RULES, prepared))
    used = json.loads(shard.window_bytes())["used_tokens"]
    given: Any = exchange.tools  # Gemini also takes a single one.
    tools = given if isinstance(given, list) else [given]
    preamble = Preamble(_instructions(exchange.system), msgspec.json.encode(tools))
    kinds = {"tools" if exchange.tools else "text", *_kinds(read)}
    return max(kinds, key=KINDS.index), used + preamble_sizes(preamble, tokenizer).tokens


def _instructions(system: Any) -> bytes:
    blocks = system.get("parts") if isinstance(system, dict) else system or ""
    if isinstance(blocks, list):
        blocks = [block for block in blocks if "text" in block]
    return msgspec.json.encode(blocks)


def _kinds(messages: list[formats.Incoming]) -> Iterator[str]:
    for each in messages:
        message: Json = {"seq": None, "role": each.role, "parts": each.parts, "metadata": {}}
        for piece in to_pieces(message):
            inside = contents(piece) if piece.kind == RESULT else ""
            yield from map(_kind, [piece] if isinstance(inside, str) else inside)


def _kind(piece: Piece) -> str:
    part_type = piece.part["type"]
    if piece.media:
        if not piece.media.data:
            return LINKED
        return "document" if piece.media.kind == "file" else piece.media.kind
    if part_type == "mcp_call" or (
        piece.kind == OTHER and ("tool" in part_type or part_type.endswith(("_call", "gemini")))
    ):
        return "hosted tools"
    return {CALL: "tools", RESULT: "tools", REASONING: "reasoning"}.get(piece.kind, "text")
