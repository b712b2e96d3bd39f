"""The rows that a command reads: those of the database, with the command's own changes."""

from collections.abc import Iterable
from typing import Any

from context_node.contexts.api.patched_metadata import PatchedRow
from context_node.contexts.api.results import CommandResult
from context_node.contexts.shard.changes import Changes, rowid
from context_node.contexts.shard.context import BodyInfoRow
from context_node.contexts.window.ranges import Range
from context_node.storage.state.rows import decode_result
from context_node.storage.state.state_store import StateStore


class AppliedRows:
    """Implements `contexts.shard.stored_rows.StoredRows`. The `store` must have all changes of
    earlier commands. Methods raise `StorageError`."""

    def __init__(self, store: StateStore, changes: Changes) -> None:
        self._store = store
        self._changes = changes

    def messages(self, ordinal: int, ranges: Iterable[Range]) -> list[BodyInfoRow]:
        changed = {at: (body, info) for at, body, info in self._changes.messages}
        return [
            (seq, *changed.get(rowid(ordinal, seq), (body, info)))
            for seq, body, info in self._store.messages(ordinal, ranges)
        ]

    def rewrites(self, ordinal: int) -> list[tuple[int, bytes]]:
        rows = self._store.query("SELECT version, record FROM rewrites WHERE ordinal=?", (ordinal,))
        changed = [row[1:] for row in self._changes.rewrites if row[0] == ordinal]
        return sorted(dict(rows + changed).items())

    def keys(self, ordinal: int) -> list[tuple[bytes, CommandResult]]:
        statement = "SELECT key, result FROM keys WHERE ordinal=? ORDER BY key"
        rows: list[Any] = self._store.query(statement, (ordinal,))
        return [(key, decode_result(result)) for key, result in rows]

    def patched(self, ordinal: int, seq: int) -> PatchedRow | None:
        changed = self._changes.patched.get(ordinal, {})
        return (self._store.patched_rows(ordinal, seq, seq) | changed).get(seq)
