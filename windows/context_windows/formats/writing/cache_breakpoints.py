"""Marks the positions of a request up to which a provider shall cache it.

Some providers cache only what a request has marked, and a later request reads only up to such a
position. So a window has a mark behind each of these:

1. the system prompt, which all chats share;
2. a long first message, which a policy may keep through each compaction;
3. the message before the first recalled block, since blocks leave soon;
4. the end, and the end of the last request if the provider would not look so far back;
5. the message before the newest input, since apps put text into a question and take it out later.

The app's own marks stay. If its messages have one, only the end is added. Invariant: the first
three never move while the window grows, and the others are in its last three messages (W4).

Sources, read on 2026-12-30. platform.claude.com "prompt-caching": 4 marks, from each of which it
looks 20 blocks back. docs.aws.amazon.com/bedrock "prompt-caching": the same as cache points, for
Nova and for Claude from 3.5 Haiku on. Types of openai 3.74.1, `prompt_cache_options`: GPT-5.6 and
later mark the end themselves, write three more marks, and look back without a limit.
"""

from collections.abc import Sequence
from typing import Any, NamedTuple

from context_windows.formats.turns import (
    ASSISTANT,
    CACHE_BREAKPOINTS_MAX,
    SYSTEM,
    USER,
    CrossesBoundary,
)
from context_windows.messages.shapes import Message, Part, compact, object_or_empty
from context_windows.models.profiles import ModelProfile

Element = dict[str, Any]
"""A message or an item of a request."""

ANTHROPIC, OPENAI, NOVA = "anthropic", "openai", "nova"

LOOKBACK_BLOCKS = 20
"""Claude looks for a cached position in so many blocks, of which the marked one is the first."""

OPENING_CHARS_MIN = 4_096
"""A shorter first message is not worth a mark: about 1,024 tokens, the least that is cached."""

HELD_MESSAGES_MAX = 64

RECALLED = "<recalled>\nQuotes"
"""The beginning of a recalled block that belongs to one question."""

_FIELDS = {
    ANTHROPIC: {"cache_control": {"type": "ephemeral"}},
    OPENAI: {"prompt_cache_breakpoint": {"mode": "explicit"}},
}
_OPTIONS = {
    ANTHROPIC: {"cacheControl": {"type": "ephemeral"}},
    OPENAI: {"promptCacheBreakpoint": {"mode": "explicit"}},
}
"""The same for the AI SDK."""
_NAMES = frozenset(["cachePoint"]).union(*_FIELDS.values(), *_OPTIONS.values())
_HOLDERS = frozenset(
    {
        *("content", "parts", "data", "output", "value", "extras", ANTHROPIC, OPENAI, "bedrock"),
        *("providerOptions", "providerMetadata", "callProviderMetadata"),
    }
)

_BREAKPOINT_TYPES = {
    "anthropic": ("text", "image", "document", "search_result", "tool_use", "tool_result"),
    "openai-responses": ("input_text", "input_image", "input_file"),
    "ai-sdk-model": ("text", "tool-result"),
}
"""The types of blocks that take a mark. In other formats it is text alone."""


def breakpoint_provider(format: str, model: ModelProfile) -> str:
    """The kind of cache breakpoints that a request in this format needs; empty for none."""
    kind = model.caching.breakpoints
    if format == "bedrock":
        return (kind or "") if model.caching.on_bedrock else ""
    if format == "anthropic":
        return ANTHROPIC
    # OpenRouter and LiteLLM take Anthropic's breakpoints in OpenAI's chat messages.
    is_carried = kind == OPENAI or (kind == ANTHROPIC and format != "openai-responses")
    return kind if kind and is_carried and format != "gemini" else ""


def count_breakpoints(value: Any) -> int:
    """The marks in elements or blocks of any format."""
    if isinstance(value, list):
        return sum(map(count_breakpoints, value))
    if not isinstance(value, dict):
        return 0
    own = sum(value[name] is not None for name in _NAMES.intersection(value))
    return own + sum(count_breakpoints(value[name]) for name in _HOLDERS.intersection(value))


def without_breakpoints(value: Any) -> Any:
    """Elements or blocks in the format of OpenAI or Anthropic, without their marks."""
    if isinstance(value, list):
        return [*map(without_breakpoints, value)]
    if not isinstance(value, dict):
        return value
    kept = (name for name in value if name not in _NAMES)
    return {
        name: without_breakpoints(value[name]) if name in _HOLDERS else value[name] for name in kept
    }


def first_unfinalized(messages: Sequence[Message]) -> int:
    """The position from which messages may still get a mark, or lose it: that of the third change
    of speaker from the end."""
    changes, least = 0, max(0, len(messages) - HELD_MESSAGES_MAX)
    for position in range(len(messages) - 1, least, -1):
        before, after = messages[position - 1]["role"], messages[position]["role"]
        changes += (before == ASSISTANT) != (after == ASSISTANT)
        if changes == 3:
            return position
    return least


class Breakpoints(NamedTuple):
    """The marks in the settled part of a request."""

    provider: str = ""
    """The result of `breakpoint_provider`."""
    used: int = 0
    """Ours and the app's, with those of the tools."""
    has_apps: bool = False
    """Whether the app has marked one of its messages."""
    expects_apps: bool = False
    """Whether ours are left out for that reason, even if that message is not settled."""
    has_block: bool = False
    expects_block: bool = False
    """Whether the position before the first recalled block is settled."""


def with_breakpoints(
    before: Breakpoints, format: str, elements: Sequence[Element], finalized: int, *, is_first: bool
) -> tuple[list[Element], Breakpoints]:
    """The elements behind the settled part, with our marks, and the state behind the first
    `finalized` of them. If they are the first, a system prompt that is no element of the request
    must stand before them as one. Raises `CrossesBoundary`."""
    annotated, provider = list(elements), before.provider
    roles = [*map(_role, elements)]
    said = next((at for at, role in enumerate(roles) if role != SYSTEM), len(roles))
    said *= is_first
    apps = [*map(count_breakpoints, elements)]
    has_apps = before.has_apps or any(apps[said:])
    if (not is_first and has_apps != before.expects_apps) or (
        (finalized or not is_first) and len(elements) - finalized < 3
    ):
        raise CrossesBoundary
    left = CACHE_BREAKPOINTS_MAX - before.used - sum(apps)

    def add_breakpoint(position: int, spare: int) -> bool:
        """Returns whether the element can have a mark."""
        nonlocal left
        new = _with_breakpoint(annotated[position], format, provider)
        if new is not None and left > spare and not count_breakpoints(annotated[position]):
            annotated[position], left = new, left - 1
        return new is not None

    block = place = None
    if not has_apps:
        if said:
            add_breakpoint(said - 1, 1)
        if is_first and said < len(roles) and len(compact(elements[said])) >= OPENING_CHARS_MIN:
            add_breakpoint(said, 1)
    if not (has_apps or before.has_block):
        block = next((at for at, each in enumerate(elements) if _is_block(each, roles[at])), None)
        if block is not None:
            place = next((at for at in reversed(range(block)) if add_breakpoint(at, 1)), None)
        is_finalized = block is not None and place is None and not is_first
        if is_finalized != before.expects_block:
            raise CrossesBoundary
    after = Breakpoints(
        provider,
        before.used + count_breakpoints(annotated[:finalized]),
        before.has_apps or any(apps[said:finalized]),
        has_apps,
        before.has_block or (block is not None and block < finalized),
        block is not None and (place is None or place < finalized),
    )
    if provider != OPENAI and annotated:
        add_breakpoint(len(annotated) - 1, 0)
        newest = sum(len(_blocks(each)) for each in elements[-2:])
        if newest >= LOOKBACK_BLOCKS and len(annotated) >= 3 and not has_apps:
            add_breakpoint(len(annotated) - 3, 0)
    if roles[-1:] == [USER] and not has_apps:
        for at in reversed(range(len(annotated))[-3:-1]):
            # A mark would turn the text of OpenAI's result into a list, and the next request back.
            is_result = provider == OPENAI and _is_result(annotated[at])
            if count_breakpoints(annotated[at]) or (not is_result and add_breakpoint(at, 0)):
                break
    return annotated, after


def _role(element: Element) -> str:
    name = element.get("role") or element.get("type") or ""
    if name in (SYSTEM, "developer"):
        return SYSTEM
    return USER if name in (USER, "human") or _is_result(element) else ASSISTANT


def _is_result(element: Element) -> bool:
    name = element.get("role") or element.get("type") or ""
    return name == "tool" or name.endswith("_output")


def _holder(element: Element) -> tuple[Element, str]:
    """The object that has the blocks of an element, and their name in it."""
    holder = element if "role" in element else object_or_empty(element.get("data")) or element
    return holder, next((name for name in ("parts", "output") if name in holder), "content")


def _blocks(element: Element) -> list[Any]:
    holder, name = _holder(element)
    found = holder.get(name)
    if isinstance(found, str):
        return [{"type": "text", "text": found}] if found.strip() else []
    return found if isinstance(found, list) else []


def _is_block(element: Element, role: str) -> bool:
    texts = (object_or_empty(block).get("text") for block in _blocks(element))
    return role == USER and any(type(text) is str and text.startswith(RECALLED) for text in texts)


def _with_breakpoint(element: Element, format: str, provider: str) -> Element | None:
    """A copy with a mark on its last block that takes one; None if none does."""
    role, blocks = _role(element), _blocks(element)
    if not blocks or (provider == OPENAI and role == ASSISTANT):
        return None  # OpenAI looks for cached positions only behind its input.
    if format == "bedrock":
        return _with_cache_point(element, provider)
    if format == "ai-sdk-model" and role == SYSTEM:  # Its content must stay a string.
        return _with_option(element, "providerOptions", provider)
    holder, name = _holder(element)
    if format == "openai-responses":
        if element.get("type") not in (None, "message", "function_call_output"):
            return None
        if isinstance(holder[name], str):
            blocks = [{"type": "input_text", "text": holder[name]}]
    for position, block in reversed([*enumerate(map(object_or_empty, blocks))]):
        if (
            block.get("type") in _BREAKPOINT_TYPES.get(format, ("text",))
            and block.get("text") != ""
        ):
            if format.startswith("ai-sdk"):
                options = "providerMetadata" if format == "ai-sdk" else "providerOptions"
                block = _with_option(block, options, provider)
            else:
                block = block | _FIELDS[provider]
            new = {**holder, name: [*blocks[:position], block, *blocks[position + 1 :]]}
            return new if holder is element else {**element, "data": new}
    return None


def _with_option(holder: Part, name: str, provider: str) -> Part:
    options = object_or_empty(holder.get(name))
    own = object_or_empty(options.get(provider)) | _OPTIONS[provider]
    return {**holder, name: {**options, provider: own}}


def _with_cache_point(element: Element, provider: str) -> Element | None:
    """None may follow reasoning or a document, and Nova takes none beside tools."""
    content = element["content"]
    kinds = {"text", "image"} | (set() if provider == NOVA else {"toolUse", "toolResult"})
    if any(kinds.isdisjoint(block) for block in (content if provider == NOVA else content[-1:])):
        return None
    return {**element, "content": [*content, {"cachePoint": {"type": "default"}}]}
