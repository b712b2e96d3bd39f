"""Makes the quotes of stored messages for a block: plain text, cut to size and counted."""

from collections.abc import Mapping, Sequence
from typing import Any

import msgspec

from context_node import tokens
from context_node.contexts.shard.context import BodyRow, Config
from context_node.contexts.window.blocks import CLOSING, OPENING, Quote, quote_line
from context_node.contexts.window.items import MESSAGE_OVERHEAD_TOKENS, SYSTEM_ROLES
from context_node.messages.texts import plain_text
from context_node.search.snippets import excerpt

QUOTE_DIVISOR = 4
"""One quote takes at most this fraction of a block, so that a long message leaves room for
others."""

QUOTE_TOKENS_MIN = 48
QUOTE_TOKENS_MAX = 500
"""The bounds of that fraction."""

CHARS_PER_TOKEN_MAX = 6
"""A longer text is cut before it is counted."""

_decode = msgspec.json.Decoder(dict[str, Any]).decode


class Quoter:
    """Quotes messages for one question, in a block of at most `block_tokens`."""

    def __init__(self, question: str, config: Config, block_tokens: int) -> None:
        self._question = question
        self._config = config
        self._tokens_max = max(
            QUOTE_TOKENS_MIN, min(QUOTE_TOKENS_MAX, block_tokens // QUOTE_DIVISOR)
        )

    def frame_tokens(self) -> int:
        """The cost of a block without quotes."""
        part = {"type": "text", "text": OPENING + CLOSING}
        (count,) = tokens.count_parts(self._config.tokenizer, [part], self._config.model)
        return MESSAGE_OVERHEAD_TOKENS + count

    def quotes(self, rows: Sequence[BodyRow], scores: Mapping[int, float]) -> list[Quote]:
        """The quotes of these messages. System messages have none, and neither have those without
        text."""
        made = (self._quote(_decode(body), scores[seq]) for seq, body in rows)
        return [quote for quote in made if quote is not None]

    def _quote(self, message: dict[str, Any], score: float) -> Quote | None:
        seq, role = message["seq"], message["role"]
        whole = "" if role in SYSTEM_ROLES else plain_text(message)
        if not whole:
            return None
        text, chars = whole, CHARS_PER_TOKEN_MAX * self._tokens_max
        while True:
            text = excerpt(text, self._question, chars)
            line = quote_line(seq, role, text)
            count = self._count(line)
            if count <= self._tokens_max or chars <= QUOTE_TOKENS_MIN // 4:
                break
            chars = min(chars, len(text)) * self._tokens_max * 9 // (10 * count)
        day = message["inserted_at"].partition("T")[0] + "\n"
        return Quote(seq, score, line, count, day, self._count(day), text is not whole)

    def _count(self, text: str) -> int:
        return tokens.count_text(self._config.tokenizer, text)
