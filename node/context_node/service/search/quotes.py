"""Makes the quotes of stored messages: plain text, cut to size, and counted."""

from collections.abc import Iterable
from typing import Any

import msgspec

from context_node.state.search.snippets import excerpt
from context_node.state.shard.context import BodyRow, Config
from context_windows import formats, tokens
from context_windows.messages.texts import plain_text
from context_windows.window.blocks import CLOSING, NAME_CHARS_MAX, Quote, day_line, quote_line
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
    day: str
    text: str
    is_excerpt: bool
    words: int
    """About how many its whole text has."""
    source: str = ""
    title: str = ""
    """The id and the title of its context, if that is another one."""


def read_said(rows: Iterable[BodyRow], question: str, chars_max: int) -> list[Said]:
    """The messages with their `excerpt`. System messages are left out, and those without text."""
    found = []
    for seq, body in rows:
        message = msgspec.json.decode(body)
        role, day = message["role"], message["inserted_at"].partition("T")[0]
        if whole := "" if role in SYSTEM_ROLES else plain_text(message):
            text, words = excerpt(whole, question, chars_max), whole.count(" ") + 1
            found.append(Said(seq, role, _speaker(message), day, text, text is not whole, words))
    return found


def _speaker(message: dict[str, Any]) -> str:
    """The `name` of a message, or else that in its metadata. A tool's is in its text."""
    name = formats.unknown_members(message).get("name") or message["metadata"].get("name")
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

    def quote(self, said: Said, score: float, *, may_cut: bool = True) -> Quote:
        text, chars = said.text, self.chars_max
        while True:
            line = quote_line(said.seq, said.role, text, said.speaker)
            count = self._count(line)
            if count <= self._tokens_max or chars <= QUOTE_TOKENS_MIN // 4 or not may_cut:
                break
            chars = min(chars, len(text)) * self._tokens_max * 9 // (10 * count)
            text = excerpt(text, self.question, chars)
        day, is_excerpt = day_line(said.day, said.source, said.title), text is not said.text
        is_excerpt |= said.is_excerpt
        return Quote(said.seq, score, line, count, day, self._count(day), is_excerpt, said.source)

    def _count(self, text: str) -> int:
        return tokens.count_text(self._config.tokenizer, text)
