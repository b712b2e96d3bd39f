"""Compresses new messages and hashes their words for search in small steps, before they are written
to the database. That write (a *flush*) blocks the event loop, so it should have little left to do.

    for step in prepared.steps_for(changes):
        step.run()
        await asyncio.sleep(0)

The results are cached by content, so messages may be added or changed between the steps.
"""

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from context_node._native import hash_words
from context_node.state.messages.texts import message_text
from context_node.state.search.words import iter_stems
from context_node.state.shard.changes import Changes
from context_node.storage.databases.packing import pack, unpack, unpacked_bytes

UNPREPARED_BYTES_MAX = 64 << 10
"""Up to this many bytes of messages are compressed and indexed during the database write, which
blocks the event loop for about 4 ms. Larger amounts are prepared in steps beforehand."""

PART_BYTES = 200
"""When the time to index a message is estimated from its size, each of its parts counts as this
many extra bytes."""

CHECKED_BYTES_MIN = 16 << 10
"""Changes below this size are always quick to write to the database, so they are not checked for
messages to compress beforehand."""

Words = tuple[int, bytes]
"""What the search index stores for a message: its word count, and the sorted 32-bit hashes of its
distinct words."""


class Step(NamedTuple):
    """A job that compresses one message and hashes its words, in any thread. `size_bytes` estimates
    its cost."""

    size_bytes: int
    run: Callable[[], None]


def words_of(body: bytes) -> Words:
    """Count and hash a stored message's words for the search index."""
    return hash_words(iter_stems(message_text(body)))


class PreparedRows:
    """Caches compressed messages and word hashes for the next flush. Missing values are computed on
    demand."""

    def __init__(self, *, has_index: bool) -> None:
        self._has_index = has_index
        self._packed: dict[tuple[bytes, bytes], bytes] = {}
        self._words: dict[bytes, Words] = {}
        """Cached word hashes for the search index. The key is a message's body, or its compressed
        bytes if the message was copied from a backup or another context."""

    def packed(self, body: bytes, info: bytes) -> bytes:
        return (self._packed and self._packed.get((body, info))) or pack(body, info)

    def words(self, body: bytes) -> Words:
        return (self._words and self._words.get(body)) or words_of(body)

    def loaded_words(self, packed: bytes) -> Words:
        return (self._words and self._words.get(packed)) or words_of(unpack(packed)[0])

    def steps_for(self, changes: Changes) -> list[Step]:
        """Return the jobs that compress and index the pending messages; empty if little work is
        left."""
        if changes.pending_bytes < CHECKED_BYTES_MIN and not changes.loaded:
            return []
        new = [row[1:] for row in changes.messages if row[1:] not in self._packed]
        batches = [one.batch for one in changes.loaded] if self._has_index else []
        loaded = [each for batch in batches for each in batch.messages if each not in self._words]
        steps = [
            Step(len(body) + PART_BYTES * body.count(b'"type":'), partial(self._add, body, info))
            for body, info in new
        ]
        steps += [Step(unpacked_bytes(each), partial(self._add_loaded, each)) for each in loaded]
        return steps if sum([step.size_bytes for step in steps]) > UNPREPARED_BYTES_MAX else []

    def _add(self, body: bytes, info: bytes) -> None:
        self._packed[body, info] = pack(body, info)
        if self._has_index:
            self._words[body] = self.words(body)

    def _add_loaded(self, packed: bytes) -> None:
        self._words[packed] = self.loaded_words(packed)
