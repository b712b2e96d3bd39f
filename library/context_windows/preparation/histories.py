"""Gives prepared messages the sequence numbers and the JSON that they would have in a store."""

from collections.abc import Callable, Sequence
from itertools import takewhile
from typing import overload

from context_windows.preparation.prepared_messages import PreparedMessage
from context_windows.window.items import (
    GREETED_PROMPT_MAX,
    SYSTEM_ROLES,
    Info,
    Item,
    live_item,
    may_precede_prompt,
    timestamp,
)

NO_TIME = timestamp(0)
"""The placeholder `inserted_at` for a message that has no timestamp."""


class History(Sequence[Item]):
    """A lazy sequence of a conversation's messages, in the form in which they are added to a
    window.

    `prepared` returns the message at an index, and is called only for messages that are accessed.
    `seqs` are the messages' sequence numbers, in ascending order.
    """

    def __init__(self, prepared: Callable[[int], PreparedMessage], seqs: Sequence[int]) -> None:
        self._prepared, self._seqs = prepared, seqs
        self._items: dict[int, Item] = {}
        self._prompt_count = 0
        """The number of leading messages that are known to belong to the system prompt."""
        self._rest_of_prompt = takewhile(_may_be_prompt, map(prepared, range(len(seqs))))

    def __len__(self) -> int:
        return len(self._seqs)

    @overload
    def __getitem__(self, position: int) -> Item: ...

    @overload
    def __getitem__(self, position: slice) -> list[Item]: ...

    def __getitem__(self, position: int | slice) -> Item | list[Item]:
        if isinstance(found := range(len(self))[position], range):
            return [self[each] for each in found]
        if found not in self._items:
            self._items[found] = self._item(found)
        return self._items[found]

    def _item(self, position: int) -> Item:
        message, seq = self._prepared(position), self._seqs[position]
        # Use the same fields as a store, because a message's size decides how much of it is
        # searched for identifiers and notes.
        usage = b',"usage":%b' % message.usage.as_json() if message.usage else b""
        time = timestamp(message.at_ms).encode()
        body = b'{"seq":%d,%b%b,"inserted_at":"%b"}' % (seq, message.fields, usage, time)
        is_prompt = message.role in SYSTEM_ROLES and self._is_in_prompt(position)
        parts = () if message.hidden else message.parts  # Windows skip messages without parts.
        info = Info(message.role, message.tokens, parts, seq, is_prompt)
        return live_item(seq, body, info, message.pinned)

    def _is_in_prompt(self, position: int) -> bool:
        while self._prompt_count <= position and next(self._rest_of_prompt, None):
            self._prompt_count += 1
        return position < self._prompt_count or self._follows_greeting(position)

    def _follows_greeting(self, position: int) -> bool:
        earlier = (self[at] for at in range(position))
        return position < GREETED_PROMPT_MAX and all(
            may_precede_prompt(each.role, each.parts) and not each.is_blank() for each in earlier
        )


def _may_be_prompt(message: PreparedMessage) -> bool:
    """Whether this message can belong to the system prompt at the start of a history: it is a
    system message, or nothing of it is sent to a model."""
    return message.role in SYSTEM_ROLES or all(part.is_unseen() for part in message.parts)
