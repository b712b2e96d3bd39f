"""Adds cache breakpoints to a request: the positions up to which the provider should cache it.

Some providers cache a request only up to a breakpoint, so breakpoints go where a later request is
likely to start differing. A window gets a breakpoint after each of these:

1. the system prompt, which all chats share;
2. a long first message, which often survives every compaction;
3. the message before the first recalled messages (old messages inserted for a single question);
4. the last message, and the previous request's last if the provider would not search that far back;
5. the message before the newest input, because apps add text to a question and remove it later.

The app's own breakpoints are kept. If its messages have any, only the one at the end is added.

Invariant: breakpoints 1 to 3 never move while the window grows, and the others are within its last
three messages (W4).

Sources, read on 2026-12-30:
- platform.claude.com "prompt-caching": 4 breakpoints, with a search of 20 blocks back from each.
- docs.aws.amazon.com/bedrock "prompt-caching": the same rules for cache points, which Nova and
  Claude from 3.5 Haiku on support.
- Types of openai 3.74.1, `prompt_cache_options`: GPT-5.6 and later set a breakpoint at the end
  themselves, write three more, and search back without a limit.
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
"""One entry in a request's list of messages: a message, or an item of the Responses API."""

ANTHROPIC, OPENAI, NOVA = "anthropic", "openai", "nova"

LOOKBACK_BLOCKS = 20
"""The number of content blocks that Claude searches backward for a cached prefix, counting the
block that has the breakpoint."""

OPENING_CHARS_MIN = 4_096
"""The minimum length of a first message that gets its own cache breakpoint. This is about 1,024
tokens, the shortest prefix that providers cache."""

HELD_MESSAGES_MAX = 64
"""The maximum number of messages at the end of a window that are written again for each request,
instead of being reused, because their cache breakpoints may still move."""

RECALLED = "<recalled>\nQuotes"
"""The text that starts a block of recalled messages: excerpts of old messages that a search found,
which are inserted into the window for a single question."""

PASSAGES = "<passages>\nPassages"
"""The same for the passages that an app has given for one answer."""

_FIELDS = {
    ANTHROPIC: {"cache_control": {"type": "ephemeral"}},
    OPENAI: {"prompt_cache_breakpoint": {"mode": "explicit"}},
}
_OPTIONS = {
    ANTHROPIC: {"cacheControl": {"type": "ephemeral"}},
    OPENAI: {"promptCacheBreakpoint": {"mode": "explicit"}},
}
"""The AI SDK's provider options that set a cache breakpoint, by provider."""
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
"""The block types that can carry a cache breakpoint, by format. In other formats only text can."""


def breakpoint_provider(format: str, model: ModelProfile) -> str:
    """Return the provider whose style of cache breakpoints the request needs: `ANTHROPIC`, `OPENAI`
    or `NOVA`. Returns "" if it needs none."""
    kind = model.caching.breakpoints
    if format == "bedrock":
        return (kind or "") if model.caching.on_bedrock else ""
    if format == "anthropic":
        return ANTHROPIC
    # OpenRouter and LiteLLM accept Anthropic's breakpoints in OpenAI's chat messages.
    is_carried = kind == OPENAI or (kind == ANTHROPIC and format != "openai-responses")
    return kind if kind and is_carried and format != "gemini" else ""


def count_breakpoints(value: Any) -> int:
    """Count the cache breakpoints in messages or content blocks of any format."""
    if isinstance(value, list):
        return sum(map(count_breakpoints, value))
    if not isinstance(value, dict):
        return 0
    direct = sum(1 for name in _NAMES.intersection(value) if value[name] is not None)
    count = direct + sum(count_breakpoints(value[name]) for name in _HOLDERS.intersection(value))
    return 2 * count if count and _is_finished_tool_part(value) else count


def _is_finished_tool_part(block: Part) -> bool:
    """Whether a block is a part of a UI message that contains the app's tool call and its result.
    The AI SDK copies its `callProviderMetadata` to both, so a breakpoint there counts twice."""
    is_finished = block.get("state") in ("output-available", "output-error", "output-denied")
    return is_finished and "toolCallId" in block and not block.get("providerExecuted")


def without_breakpoints(value: Any) -> Any:
    """Return a copy of OpenAI or Anthropic messages or content blocks without cache breakpoints."""
    if isinstance(value, list):
        return [*map(without_breakpoints, value)]
    if not isinstance(value, dict):
        return value
    kept = (name for name in value if name not in _NAMES)
    return {
        name: without_breakpoints(value[name]) if name in _HOLDERS else value[name] for name in kept
    }


def first_unfinalized(messages: Sequence[Message]) -> int:
    """Return the index of the first message that may still gain or lose a cache breakpoint as the
    window grows. The output from there on must not be saved for reuse."""
    # That message is at the third change of speaker from the end, but at most `HELD_MESSAGES_MAX`
    # messages back.
    changes, least = 0, max(0, len(messages) - HELD_MESSAGES_MAX)
    for position in range(len(messages) - 1, least, -1):
        before, after = messages[position - 1]["role"], messages[position]["role"]
        if (before == ASSISTANT) != (after == ASSISTANT):
            changes += 1
        if changes == 3:
            return position
    return least


class Breakpoints(NamedTuple):
    """Records the cache breakpoints in the already written start of a request, so that breakpoints
    can be added to later messages without reading that start again."""

    provider: str = ""
    """The style of breakpoints to add, as returned by `breakpoint_provider`; empty to add none."""
    used: int = 0
    """The number of breakpoints used so far, by this module or by the app, including those in
    tools."""
    has_apps: bool = False
    """Whether the app has set a cache breakpoint of its own in an already written message, not
    counting the system prompt."""
    expects_apps: bool = False
    """Whether no cache breakpoints were added to the already written messages, because the app had
    set its own somewhere in the window, possibly in a later message."""
    has_block: bool = False
    """Whether the already written messages contain recalled messages: excerpts of old messages that
    were inserted for a single question."""
    # This can be true before the recalled messages themselves are finalized.
    expects_block: bool = False
    """Whether the already written messages include the place for the cache breakpoint that precedes
    the first recalled messages (excerpts of old messages, inserted for one question)."""


def with_breakpoints(
    before: Breakpoints, format: str, elements: Sequence[Element], finalized: int, *, is_first: bool
) -> tuple[list[Element], Breakpoints]:
    """Add cache breakpoints to the newest messages of a request, `elements`.

    - `before`: the state of the breakpoints in the earlier messages, which are already written.
    - `finalized`: how many of `elements` will be reused unchanged in later requests.
    - `is_first`: whether `elements` start the request. They must then include any system prompt.

    Returns the messages with breakpoints, and the `before` for the next call. Raises
    `CrossesBoundary` if a reused message would have to gain or lose a breakpoint.
    """
    app_counts = [*map(count_breakpoints, elements)]
    available = CACHE_BREAKPOINTS_MAX - before.used - sum(app_counts)
    placer = _Placer(elements, format, before.provider, available)
    prompt_length = placer.system_prompt_length() if is_first else 0
    has_apps = before.has_apps or any(app_counts[prompt_length:])
    if not is_first and has_apps != before.expects_apps:
        raise CrossesBoundary  # The finalized elements were written on the opposite assumption.
    if (finalized or not is_first) and len(elements) - finalized < 3:
        raise CrossesBoundary  # Breakpoints move within the last three elements.

    if is_first and not has_apps:
        placer.add_at_start(prompt_length)
    has_block, expects_block = before.has_block, False
    if not (has_apps or has_block):
        has_block, expects_block = _add_before_recalled(placer, before, finalized, is_first)
    after = Breakpoints(
        provider=before.provider,
        used=before.used + count_breakpoints(placer.annotated[:finalized]),
        has_apps=before.has_apps or any(app_counts[prompt_length:finalized]),
        expects_apps=has_apps,
        has_block=has_block,
        expects_block=expects_block,
    )
    placer.add_at_end(has_apps)
    if not has_apps:
        placer.add_before_newest_input()
    return placer.annotated, after


class _Placer:
    """Adds cache breakpoints to a request's messages until the provider's limit is reached."""

    def __init__(
        self, elements: Sequence[Element], format: str, provider: str, available: int
    ) -> None:
        self.annotated = list(elements)
        """The request's messages, with the cache breakpoints that have been added so far."""
        self._elements = elements
        self._roles = [*map(_role, elements)]
        self._format = format
        self._provider = provider
        self._available = available
        self.end_count = 2 if format == "ai-sdk" and provider == ANTHROPIC else 1
        """The number of breakpoints that the end of a request may need."""

    def system_prompt_length(self) -> int:
        """The number of system messages at the start."""
        roles = self._roles
        return next((at for at, role in enumerate(roles) if role != SYSTEM), len(roles))

    def first_recalled(self) -> int | None:
        """Return the index of the first message that contains recalled messages (excerpts of old
        messages, inserted for one question), or None."""
        roles = self._roles
        starts = RECALLED, PASSAGES
        found = (
            at for at, each in enumerate(self._elements) if _has_block(each, roles[at], starts)
        )
        return next(found, None)

    def add(self, position: int, reserved: int) -> bool:
        """Add a cache breakpoint to the message at `position`, unless it has one, or fewer than
        `reserved` breakpoints would remain.

        Returns whether the message is of a kind that can carry a breakpoint, even if none was
        added.
        """
        element = self.annotated[position]
        has_two = self._available - reserved >= 2
        new = _with_breakpoint(element, self._format, self._provider, on_tool_parts=has_two)
        if new is not None and self._available > reserved and not count_breakpoints(element):
            self.annotated[position] = new
            self._available -= count_breakpoints(new)
        return new is not None

    def add_at_start(self, prompt_length: int) -> None:
        """Add breakpoints after the system prompt and after a long first message."""
        if prompt_length:
            self.add(prompt_length - 1, reserved=self.end_count)
        has_message = prompt_length < len(self._elements)
        if has_message and len(compact(self._elements[prompt_length])) >= OPENING_CHARS_MIN:
            self.add(prompt_length, reserved=self.end_count)

    def add_at_end(self, has_apps: bool) -> None:
        """Add a cache breakpoint to the last message, so that the next request can reuse this one.
        `has_apps` is true if the app sets breakpoints of its own in its messages."""
        # The previous request's end gets a breakpoint too, if it is further back than the provider
        # searches for a cached prefix.
        count = len(self._elements)
        if self._provider == OPENAI or not count:
            return  # OpenAI caches up to the end by itself.
        self.add(count - 1, reserved=0)
        new_blocks = sum(len(_blocks(each)) for each in self._elements[-2:])
        if new_blocks >= LOOKBACK_BLOCKS and count >= 3 and not has_apps:
            self.add(count - 3, reserved=0)

    def add_before_newest_input(self) -> None:
        """If the request ends with a user message or a tool result, add a cache breakpoint just
        before that input. Apps often add text to the newest input and remove it in the next
        request."""
        if self._roles[-1:] != [USER]:
            return
        for at in reversed(range(len(self.annotated))[-3:-1]):
            if count_breakpoints(self.annotated[at]):
                return
            # A breakpoint would turn the text of an OpenAI tool result into a list, and the next
            # request would turn it back.
            is_openai_result = self._provider == OPENAI and _is_result(self.annotated[at])
            is_leaving = _has_block(self._elements[at], self._roles[at], (PASSAGES,))
            if not (is_openai_result or is_leaving) and self.add(at, reserved=0):
                return


def _add_before_recalled(
    placer: _Placer, before: Breakpoints, finalized: int, is_first: bool
) -> tuple[bool, bool]:
    """Add a cache breakpoint before the first recalled messages, which are excerpts of old messages
    that later requests will not contain.

    Returns `(has_block, expects_block)` for the next `Breakpoints`. Raises `CrossesBoundary` if an
    already written message would have to change.
    """
    block = placer.first_recalled()
    if block is None:
        if before.expects_block:
            raise CrossesBoundary  # The finalized breakpoint is no longer wanted.
        return False, False
    earlier = reversed(range(block))
    position = next((at for at in earlier if placer.add(at, reserved=placer.end_count)), None)
    # If none of these elements can carry the breakpoint, it belongs to an earlier element.
    belongs_to_finalized = position is None and not is_first
    if belongs_to_finalized != before.expects_block:
        raise CrossesBoundary
    return block < finalized, position is None or position < finalized


def _role(element: Element) -> str:
    name = element.get("role") or element.get("type") or ""
    if name in (SYSTEM, "developer"):
        return SYSTEM
    return USER if name in (USER, "human") or _is_result(element) else ASSISTANT


def _is_result(element: Element) -> bool:
    name = element.get("role") or element.get("type") or ""
    return name == "tool" or name.endswith("_output")


def _holder(element: Element) -> tuple[Element, str]:
    """Return `(object, field name)` such that `object[field name]` is a request message's content.
    The formats differ in the field's name, and LangChain nests it in `data`."""
    holder = element if "role" in element else object_or_empty(element.get("data")) or element
    return holder, next((name for name in ("parts", "output") if name in holder), "content")


def _blocks(element: Element) -> list[Any]:
    holder, name = _holder(element)
    found = holder.get(name)
    if isinstance(found, str):
        return [{"type": "text", "text": found}] if found.strip() else []
    return found if isinstance(found, list) else []


def _has_block(element: Element, role: str, starts: tuple[str, ...]) -> bool:
    texts = (object_or_empty(block).get("text") for block in _blocks(element))
    return role == USER and any(type(text) is str and text.startswith(starts) for text in texts)


def _with_breakpoint(
    element: Element, format: str, provider: str, *, on_tool_parts: bool
) -> Element | None:
    """Return a copy of the element with a cache breakpoint on the last block that can carry one, or
    None if no block can. `on_tool_parts` allows the tool parts of UI messages."""
    role, blocks = _role(element), _blocks(element)
    if not blocks or (provider == OPENAI and role == ASSISTANT):
        return None  # OpenAI looks for cached prefixes only after input messages.
    if format == "bedrock":
        return _with_cache_point(element, provider)
    if format == "ai-sdk-model" and role == SYSTEM:  # System content must remain a string.
        return _with_option(element, "providerOptions", provider)
    holder, name = _holder(element)
    if format == "openai-responses":
        if element.get("type") not in (None, "message", "function_call_output"):
            return None
        if isinstance(holder[name], str):
            blocks = [{"type": "input_text", "text": holder[name]}]
    accepted_types = _BREAKPOINT_TYPES.get(format, ("text",))
    for position, block in reversed([*enumerate(map(object_or_empty, blocks))]):
        is_accepted = block.get("type") in accepted_types and block.get("text") != ""
        if is_accepted or (on_tool_parts and format == "ai-sdk" and _is_finished_tool_part(block)):
            block = _block_with_breakpoint(block, format, provider)
            new = {**holder, name: [*blocks[:position], block, *blocks[position + 1 :]]}
            return new if holder is element else {**element, "data": new}
    return None


def _block_with_breakpoint(block: Part, format: str, provider: str) -> Part:
    """A copy of a content block with the field that makes it a cache breakpoint."""
    if format == "ai-sdk":
        name = "providerMetadata" if block["type"] == "text" else "callProviderMetadata"
        return _with_option(block, name, provider)
    if format == "ai-sdk-model":
        return _with_option(block, "providerOptions", provider)
    return block | _FIELDS[provider]


def _with_option(holder: Part, name: str, provider: str) -> Part:
    options = object_or_empty(holder.get(name))
    provider_options = object_or_empty(options.get(provider)) | _OPTIONS[provider]
    return {**holder, name: {**options, provider: provider_options}}


def _with_cache_point(element: Element, provider: str) -> Element | None:
    """Return a Bedrock message with a cache breakpoint (a `cachePoint` block) appended, or None if
    Bedrock does not allow one after this content."""
    # A cache point cannot follow reasoning or a document, and Nova allows one only in a message of
    # text and images.
    content = element["content"]
    kinds = {"text", "image"} | (set() if provider == NOVA else {"toolUse", "toolResult"})
    if any(kinds.isdisjoint(block) for block in (content if provider == NOVA else content[-1:])):
        return None
    return {**element, "content": [*content, {"cachePoint": {"type": "default"}}]}
