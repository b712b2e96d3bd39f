"""The rows of a context in a backup: those of its state database, as they are packed there.

A context is a sequence of batches. The first has its `Header`: all that can change. The other rows
are only added or replaced, so a later backup has a new header and the rows behind the
`BackupCursor` of the earlier one. After an erasure it has the whole context again.

A test lists the tables and columns that a backup has, and compares them with the schema.
"""

from typing import NamedTuple

import msgspec

from context_node.contexts.api.patched_metadata import PatchedRow
from context_node.contexts.shard.file_state import HeldFile
from context_node.contexts.window.ranges import Range
from context_node.storage.state.rows import ContextRow, PolicyRow, RewriteRow

PackedMessage = tuple[int, bytes]
"""(seq, the message as `packing.pack` returns it)."""

PackedId = tuple[bytes, int, int, int, bytes]
"""(hash of a message id, seq, version, estimate, digest)."""

PackedKey = tuple[bytes, int, int, bytes, bytes]
"""(hash of an idempotency key, number, at, digest, result)."""


class BackupCursor(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """How much of a context a backup has."""

    ordinal: int
    digest: bytes
    """Changes whenever any row of the context does."""
    anchor: bytes
    """Identifies the context and its last rewrite."""
    checksum: bytes
    """Of message `sealed_seq`; empty if the database did not have it."""
    sealed_seq: int
    version: int
    key_number: int
    preamble_revision: int
    messages: int
    """The length of its history."""
    patched_revision: int = 0


class Header(msgspec.Struct, array_like=True, gc=False):
    """The rows of a context that change. A newer header replaces an older one."""

    context: ContextRow
    preamble: bytes | None = None
    """The record in `preambles`; None if there is none, or if an older header has it."""
    open_message: PackedMessage | None = None
    open_id: PackedId | None = None
    files: list[tuple[bytes, HeldFile]] = []
    """All its files, with their digests."""


class BackupBatch(msgspec.Struct, array_like=True, gc=False):
    """Rows of one context."""

    ordinal: int
    """Of the context in the shard that was backed up."""
    header: Header | None = None
    """Only in the first batch."""
    messages: list[PackedMessage] = []
    """Ascending, also from batch to batch."""
    message_ids: list[PackedId] = []
    keys: list[PackedKey] = []
    """A later row replaces an earlier one with the same hash."""
    rewrites: list[RewriteRow] = []
    missing: list[Range] = []
    """Seqs (inclusive) of messages that only the archive has. Empty in an online backup."""
    cursor: BackupCursor | None = None
    """Comes with `header`."""
    patched: list[PatchedRow] = []
    """All that changed since the cursor before. A later row replaces an earlier one with its
    seq."""
    chunks: list[tuple[bytes, int, bytes]] = []
    """(digest, number, data) of its files, those of one file in order. Each context has its own
    copy, so that its removal from a backup concerns no other."""


class Policies(NamedTuple):
    """The named policies of a cluster, including deleted ones."""

    system: list[PolicyRow]
    """The originals."""
    shards: list[list[PolicyRow]]
    """The copies of each shard, which know the sizes of preambles by tokenizer."""
