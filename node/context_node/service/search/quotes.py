"""Makes the quotes of stored messages: plain text, cut to size, and counted."""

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
    NAME_CHARS_MAX,
    Quote,
    day_line,
    quote_line,
)
from context_windows import formats, tokens
from context_windows.window.items import MESSAGE_OVERHEAD_TOKENS, SYSTEM_ROLES

QUOTE_DIVISOR = 4
"""One quote takes at most this fraction of a block, so that a long message leaves room for
others."""

QUOTE_TOKENS_MIN, QUOTE_TOKENS_MAX = 48, 500
"""The bounds of that fraction."""

CHARS_PER_TOKEN_MAX = 6
"""A longer text is cut before it is counted."""

INLINE_BYTES_MAX = 64 << 10
"""Messages of one read that have more bytes are quoted in a thread."""


class Said(msgspec.Struct, frozen=True, array_like=True):
    """What a quote needs of a message."""

    seq: int
    role: str
    speaker: str
    at: str
    text: str
    is_excerpt: bool
    words: int
    """About how many its whole text has."""
    source: str = ""
    """The id of its context, if that is another one."""


def read_said(
    rows: Iterable[BodyRow], question: str, chars_max: int, source: str = ""
) -> list[Said]:
    """The messages with their `excerpt`. System messages are left out, and those without text.
    Those of another context, the `source`, have no secrets, and quote no further messages."""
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
    """The `name` of a message, or else that in its metadata. A tool's is in its text."""
    name = formats.unknown_fields(message).get("name") or message["metadata"].get("name")
    return name[:NAME_CHARS_MAX] if isinstance(name, str) and message["role"] != "tool" else ""


class Quoter:
    """Quotes messages for one question, in a block of at most `block_tokens`."""

    def __init__(self, question: str, config: Config, block_tokens: int) -> None:
        self.question = question
        self._config = config
        self._tokens_max = max(
            QUOTE_TOKENS_MIN, min(QUOTE_TOKENS_MAX, block_tokens // QUOTE_DIVISOR)
        )
        self.chars_max = CHARS_PER_TOKEN_MAX * self._tokens_max
        """No quote has more of its message."""

    def frame_tokens(self, opening: str) -> int:
        """The cost of a block without quotes."""
        part = {"type": "text", "text": opening + CLOSING}
        (count,) = tokens.count_parts(self._config.tokenizer, [part], self._config.model)
        return MESSAGE_OVERHEAD_TOKENS + count

    def quote(self, said: Said, score: float) -> Quote:
        text, chars = said.text, self.chars_max
        while True:
            line = quote_line(said.seq, said.role, text, said.speaker)
            count = self._count(line)
            if count <= self._tokens_max or chars <= QUOTE_TOKENS_MIN // 4:
                break
            chars = min(chars, len(text)) * self._tokens_max * 9 // (10 * count)
            text = excerpt(text, self.question, chars)
        day, is_excerpt = day_line(said.at, is_other=bool(said.source)), text is not said.text
        cost = self._count(day), is_excerpt or said.is_excerpt
        return Quote(said.seq, score, line, count, day, *cost, said.source, said.at)

    def entry(self, entry: ProfileEntry, profile_id: str) -> Quote:
        """It is never cut."""
        line, at = quote_line(entry.id, "", entry.text), entry.inserted_at
        day = day_line(at, is_other=False)
        return Quote(
            entry.id, 0, line, self._count(line), day, self._count(day), False, profile_id, at
        )

    def _count(self, text: str) -> int:
        return tokens.count_text(self._config.tokenizer, text)
