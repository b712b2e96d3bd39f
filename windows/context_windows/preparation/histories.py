"""Gives prepared messages the numbers and the JSON that they would have in a store."""

from collections.abc import Callable, Sequence
from typing import overload

from context_windows.preparation.prepared_messages import PreparedMessage
from context_windows.window.items import SYSTEM_ROLES, Info, Item, live_item, timestamp

NO_TIME = timestamp(0)
"""The `inserted_at` of a message that does not say when it was written."""


class History(Sequence[Item]):
    """Messages as they would join a window. `prepared` gives the message at a position, and is
    asked only for those that are read. `seqs` are their numbers, ascending."""

    def __init__(self, prepared: Callable[[int], PreparedMessage], seqs: Sequence[int]) -> None:
        self._prepared, self._seqs = prepared, seqs
        self._items: dict[int, Item] = {}
        others = (at for at in range(len(seqs)) if not _may_be_prompt(prepared(at)))
        self._prompt_count = next(others, len(seqs))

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
        # The same members as in a store, since the size of a message decides what is searched.
        usage = b',"usage":%b' % message.usage.as_json() if message.usage else b""
        time = timestamp(message.at_ms).encode()
        body = b'{"seq":%d,%b%b,"inserted_at":"%b"}' % (seq, message.fields, usage, time)
        is_prompt = position < self._prompt_count and message.role in SYSTEM_ROLES
        parts = () if message.hidden else message.parts  # No window takes it without parts.
        info = Info(message.role, message.tokens, parts, seq, is_prompt)
        return live_item(seq, body, info, message.pinned)


def _may_be_prompt(message: PreparedMessage) -> bool:
    """Whether the system prompt at the beginning of a history goes on behind this message."""
    return message.role in SYSTEM_ROLES or all(part.is_unseen() for part in message.parts)
