"""The format of a backup: data files with database rows, and a JSON manifest that lists these files
with their hashes.

Rows keep the encoding of the shard's database. Each context is stored as a `Header` with its
mutable state, followed by its messages and other rows. So an incremental backup needs only a new
header and the rows added since. After an erasure, the whole context is copied again.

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
"""A row by which a shard recognizes a retried append of a message with a client-chosen id: (hash of
the id, seq, context version, token estimate, hash of the message)."""

PackedKey = tuple[bytes, int, int, bytes, bytes]
"""The row of an idempotency key: (hash of the key, number, time, request digest, stored result)."""


class StoredObject(msgspec.Struct, frozen=True):
    """A manifest's reference to a data file, with its size and hash."""

    path: str
    """The file's path, relative to the backup destination."""
    bytes: int
    sha256: str


class RowsObject(StoredObject, frozen=True):
    """Describes a backup's data file with the rows of some contexts. The file begins with a short
    index of how far each context is backed up, which is all that the next backup needs to
    download."""

    cursors_bytes: int
    cursors_sha256: str
    first: int
    """The first context in this data file, given by the serial number that its shard assigned to
    it."""
    last: int


Layer = list[RowsObject]
"""One increment of a shard's backup: the data files with the changes since the previous backup, in
the order in which the shard numbers its contexts."""


class CorruptFile(msgspec.Struct, frozen=True):
    """A file that a backup lacks, because the cluster could not provide its content."""

    context_id: str
    sha256: str


class ShardBackup(msgspec.Struct, frozen=True):
    """One shard's entry in a backup's manifest."""

    layers: list[Layer] = []
    """The shard's data files: first those of a full copy, then those of each later increment."""
    contexts: int = 0
    messages: int = 0
    """The total number of messages in the shard's contexts."""
    applied_index: int = 0
    """The backup includes the effects of all Raft log entries up to this index."""
    clock_ms: int = 0
    """The time of the shard's newest write when the backup ended, in Unix milliseconds. No
    timestamp in the backed-up rows is later."""
    archive_id: str = ""
    """The id of the Postgres archive that the shard used; empty if it had none."""
    void: list[int] = []
    """The contexts whose rows in this backup the next backup must not reuse, by their number within
    the shard. They have a corrupt attachment, or the backup was interrupted before their rows were
    consistent."""
    corrupt_files: list[CorruptFile] = []
    """The attached files that this backup lacks in whole or in part, because they were corrupt in
    the cluster. Their contexts are otherwise complete."""


class Versions(msgspec.Struct, frozen=True):
    """Says which releases can read a backup. It has the release that wrote the backup, the version
    of the storage format, and the cluster's feature level, which rises when an upgrade is
    finalized."""

    release: str = ""
    data_format: int = FIRST_FORMAT - 1
    """The version of the storage format in which the backup is written (`storage/migrations.py`).
    Only unreleased builds omitted it, so the default is a version that is refused."""
    feature_level: int = 1


OWN_VERSIONS: Final = Versions(__version__, DATA_FORMAT, NEWEST)

_EARLIER_FORMATS: Final = {2: 3}
"""The storage format version to declare in a backup while the cluster's upgrade is not finalized,
by the cluster's feature level. Such a cluster still writes only old fields, so the previous release
can restore the backup."""


def versions_at(level: int) -> Versions:
    """Return the version numbers for a new backup's manifest. `level` is the cluster's feature
    level, which stays at that of the previous release until an upgrade is finalized."""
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
    """Number of bytes that this backup uploaded, without the files that it reuses from earlier
    backups."""
    warnings: list[str] = []
    """Notes for the user on data that may be missing. Later backups never build on a backup with
    warnings."""
    seen: list[str] = []
    """The ids of the backups that existed when this one began. They help to find backups that a
    bucket's listing omits."""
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
    """The outer JSON of a manifest file, which adds a format number and a checksum. Never change
    this class or `_Stamp`: with them, any release can tell which release wrote a backup."""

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
    """A hash by which the next backup checks that the part of the context that this backup copied
    is still the same. If it is not, as after an erasure, the whole context is copied again."""
    checksum: bytes
    """The checksum of the backed-up message `sealed_seq`, by which the next backup checks that it
    continues the same history. Empty if only the archive had that message."""
    sealed_seq: int
    version: int
    key_number: int
    preamble_revision: int
    messages: int
    """The number of messages in the context."""
    patched_revision: int = 0


class Header(msgspec.Struct, array_like=True, gc=False):
    """The part of a backed-up context that can still change, such as its settings, window and
    streaming messages. A restore uses the version from the newest increment."""

    context: ContextRow
    preamble: bytes | None = None
    """The context's encoded instructions and tools. None if it has none, or if they are unchanged
    since the previous backup."""
    unsealed: list[PackedMessage] = []
    unsealed_ids: list[PackedId] = []
    """The rows that map client-chosen message ids to seqs, for an answer that was still streaming
    and the messages after it."""
    files: list[tuple[bytes, HeldFile]] = []
    """The digest and description of each of the context's files."""


class BackupBatch(msgspec.Struct, array_like=True, gc=False):
    """A batch of one context's database rows in a backup."""

    ordinal: int
    """The number that the backed-up shard gave this context when it was created. It ties the rows
    of one context together."""
    header: Header | None = None
    """The context's settings, window and other mutable state. None except in the context's first
    batch of rows."""
    messages: list[PackedMessage] = []
    """Messages in order of seq, continuing from the previous batch."""
    message_ids: list[PackedId] = []
    keys: list[PackedKey] = []
    """Idempotency keys. A later row replaces an earlier row with the same hash."""
    rewrites: list[RewriteRow] = []
    missing: list[Range] = []
    """Inclusive seq ranges of old messages that this batch lacks, because only the Postgres archive
    has them. A backup of a running cluster fills these gaps before it stores the batch."""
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
    """For each shard, its own copies of the named policies. These also have the token counts of
    each policy's instructions and tools."""


def _hash(version: int, body: bytes) -> str:
    return sha256(b"%d:%b" % (version, body)).hexdigest()
