"""The reads of an erasure: the contexts that share a message, and their rows."""

from collections.abc import Iterable, Sequence
from typing import Any

from context_node.contexts.api.patched_metadata import PatchedRow
from context_node.contexts.api.results import CommandResult
from context_node.contexts.shard.context import BodyInfoRow
from context_node.contexts.shard.sources import Source
from context_node.contexts.window.ranges import Range
from context_node.storage.state.mapping import decode_result
from context_node.storage.state.rows import RewriteRow
from context_node.storage.state.state_store import StateStore

_SHARING = """
SELECT id FROM contexts
WHERE ordinal IN (SELECT ?1 UNION SELECT fork FROM shares WHERE source=?1 AND seq>=?2)
ORDER BY ordinal
"""


class ErasedRows:
    """Implements `contexts.shard.stored_rows.StoredRows`. Methods raise `StorageError`."""

    def __init__(self, store: StateStore) -> None:
        self._store = store

    def sharing(self, owner: int, seq: int) -> list[str]:
        """The ids of the contexts that read message `seq` from the rows of the ordinal `owner`."""
        return [name for (name,) in self._store.query(_SHARING, (owner, seq))]

    def messages(
        self, ordinal: int, ranges: Iterable[Range], sources: Sequence[Source] = ()
    ) -> list[BodyInfoRow]:
        return self._store.messages(ordinal, ranges, sources)

    def rewrites(self, ordinal: int, first: int, last: int) -> list[RewriteRow]:
        return self._store.rewrites(ordinal, first, last)

    def keys(self, ordinal: int) -> list[tuple[bytes, CommandResult]]:
        statement = "SELECT key, result FROM keys WHERE ordinal=? ORDER BY key"
        rows: list[Any] = self._store.query(statement, (ordinal,))
        return [(key, decode_result(result)) for key, result in rows]

    def patched(self, ordinal: int, seq: int) -> PatchedRow | None:
        return self._store.patched_rows(ordinal, seq, seq).get(seq)
