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
"""The most bytes of new messages that may be compressed and indexed for search in one go, which
blocks the event loop for about 4 ms. Larger batches are processed one message at a time before they
are written to the database."""

PART_BYTES = 200
"""The time needed to index a message for search is estimated from its size. Each content block,
such as a text or a tool call, adds this many bytes to the estimate."""

CHECKED_BYTES_MIN = 16 << 10
"""Large batches of messages are compressed in advance, to keep the database write short. Batches
smaller than this many bytes skip that step."""

Words = tuple[int, bytes]
"""What the search index stores for a message: its word count, and the sorted 32-bit hashes of its
distinct words."""


class Step(NamedTuple):
    """A job that prepares one message for storage, by compressing it and hashing its words for the
    search index. It may run in any thread. `size_bytes` estimates how much work it is."""

    size_bytes: int
    run: Callable[[], None]


def words_of(body: bytes) -> Words:
    """Count and hash a stored message's words for the search index."""
    return hash_words(iter_stems(message_text(body)))


class PreparedRows:
    """A cache of compressed messages and their search index entries, filled ahead of a database
    write so that the write itself is quick. Anything missing is computed on demand."""

    def __init__(self, *, has_index: bool) -> None:
        self._has_index = has_index
        self._packed: dict[tuple[bytes, bytes], bytes] = {}
        self._words: dict[bytes, Words] = {}
        """Precomputed search index entries for the messages that are about to be stored. The key is
        a message's JSON, or its compressed bytes if it was copied from a backup or another
        context."""

    def packed(self, body: bytes, info: bytes) -> bytes:
        return (self._packed and self._packed.get((body, info))) or pack(body, info)

    def words(self, body: bytes) -> Words:
        return (self._words and self._words.get(body)) or words_of(body)

    def loaded_words(self, packed: bytes) -> Words:
        return (self._words and self._words.get(packed)) or words_of(unpack(packed)[0])

    def steps_for(self, changes: Changes) -> list[Step]:
        """Return one job for each new message in `changes`, to compress and index it before it is
        written to the database. Return no jobs if there is so little work that the write can do
        it."""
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
