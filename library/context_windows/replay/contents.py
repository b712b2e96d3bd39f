"""Tracks the text that a model can read in a window, and the window's size in tokens.

Windows are compared by their text, so a dropped message counts as kept if another message quotes it
word for word. Each distinct message is decoded only once, however many windows contain it.
"""

import re
from collections.abc import Sequence
from typing import Any, NamedTuple

import msgspec

from context_windows import tokens
from context_windows.api.settings import Settings
from context_windows.formats.writing.cache_breakpoints import (
    LOOKBACK_BLOCKS,
    OPENAI,
    OPENING_CHARS_MIN,
)
from context_windows.messages.parts import CALL, RESULT, TEXT, Piece, to_pieces
from context_windows.replay.needs import normalized, strings
from context_windows.replay.prompt_caches import Prefixes, digest
from context_windows.window.items import MESSAGE_OVERHEAD_TOKENS, Item, MessageItem

_SPEAKERS = {"tool": "user", "developer": "system"}

_OUTPUT = re.compile(r"\s*(<(returncode|output|warning|tool_|function_)|observation:)", re.I)
"""Matches the start of command output. Agents that do not use tool calls receive such output as a
user message."""


class Content(NamedTuple):
    """The decoded content and the size of one message in a window."""

    digest: bytes
    tokens: int
    size_bytes: int
    pieces: Sequence[Piece]
    text: str
    """All strings of the message, joined and `normalized` for searching."""
    typed: int
    """A bit mask of the user's typed messages that this message contains word for word. Bit n
    stands for entry n of `Contents.typed`."""
    calls: frozenset[str]
    """The ids of the tool calls in the message."""
    results: frozenset[str]
    """The ids of the tool calls whose results are in the message."""


class Contents:
    """Decodes window messages into `Content`, with a cache that all windows of one conversation
    share."""

    def __init__(self, history: Sequence[Item], settings: Settings) -> None:
        self._settings = settings
        self._known: dict[tuple[str, bytes], Content] = {}
        self._by_item: dict[Item, Content] = {}
        users = [item for item in history if item.is_question()]
        texts = {item: _typed_texts(msgspec.json.decode(item.body)) for item in users}
        self.typed = {item: found for item, found in texts.items() if found}
        """The normalized text parts of each message that the user typed. The order of the entries
        defines the bits of `Content.typed`."""

    def of(self, item: Item) -> Content:
        """Return the content of a window's message, decoding the message on first use."""
        if item not in self._by_item:
            key = item.role, item.parts_json()
            if key not in self._known:
                self._known[key] = self._read(item, key[1])
            self._by_item[item] = self._known[key]
        return self._by_item[item]

    def is_typed(self, item: Item) -> bool:
        """Whether the item is a message that the user typed, rather than one that the app
        generated."""
        return item.is_question() and bool(_typed_texts(msgspec.json.decode(item.body)))

    def _read(self, item: Item, json: bytes) -> Content:
        message, settings = msgspec.json.decode(item.body), self._settings
        pieces, size = to_pieces(message), item.tokens
        if type(item) is not MessageItem or item.cleared:  # `item.tokens` may be an upper bound.
            counts = tokens.count_parts(settings.tokenizer, message["parts"], settings.model)
            size = MESSAGE_OVERHEAD_TOKENS + sum(counts)
        text = normalized(" ".join(strings([[each.text, each.value] for each in pieces])))
        prose = normalized(" ".join(each.text for each in pieces if each.kind == TEXT))
        typed = 0
        if prose and item.role != "assistant":
            for bit, texts in enumerate(self.typed.values()):
                if all(_has_words(prose, each) for each in texts):
                    typed |= 1 << bit
        calls = frozenset(each.call_id for each in pieces if each.kind == CALL)
        results = frozenset(each.call_id for each in pieces if each.kind == RESULT)
        key = digest(item.role.encode() + json)
        return Content(key, size, len(json), pieces, text, typed, calls, results)


class View:
    """A window as the model and its prompt cache see it: searchable text, tool calls and cacheable
    prefixes. While the window only grows, the same view is updated instead of being rebuilt."""

    def __init__(self, contents: Contents, preamble_tokens: int = 0) -> None:
        """Create an empty view. `preamble_tokens` is the size of the instructions and the tool
        definitions that precede the messages in each request."""
        self._contents, self._preamble_tokens = contents, preamble_tokens
        self._items: list[Item] = []
        self._messages: list[Content] = []
        self._turns: list[_Turn] = []
        self.prefixes = Prefixes()
        self.tokens = self.typed = 0
        """`tokens` is the total size of the window's messages. `typed` is a bit mask of the user's
        typed messages that the window contains (see `Content.typed`)."""
        self.calls: set[str] = set()
        self.results: set[str] = set()
        if preamble_tokens:
            self.prefixes.add(b"preamble", preamble_tokens)
            self._turns.append(_Turn("system", 0, 1))

    def moved_to(self, window: Sequence[Item]) -> View:
        """Return a view of `window`: this view, updated in place, if `window` only adds messages at
        the end, and a new view otherwise."""
        items, view = list(window), self
        if items[: len(self._items)] != self._items:
            view = View(self._contents, self._preamble_tokens)
        for item in items[len(view._items) :]:
            view._add(item)
        return view

    def find(self, text: str) -> Content | None:
        """Return the window's newest message that contains the `normalized` text, or None."""
        for message in reversed(self._messages):
            if text in message.text:
                return message
        return None

    def breakpoints(self, provider: str) -> list[int]:
        """Return the indexes of the content blocks that get a cache breakpoint, in ascending order.
        This mirrors the rules of `formats.writing.cache_breakpoints`."""
        turns = self._turns
        start = 1 if turns and turns[0].speaker == "system" else 0
        chosen = turns[:start]
        chosen += [each for each in turns[start:][:1] if each.size_bytes >= OPENING_CHARS_MIN]
        if provider != OPENAI:
            if len(turns) >= 3 and turns[-1].end - turns[-3].end >= LOOKBACK_BLOCKS:
                chosen.append(turns[-3])
            chosen += turns[-1:]
        if turns and turns[-1].speaker == "user":
            before = (each for each in turns[-3:-1] if provider != OPENAI or each.speaker == "user")
            chosen += [*before][-1:]
        return sorted({each.end - 1 for each in chosen})

    def _add(self, item: Item) -> None:
        message = self._contents.of(item)
        self._items.append(item)
        self._messages.append(message)
        self.tokens += item.tokens
        self.typed |= message.typed
        self.calls |= message.calls
        self.results |= message.results
        for _ in message.pieces[1:]:  # Only a message's last block can have a cache breakpoint.
            self.prefixes.add(b"", 0)
        self.prefixes.add(message.digest, message.tokens)
        speaker = _SPEAKERS.get(item.role, item.role)
        continues_turn = bool(self._turns) and self._turns[-1].speaker == speaker
        size_bytes = message.size_bytes + (self._turns.pop().size_bytes if continues_turn else 0)
        self._turns.append(_Turn(speaker, size_bytes, len(self.prefixes.keys)))


class _Turn(NamedTuple):
    """Consecutive messages of one speaker, which a request combines into a single message."""

    speaker: str
    size_bytes: int
    end: int
    """The number of content blocks in the request up to and including this turn."""


def _typed_texts(message: dict[str, Any]) -> list[str]:
    texts = [normalized(each.text) for each in to_pieces(message) if each.kind == TEXT]
    is_typed = message["metadata"].get("typed") is not False
    return (
        [each for each in texts if each] if is_typed and not _OUTPUT.match("".join(texts)) else []
    )


def _has_words(text: str, words: str) -> bool:
    """Whether `text` contains `words` as whole words, with no letter or digit directly before or
    after them."""
    start = -1
    while (start := text.find(words, start + 1)) >= 0:
        end = start + len(words)
        if not (text[start - 1 : start].isalnum() or text[end : end + 1].isalnum()):
            return True
    return False
