"""Recorded conversations joined into one long dialogue, in the format of an SDK."""

import itertools
import json
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any

from context_node.state.messages.histories import write_history
from context_windows import formats, tokens
from context_windows.window.items import MESSAGE_OVERHEAD_TOKENS

Message = dict[str, Any]


@dataclass(frozen=True, slots=True)
class Said:
    """A message as an app sends it."""

    message: Message
    tokens: int
    """What a model is billed for it."""


class Dialogue:
    """The first system prompt of `conversations`, then all their other messages, again and again.
    `conversations` have OpenAI's format, and the dialogue has `format`."""

    def __init__(self, conversations: Sequence[dict[str, Any]], format: str) -> None:
        self.format = format
        self._prompt = [
            _said(message, "openai")
            for message in conversations[0]["messages"]
            if _is_system(message)
        ]
        self._conversations = [
            [_said(message, format) for message in _converted(each["messages"], format)]
            for each in conversations
        ]
        said = list(itertools.chain.from_iterable(self._conversations))
        billed = sum(each.tokens for each in said)
        self.message_tokens = billed / len(said)
        """The average of a message."""
        texts = (json.dumps(each.message, separators=(",", ":")) for each in said)
        counted = sum(tokens.count_text(tokens.DEFAULT_TOKENIZER, text) for text in texts)
        self.json_ratio = counted / billed
        """How many times more tokens the JSON of the messages has. The other stores count that."""

    def begin(self, number: int) -> Iterator[Said]:
        """The messages without an end, from conversation `number` on."""
        first = number % len(self._conversations)
        ordered = self._conversations[first:] + self._conversations[:first]
        yield from self._prompt
        for position, said in enumerate(itertools.cycle(itertools.chain.from_iterable(ordered))):
            has_id = "id" in said.message
            yield Said({**said.message, "id": f"m{position}"}, said.tokens) if has_id else said


def _is_system(message: Message) -> bool:
    return bool(message["role"] == "system")


def _converted(messages: Sequence[Message], format: str) -> list[Message]:
    incoming = formats.read([each for each in messages if not _is_system(each)], "openai")
    stored = [
        {"seq": seq, "role": each.role, "parts": each.parts, "metadata": {}, "source": each.source}
        for seq, each in enumerate(incoming, 1)
    ]
    return write_history(stored, format)


def _said(message: Message, format: str) -> Said:
    (incoming,) = formats.read(message, format)
    costs = tokens.count_parts(tokens.DEFAULT_TOKENIZER, incoming.parts)
    return Said(message, MESSAGE_OVERHEAD_TOKENS + sum(costs))
