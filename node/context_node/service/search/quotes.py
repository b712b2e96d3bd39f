"""Turns old messages that match a new question into short plain-text quotes for the window, and
counts their tokens."""

import re
from collections.abc import Iterable
from typing import Any

import msgspec

from context_node.state.api.searches import ProfileEntry
from context_node.state.messages.texts import plain_text
from context_node.state.search.secrets import all_masked
from context_node.state.search.snippets import excerpt
from context_node.state.shard.context import BodyRow, Config
from context_node.state.shard.derived import named_sources
from context_node.state.window.recalled_blocks import (
    CLOSING,
    GAP,
    NAME_CHARS_MAX,
    Place,
    Quote,
    day_line,
    quote_line,
)
from context_windows import tokens
from context_windows.compaction.excerpts import LONG_CHARS
from context_windows.formats.senders import quoted_name
from context_windows.window.items import MESSAGE_OVERHEAD_TOKENS, SYSTEM_ROLES

QUOTE_DIVISOR = 4
"""Keeps one long message from crowding out the others that recall adds to a window. Each may use up
to `1 / QUOTE_DIVISOR` of recall's token budget."""

QUOTE_TOKENS_MIN, QUOTE_TOKENS_MAX = 48, 500
"""Recall shortens long messages before it quotes them in the window. The token limit for one quote
depends on the space available, but always lies between these two values. A short message, and the
ends of a long one, may exceed it (W21)."""

CHARS_PER_TOKEN_MAX = 6
"""A generous estimate of the characters in a token. It is used to cut a long message roughly to
size for quoting, before its tokens are counted exactly."""

INLINE_BYTES_MAX = 64 << 10
"""Extracting the relevant passages from search results takes CPU time. If the messages total more
than this many bytes, it is done in a thread instead of on the event loop."""

_CUTS = re.compile("(?: …){2,}")
"""Matches the signs of cuts that meet when an excerpt is shortened again."""


class Said(msgspec.Struct, frozen=True, array_like=True):
    """The text of a message that a search has found, with its author and time, ready to be quoted
    in a window. A long message is cut down to its most relevant passage."""

    seq: int
    role: str
    speaker: str
    at: str
    text: str
    is_excerpt: bool
    words: int
    """The approximate word count of the whole message, even if `text` is only an excerpt."""
    source: str = ""
    """The id of the chat in which recall found this message, or "" for the current chat."""

    @property
    def place(self) -> Place:
        return self.source, self.seq


def read_said(
    rows: Iterable[BodyRow], question: str, chars_max: int, source: str = ""
) -> list[Said]:
    """Return the passage of each message that best matches `question`, to show to the model.
    Passages are cut to about `chars_max` characters. System messages and messages without text are
    skipped.

    When the passages will be shown in a different chat, set `source` to the id of the chat they
    come from. This masks passwords and API keys in the text, and skips messages that were derived
    from other messages.
    """
    # Messages that were derived from other messages are not quoted in other chats.
    messages = [
        (seq, msgspec.json.decode(body))
        for seq, body in rows
        if not (source and named_sources(body, source))
    ]
    texts = [plain_text(each) * (each["role"] not in SYSTEM_ROLES) for _, each in messages]
    texts = all_masked(texts) if source else texts
    found = []
    for (seq, message), whole in zip(messages, texts, strict=True):
        if whole:
            text, words = excerpt(whole, question, chars_max), whole.count(" ") + 1
            who = message["role"], _speaker(message)
            at = message["inserted_at"]
            found.append(Said(seq, *who, at, text, text is not whole, words, source))
    return found


def _speaker(message: dict[str, Any]) -> str:
    """Return the author's `name` from a message or its metadata. It is empty for a tool result,
    whose text already names the tool."""
    name = quoted_name(message) or message["metadata"].get("name")
    return name[:NAME_CHARS_MAX] if isinstance(name, str) and message["role"] != "tool" else ""


class Quoter:
    """Shortens and formats the old messages that match a question, to quote them in the window.
    `block_tokens` is the token budget for all the quotes together."""

    def __init__(self, question: str, config: Config, block_tokens: int) -> None:
        self.question = question
        self._config = config
        self._tokens_max = max(
            QUOTE_TOKENS_MIN, min(QUOTE_TOKENS_MAX, block_tokens // QUOTE_DIVISOR)
        )
        self.chars_max = CHARS_PER_TOKEN_MAX * self._tokens_max
        """The maximum length, in characters, of an excerpt that recall adds to a window."""

    def frame_tokens(self, opening: str) -> int:
        """Count the tokens of the wrapper message in which recalled text is shown to the model.
        This covers its header (`opening`) and footer, but not the recalled text."""
        part = {"type": "text", "text": opening + CLOSING}
        (count,) = tokens.count_parts(self._config.tokenizer, [part], self._config.model)
        return MESSAGE_OVERHEAD_TOKENS + count

    def gap_tokens(self) -> int:
        return self._count(GAP)

    def quote(self, said: Said, score: float, *, may_shorten: bool = True) -> Quote:
        text, chars = said.text, self.chars_max
        while True:
            line = quote_line(said.seq, said.role, text, said.speaker)
            count = self._count(line)
            is_shortest = len(text) <= LONG_CHARS or chars <= QUOTE_TOKENS_MIN
            if count <= self._tokens_max or is_shortest or not may_shorten:
                break
            # Aim 10 % below the limit, because tokens are not spread evenly over the text.
            chars = min(chars, len(text)) * self._tokens_max * 9 // (10 * count)
            text = _CUTS.sub(" …", excerpt(text, self.question, chars))
        day, is_excerpt = day_line(said.at, is_other=bool(said.source)), text is not said.text
        cost = self._count(day), is_excerpt or said.is_excerpt
        return Quote(said.seq, score, line, count, day, *cost, said.source, said.at)

    def entry(self, entry: ProfileEntry, profile_id: str) -> Quote:
        """Format a fact remembered about the user as a line for the window, and count its tokens.
        The text is never shortened."""
        line, at = quote_line(entry.id, "", entry.text), entry.inserted_at
        day = day_line(at, is_other=False)
        return Quote(
            entry.id, 0, line, self._count(line), day, self._count(day), False, profile_id, at
        )

    def _count(self, text: str) -> int:
        return tokens.count_text(self._config.tokenizer, text)
