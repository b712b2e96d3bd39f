"""The format of a backup: its manifest, and the rows in its objects.

The manifest is a JSON file that describes a backup and names its objects with their hashes.

The rows of a context are those of its state database, as they are packed there. A context is a
sequence of batches. The first has its `Header`: all that can change. The other rows are only added
or replaced, so a later backup has a new header and the rows behind the `BackupCursor` of the
earlier one. After an erasure it has the whole context again.

A test lists the tables and columns that a backup has, and compares them with the schema.
"""

from collections.abc import Iterator
from hashlib import sha256
from typing import Final, NamedTuple

import msgspec

from context_node import __version__
from context_node.jobs.backup.errors import BackupDamaged, BackupRefused
from context_node.state.api.patched_metadata import PatchedRow
from context_node.state.shard.commands import NEWEST
from context_node.state.shard.file_state import HeldFile
from context_node.storage.databases.rows import ContextRow, PolicyRow, RewriteRow
from context_node.storage.migrations import DATA_FORMAT, FIRST_FORMAT, both_versions
from context_windows.window.ranges import Range

PackedMessage = tuple[int, bytes]
"""(seq, the message as `packing.pack` returns it)."""

PackedId = tuple[bytes, int, int, int, bytes]
"""(hash of a message id, seq, version, estimate, digest)."""

PackedKey = tuple[bytes, int, int, bytes, bytes]
"""(hash of an idempotency key, number, at, digest, result)."""


class StoredObject(msgspec.Struct, frozen=True):
    """A file with rows; see `layers.py`."""

    path: str
    """In the destination."""
    bytes: int
    sha256: str


class RowsObject(StoredObject, frozen=True):
    """An object with batches of contexts. It begins with their cursors."""

    cursors_bytes: int
    cursors_sha256: str
    first: int
    """The ordinal of its first batch."""
    last: int


Layer = list[RowsObject]
"""What one backup added to a shard, by ascending ordinal."""


class CorruptFile(msgspec.Struct, frozen=True):
    """A file that a backup lacks, because the cluster could not provide its content."""

    context_id: str
    sha256: str


class ShardBackup(msgspec.Struct, frozen=True):
    """The contexts of one shard."""

    layers: list[Layer] = []
    """The oldest first."""
    contexts: int = 0
    messages: int = 0
    """The sum of the lengths of all histories."""
    applied_index: int = 0
    """It has the effects of all log entries up to here."""
    clock_ms: int = 0
    """No time in its rows is later."""
    archive_id: str = ""
    """The archive that the positions in its records refer to; empty without one."""
    void: list[int] = []
    """Ordinals of the contexts that the next backup copies again: those with a corrupt file, and in
    an unfinished backup those whose rows are not valid."""
    corrupt_files: list[CorruptFile] = []
    """Their contexts are complete otherwise. The layers may have the first chunks of them."""


class Versions(msgspec.Struct, frozen=True):
    """The writer of some rows, and what their reader must understand."""

    release: str = ""
    data_format: int = FIRST_FORMAT - 1
    """See `storage/migrations.py`. The defaults are those of a development version."""
    feature_level: int = 1


OWN_VERSIONS: Final = Versions(__version__, DATA_FORMAT, NEWEST)

_EARLIER_FORMATS: Final = {2: 3}
"""By feature level, the data format of its release. Newer fields are not written at that level."""


def versions_at(level: int) -> Versions:
    """What a reader needs for the backup of a cluster at this feature level."""
    return Versions(__version__, _EARLIER_FORMATS.get(level, DATA_FORMAT), level)


class Restored(msgspec.Struct, frozen=True):
    """The restore with which a cluster began: the cluster that had made the backup, and the time of
    the restore in Unix milliseconds."""

    cluster_id: str
    at_ms: int


class Manifest(msgspec.Struct, frozen=True, kw_only=True):
    """A backup, or the progress of one that is not finished."""

    id: str
    """Unique. It begins with the time of the start, and ends with the name if one was given."""
    name: str
    cluster_id: str
    restored: Restored | None = None
    versions: Versions
    started_at_ms: int
    finished_at_ms: int | None = None
    has_failed: bool = False
    """Of an unfinished backup: whether it is known to have stopped."""
    sent_bytes: int = 0
    """The size of the objects that this backup wrote."""
    warnings: list[str] = []
    """Sentences about what may be missing. No backup builds on one that has any."""
    seen: list[str] = []
    """The ids of the other backups at its start, in case a listing omits one."""
    policies: StoredObject | None = None
    """None only while it is unfinished."""
    shards: list[ShardBackup]

    @property
    def contexts(self) -> int:
        return sum(shard.contexts for shard in self.shards)

    @property
    def messages(self) -> int:
        return sum(shard.messages for shard in self.shards)

    @property
    def bytes(self) -> int:
        """The size of all its objects."""
        return sum(one.bytes for one in self.objects())

    @property
    def corrupt_files(self) -> list[CorruptFile]:
        return [file for shard in self.shards for file in shard.corrupt_files]

    @property
    def omissions(self) -> list[str]:
        """Sentences about all that it lacks or may lack. With any, the backup is partial."""
        return self.warnings + [
            f"It lacks the file {file.sha256} of {file.context_id}, which was corrupt or missing."
            for file in self.corrupt_files
        ]

    def objects(self) -> Iterator[StoredObject]:
        """All objects that it needs."""
        if self.policies is not None:
            yield self.policies
        for shard in self.shards:
            for layer in shard.layers:
                yield from layer


class _Envelope(msgspec.Struct):
    """With `_Stamp`, it must stay as it is: every release reads the versions of every backup."""

    format: int
    sha256: str
    """Of the format, a colon, and `manifest` as it stands in the file."""
    manifest: msgspec.Raw


class _Stamp(msgspec.Struct):
    versions: Versions


def encode_manifest(manifest: Manifest) -> bytes:
    """The content of its file."""
    body = msgspec.json.encode(manifest)
    number = manifest.versions.data_format
    return msgspec.json.encode(_Envelope(number, _hash(number, body), msgspec.Raw(body)))


def decode_manifest(data: bytes, path: str) -> Manifest:
    """Parse the file at `path`. Raises `BackupDamaged`, and as `check_versions`."""
    try:
        envelope = msgspec.json.decode(data, type=_Envelope)
        if envelope.sha256 != _hash(envelope.format, bytes(envelope.manifest)):
            raise BackupDamaged(f"{path} does not match its hash.")
        check_versions(msgspec.json.decode(envelope.manifest, type=_Stamp).versions, path)
        return msgspec.json.decode(envelope.manifest, type=Manifest)
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise BackupDamaged(f"{path} is not a manifest: {error}.") from error


def check_versions(versions: Versions, what: str) -> None:
    """Raises `BackupRefused` unless this release reads the rows of `what`. It reads those of all
    earlier releases."""
    if not FIRST_FORMAT <= versions.data_format <= DATA_FORMAT:
        numbers = "data format", versions.data_format, DATA_FORMAT
    elif versions.feature_level > NEWEST:
        numbers = "feature level", versions.feature_level, NEWEST
    else:
        return
    raise BackupRefused(
        f"{what} {both_versions(versions.release, *numbers)}. Run the command with that version."
    )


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
    unsealed: list[PackedMessage] = []
    unsealed_ids: list[PackedId] = []
    """The messages from the first open one on, and their ids."""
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
    """All that changed since the last cursor. A later row replaces an earlier one with its seq."""
    chunks: list[tuple[bytes, int, bytes]] = []
    """(digest, number, data) of its files, those of one file in order. Each context has its own
    copy, so that its removal from a backup concerns no other."""


class Policies(NamedTuple):
    """The named policies of a cluster, including deleted ones."""

    system: list[PolicyRow]
    """The originals."""
    shards: list[list[PolicyRow]]
    """The copies of each shard, which know the sizes of preambles by tokenizer."""


def _hash(version: int, body: bytes) -> str:
    return sha256(b"%d:%b" % (version, body)).hexdigest()
