"""Prepares new messages for the database by compressing them and hashing their words for search.

A database write blocks the event loop, so this work is done beforehand, in small steps:

    for step in prepared.steps_for(changes):
        step.run()
        await asyncio.sleep(0)

It is safe to add or change messages between steps, because results are cached by content.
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
"""The most bytes of new messages that are compressed and indexed during a database write, which
blocks the event loop for about 4 ms. Larger amounts are processed before the write, in small
steps."""

PART_BYTES = 200
"""The bytes added to a message's size for each of its parts (a text, a tool call and so on) when
estimating how long it will take to index."""

CHECKED_BYTES_MIN = 16 << 10
"""While fewer than this many bytes of changes are waiting to be written to the database, the write
is always quick, so they are not checked for messages to compress in advance."""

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
        """Precomputed search index entries for messages that are about to be stored, keyed by each
        message's bytes (JSON or compressed)."""

    def packed(self, body: bytes, info: bytes) -> bytes:
        return (self._packed and self._packed.get((body, info))) or pack(body, info)

    def words(self, body: bytes) -> Words:
        return (self._words and self._words.get(body)) or words_of(body)

    def loaded_words(self, packed: bytes) -> Words:
        return (self._words and self._words.get(packed)) or words_of(unpack(packed)[0])

    def steps_for(self, changes: Changes) -> list[Step]:
        """Return tasks that each compress and index one new message in `changes`. Running them
        before the database write keeps that write short.

        Returns `[]` if there is too little work to be worth doing in advance.
        """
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
