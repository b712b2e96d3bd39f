"""What a model can read in a window, and what that costs.

A window is judged by its text, so a message that another one quotes word for word counts as kept.
Each distinct message is decoded once, however many windows have it.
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
"""An agent without tool calls gets the output of its commands as a user's message that begins
so."""


class Content(NamedTuple):
    """One item of a window."""

    digest: bytes
    tokens: int
    size_bytes: int
    pieces: Sequence[Piece]
    text: str
    """All its strings, normalized."""
    typed: int
    """The user's messages that it has word for word: one bit for each."""
    calls: frozenset[str]
    results: frozenset[str]
    """Both are ids of calls."""


class Contents:
    """Reads the items of all windows of one conversation."""

    def __init__(self, history: Sequence[Item], settings: Settings) -> None:
        self._settings = settings
        self._known: dict[tuple[str, bytes], Content] = {}
        self._by_item: dict[Item, Content] = {}
        users = [item for item in history if item.is_question()]
        texts = {item: _typed_texts(msgspec.json.decode(item.body)) for item in users}
        self.typed = {item: found for item, found in texts.items() if found}
        """The texts of each message that the user has typed, in the order of their bits."""

    def of(self, item: Item) -> Content:
        """The content of any item."""
        if item not in self._by_item:
            key = item.role, item.parts_json()
            if key not in self._known:
                self._known[key] = self._read(item, key[1])
            self._by_item[item] = self._known[key]
        return self._by_item[item]

    def is_typed(self, item: Item) -> bool:
        """Whether the item is a message that the user has typed."""
        return item.is_question() and bool(_typed_texts(msgspec.json.decode(item.body)))

    def _read(self, item: Item, json: bytes) -> Content:
        message, settings = msgspec.json.decode(item.body), self._settings
        pieces, size = to_pieces(message), item.tokens
        if type(item) is not MessageItem or item.cleared:  # Their own sizes may be upper bounds.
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
    """The request for a window. While the window only grows, the next view is this one, updated."""

    def __init__(self, contents: Contents, preamble_tokens: int = 0) -> None:
        """The instructions and the tools of the settings have `preamble_tokens`."""
        self._contents, self._preamble_tokens = contents, preamble_tokens
        self._items: list[Item] = []
        self._messages: list[Content] = []
        self._turns: list[_Turn] = []
        self.prefixes = Prefixes()
        self.tokens = self.typed = 0
        """As in `Item` and in `Content`."""
        self.calls: set[str] = set()
        self.results: set[str] = set()
        if preamble_tokens:
            self.prefixes.add(b"preamble", preamble_tokens)
            self._turns.append(_Turn("system", 0, 1))

    def moved_to(self, window: Sequence[Item]) -> "View":
        """The view of the next window."""
        items, view = list(window), self
        if items[: len(self._items)] != self._items:
            view = View(self._contents, self._preamble_tokens)
        for item in items[len(view._items) :]:
            view._add(item)
        return view

    def find(self, text: str) -> Content | None:
        """The newest message that has this normalized text."""
        for message in reversed(self._messages):
            if text in message.text:
                return message
        return None

    def breakpoints(self, provider: str) -> list[int]:
        """The blocks that `formats.writing.cache_breakpoints` marks, ascending."""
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
        for _ in message.pieces[1:]:  # Only the last block of a message can have a mark.
            self.prefixes.add(b"", 0)
        self.prefixes.add(message.digest, message.tokens)
        speaker = _SPEAKERS.get(item.role, item.role)
        continues_turn = bool(self._turns) and self._turns[-1].speaker == speaker
        size_bytes = message.size_bytes + (self._turns.pop().size_bytes if continues_turn else 0)
        self._turns.append(_Turn(speaker, size_bytes, len(self.prefixes.keys)))


class _Turn(NamedTuple):
    """Consecutive items of one speaker, which are one message in a request."""

    speaker: str
    size_bytes: int
    end: int
    """The number of blocks up to its end."""


def _typed_texts(message: dict[str, Any]) -> list[str]:
    texts = [normalized(each.text) for each in to_pieces(message) if each.kind == TEXT]
    is_typed = message["metadata"].get("typed") is not False
    return (
        [each for each in texts if each] if is_typed and not _OUTPUT.match("".join(texts)) else []
    )


def _has_words(text: str, words: str) -> bool:
    """Whether the text has the words, and not only inside longer ones."""
    start = -1
    while (start := text.find(words, start + 1)) >= 0:
        end = start + len(words)
        if not (text[start - 1 : start].isalnum() or text[end : end + 1].isalnum()):
            return True
    return False
