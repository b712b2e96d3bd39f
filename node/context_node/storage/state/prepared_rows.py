"""Compresses pending messages and hashes their words ahead of a flush, which holds the event loop.

    if work := prepared.work_for(changes):
        await asyncio.to_thread(work)

The results are looked up by content, so the changes may go on in the meantime.
"""

from collections.abc import Callable
from functools import partial

from context_node._native import hash_words
from context_node.contexts.shard.changes import Changes
from context_node.messages.texts import message_text
from context_node.search.words import iter_stems
from context_node.storage.state.packing import pack, unpack, unpacked_bytes

UNPREPARED_BYTES_MAX = 512 << 10
"""Size of messages that a flush may prepare itself. That takes some 30 ms."""

PART_BYTES = 200
"""To find the words of a part takes as long as so many more bytes would."""

CHECKED_BYTES_MIN = 64 << 10
"""Smaller changes cannot have enough parts to matter."""

Words = tuple[int, bytes]
"""The number of a message's words, and the sorted 32-bit hashes of the different ones."""


def words_of(body: bytes) -> Words:
    """The words of a stored message."""
    return hash_words(iter_stems(message_text(body)))


class PreparedRows:
    """The results for one flush. A method computes what was not prepared."""

    def __init__(self, *, has_index: bool) -> None:
        self._has_index = has_index
        self._packed: dict[tuple[bytes, bytes], bytes] = {}
        self._words: dict[bytes, Words] = {}
        """By the body of a new message, or by the packed form of a loaded one."""

    def packed(self, body: bytes, info: bytes) -> bytes:
        return (self._packed and self._packed.get((body, info))) or pack(body, info)

    def words(self, body: bytes) -> Words:
        return (self._words and self._words.get(body)) or words_of(body)

    def loaded_words(self, packed: bytes) -> Words:
        return (self._words and self._words.get(packed)) or words_of(unpack(packed)[0])

    def work_for(self, changes: Changes) -> Callable[[], None] | None:
        """What prepares these changes, in any thread; None if little is left."""
        if changes.pending_bytes < CHECKED_BYTES_MIN and not changes.loaded:
            return None
        new = [row[1:] for row in changes.messages if row[1:] not in self._packed]
        batches = [one.batch for one in changes.loaded] if self._has_index else []
        loaded = [each for batch in batches for each in batch.messages if each not in self._words]
        size = sum([len(body) + PART_BYTES * body.count(b'"type":') for body, _ in new])
        size += sum(map(unpacked_bytes, loaded))
        return partial(self._prepare, new, loaded) if size > UNPREPARED_BYTES_MAX else None

    def _prepare(self, new: list[tuple[bytes, bytes]], loaded: list[bytes]) -> None:
        for body, info in new:
            self._packed[body, info] = pack(body, info)
            if self._has_index:
                self._words[body] = self.words(body)
        for packed in loaded:
            self._words[packed] = self.loaded_words(packed)
