"""What erasures and the ends of loads read from the database of its shard."""

from collections.abc import Iterable, Sequence
from typing import Protocol

from context_node.contexts.api.patched_metadata import PatchedRow
from context_node.contexts.api.results import CommandResult
from context_node.contexts.shard.context import BodyInfoRow
from context_node.contexts.window.ranges import Range


class StoredRows(Protocol):
    """A database that has all applied changes, so that every replica reads the same."""

    def messages(self, ordinal: int, ranges: Iterable[Range]) -> Sequence[BodyInfoRow]:
        """The messages in these ranges of seq (inclusive), without trimmed ones."""
        ...

    def rewrites(self, ordinal: int) -> Sequence[tuple[int, bytes]]:
        """(version, record) of the context's rewrites, ascending."""
        ...

    def keys(self, ordinal: int) -> Sequence[tuple[bytes, CommandResult]]:
        """The context's idempotency keys as they are stored, each with its result."""
        ...

    def patched(self, ordinal: int, seq: int) -> PatchedRow | None:
        """The patched metadata of a message, if it has any."""
        ...
