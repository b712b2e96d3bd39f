"""The format of a backup: its manifest, and the rows in its data files (objects).

The manifest is a JSON file that describes a backup and lists its objects with their hashes.

Rows keep the encoding of the shard's database. Each context is a sequence of batches, of which the
first has a `Header` with all mutable state. So an incremental backup needs only a new header and
the rows after the earlier backup's `BackupCursor`. After an erasure, the whole context is copied
again.

A test compares the tables and columns in a backup with the database's schema.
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
"""A message's seq, and the message in its stored encoding."""

PackedId = tuple[bytes, int, int, int, bytes]
"""The row that deduplicates a message id: (hash of the id, seq, version, token estimate,
digest)."""

PackedKey = tuple[bytes, int, int, bytes, bytes]
"""The row of an idempotency key: (hash of the key, number, time, request digest, stored result)."""


class StoredObject(msgspec.Struct, frozen=True):
    """A manifest's reference to a data file, with its size and hash."""

    path: str
    """The file's path, relative to the backup destination."""
    bytes: int
    sha256: str


class RowsObject(StoredObject, frozen=True):
    """A data file with rows of contexts. It begins with their `BackupCursor`s, which the next
    backup can read without the rest."""

    cursors_bytes: int
    cursors_sha256: str
    first: int
    """The number, within its shard, of the first context in the file."""
    last: int


Layer = list[RowsObject]
"""The data files that one backup added for a shard, ordered by context number."""


class CorruptFile(msgspec.Struct, frozen=True):
    """A file that a backup lacks, because the cluster could not provide its content."""

    context_id: str
    sha256: str


class ShardBackup(msgspec.Struct, frozen=True):
    """One shard's entry in a backup's manifest."""

    layers: list[Layer] = []
    """The shard's data files, grouped into incremental layers, oldest first."""
    contexts: int = 0
    messages: int = 0
    """The total number of messages in the shard's contexts."""
    applied_index: int = 0
    """The backup includes the effects of all Raft log entries up to this index."""
    clock_ms: int = 0
    """The shard's clock at the end of the backup. No timestamp in its rows is later."""
    archive_id: str = ""
    """The id of the Postgres archive that the shard used; empty if it had none."""
    void: list[int] = []
    """The numbers of the contexts that the next backup must copy from scratch, because they have a
    corrupt file or an unfinished backup left their rows invalid."""
    corrupt_files: list[CorruptFile] = []
    """The files that could not be backed up, although their first chunks may be present. Their
    contexts are otherwise complete."""


class Versions(msgspec.Struct, frozen=True):
    """The release that wrote a backup, and the data format and feature level needed to read it."""

    release: str = ""
    data_format: int = FIRST_FORMAT - 1
    """The version of the storage format (`storage/migrations.py`). The default stands for an
    unreleased development version."""
    feature_level: int = 1


OWN_VERSIONS: Final = Versions(__version__, DATA_FORMAT, NEWEST)

_EARLIER_FORMATS: Final = {2: 3}
"""Maps earlier feature levels to their data formats. A cluster at such a level writes no newer
fields, so the earlier release can read its backups."""


def versions_at(level: int) -> Versions:
    """Return the versions to record in the backup of a cluster at this feature level."""
    return Versions(__version__, _EARLIER_FORMATS.get(level, DATA_FORMAT), level)


class Restored(msgspec.Struct, frozen=True):
    """Records where a restored cluster came from: the cluster that made the backup, and the time of
    the restore in Unix milliseconds."""

    cluster_id: str
    at_ms: int


class Manifest(msgspec.Struct, frozen=True, kw_only=True):
    """Describes a backup and lists its data files. An unfinished backup saves its progress in this
    form."""

    id: str
    """The backup's unique id: its start time, a random part, and its name if one was given."""
    name: str
    cluster_id: str
    restored: Restored | None = None
    versions: Versions
    started_at_ms: int
    finished_at_ms: int | None = None
    has_failed: bool = False
    """Whether an unfinished backup is known to have stopped."""
    sent_bytes: int = 0
    """The size of the objects that this backup wrote."""
    warnings: list[str] = []
    """Notes for the user on data that may be missing. Later backups never build on a backup with
    warnings."""
    seen: list[str] = []
    """The ids of the backups that existed when this one began, in case a listing omits them."""
    policies: StoredObject | None = None
    """The data file with the named policies. None only in an unfinished backup."""
    shards: list[ShardBackup]

    @property
    def contexts(self) -> int:
        return sum(shard.contexts for shard in self.shards)

    @property
    def messages(self) -> int:
        return sum(shard.messages for shard in self.shards)

    @property
    def bytes(self) -> int:
        """The total size of the backup's data files, including those shared with other backups."""
        return sum(one.bytes for one in self.objects())

    @property
    def corrupt_files(self) -> list[CorruptFile]:
        return [file for shard in self.shards for file in shard.corrupt_files]

    @property
    def omissions(self) -> list[str]:
        """Notes for the user on everything that the backup lacks or may lack. Empty if it is
        complete."""
        return self.warnings + [
            f"It lacks the file {file.sha256} of {file.context_id}, which was corrupt or missing."
            for file in self.corrupt_files
        ]

    def objects(self) -> Iterator[StoredObject]:
        """Yield all data files needed to restore the backup."""
        if self.policies is not None:
            yield self.policies
        for shard in self.shards:
            for layer in shard.layers:
                yield from layer


class _Envelope(msgspec.Struct):
    """The outer JSON of a manifest file. Never change it or `_Stamp`, because every release must be
    able to read the versions of every backup."""

    format: int
    sha256: str
    """The hash of the format number, a colon, and the exact bytes of `manifest`."""
    manifest: msgspec.Raw


class _Stamp(msgspec.Struct):
    versions: Versions


def encode_manifest(manifest: Manifest) -> bytes:
    """Encode a manifest as a JSON file with a checksum."""
    body = msgspec.json.encode(manifest)
    number = manifest.versions.data_format
    return msgspec.json.encode(_Envelope(number, _hash(number, body), msgspec.Raw(body)))


def decode_manifest(data: bytes, path: str) -> Manifest:
    """Parse and verify a manifest file. Raises `BackupDamaged`, or `BackupRefused` for an
    unsupported version. `path` is used in these errors."""
    try:
        envelope = msgspec.json.decode(data, type=_Envelope)
        if envelope.sha256 != _hash(envelope.format, bytes(envelope.manifest)):
            raise BackupDamaged(f"{path} does not match its hash.")
        check_versions(msgspec.json.decode(envelope.manifest, type=_Stamp).versions, path)
        return msgspec.json.decode(envelope.manifest, type=Manifest)
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise BackupDamaged(f"{path} is not a manifest: {error}.") from error


def check_versions(versions: Versions, what: str) -> None:
    """Raise `BackupRefused` unless this release can read data with these versions. All earlier
    releases are supported. `what` names the data in the error."""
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
    """Records how far a context is backed up, so that the next backup copies only what is new."""

    ordinal: int
    digest: bytes
    """A hash that changes whenever the context does."""
    anchor: bytes
    """A hash of the context's identity, erasures and last window change, which shows whether the
    context still descends from the backed-up state."""
    checksum: bytes
    """The checksum of the last finalized message (`sealed_seq`); empty if only the archive had
    it."""
    sealed_seq: int
    version: int
    key_number: int
    preamble_revision: int
    messages: int
    """The number of messages in the context."""
    patched_revision: int = 0


class Header(msgspec.Struct, array_like=True, gc=False):
    """The mutable state of a context in a backup. A newer header replaces an older one."""

    context: ContextRow
    preamble: bytes | None = None
    """The context's encoded instructions and tools. None if it has none, or if they are unchanged
    since an older header."""
    unsealed: list[PackedMessage] = []
    unsealed_ids: list[PackedId] = []
    """The id rows of the `unsealed` messages, which are the first streaming message and all later
    messages."""
    files: list[tuple[bytes, HeldFile]] = []
    """The digest and description of each of the context's files."""


class BackupBatch(msgspec.Struct, array_like=True, gc=False):
    """A batch of one context's database rows in a backup."""

    ordinal: int
    """The context's number within the shard that was backed up."""
    header: Header | None = None
    """The context's mutable state. Only its first batch has this."""
    messages: list[PackedMessage] = []
    """Messages in order of seq, continuing from the previous batch."""
    message_ids: list[PackedId] = []
    keys: list[PackedKey] = []
    """Idempotency keys. A later row replaces an earlier row with the same hash."""
    rewrites: list[RewriteRow] = []
    missing: list[Range] = []
    """Seqs (inclusive) of messages that only the archive has. Empty in an online backup."""
    cursor: BackupCursor | None = None
    """How far the context is backed up. Only its first batch has this."""
    patched: list[PatchedRow] = []
    """The messages' metadata changes since the previous backup. A later row replaces an earlier row
    with the same seq."""
    chunks: list[tuple[bytes, int, bytes]] = []
    """File contents as (digest, chunk number, data), in order within each file. Contexts share no
    chunks, so removing one context from a backup affects no other."""


class Policies(NamedTuple):
    """The named policies of a cluster, including deleted ones."""

    system: list[PolicyRow]
    """The authoritative policies, from the shard with the cluster's metadata."""
    shards: list[list[PolicyRow]]
    """Each shard's copies of the policies, which add the token counts of instructions and tools."""


def _hash(version: int, body: bytes) -> str:
    return sha256(b"%d:%b" % (version, body)).hexdigest()
