"""The manifest: a JSON file that describes a backup and names its objects with their hashes."""

from collections.abc import Iterator
from hashlib import sha256
from typing import Final

import msgspec

from context_node.backup.errors import BackupDamaged, BackupRefused
from context_node.contexts.shard.commands import NEWEST
from context_node.messages.dictionary import DICTIONARY
from context_node.storage.state.tables import FORMAT_VERSION

FORMAT: Final = 1
"""The version of manifests and objects."""

DICTIONARY_SHA256: Final = sha256(DICTIONARY).hexdigest()


class StoredObject(msgspec.Struct, frozen=True):
    """A file with rows; see `objects`."""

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
    """Only in an unfinished backup: ordinals of contexts whose rows are not valid."""


class Versions(msgspec.Struct, frozen=True):
    """What a reader of the rows must understand."""

    state_format: int = FORMAT_VERSION
    feature_level: int = NEWEST
    dictionary_sha256: str = DICTIONARY_SHA256
    """Of the dictionary that packed messages need."""


class Manifest(msgspec.Struct, frozen=True, kw_only=True):
    """A backup, or the progress of one that is not finished."""

    id: str
    """Unique. It begins with the time of the start, and ends with the name if one was given."""
    name: str
    cluster_id: str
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

    def objects(self) -> Iterator[StoredObject]:
        """All objects that it needs."""
        if self.policies is not None:
            yield self.policies
        for shard in self.shards:
            for layer in shard.layers:
                yield from layer


class _Envelope(msgspec.Struct):
    format: int
    sha256: str
    """Of the format, a colon, and `manifest` as it stands in the file."""
    manifest: msgspec.Raw


def encode_manifest(manifest: Manifest) -> bytes:
    """The content of its file."""
    body = msgspec.json.encode(manifest)
    return msgspec.json.encode(_Envelope(FORMAT, _hash(FORMAT, body), msgspec.Raw(body)))


def decode_manifest(data: bytes, path: str) -> Manifest:
    """Parse the file at `path`. Raises `BackupDamaged`, and `BackupRefused` for another format."""
    try:
        envelope = msgspec.json.decode(data, type=_Envelope)
        if envelope.sha256 != _hash(envelope.format, bytes(envelope.manifest)):
            raise BackupDamaged(f"{path} does not match its hash.")
        if envelope.format != FORMAT:
            raise BackupRefused(
                f"{path} has format {envelope.format}, and this version reads {FORMAT}; use the"
                " version that made the backup."
            )
        return msgspec.json.decode(envelope.manifest, type=Manifest)
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise BackupDamaged(f"{path} is not a manifest: {error}.") from error


def check_versions(versions: Versions, what: str) -> None:
    """Raises `BackupRefused` unless this version understands the rows of `what`."""
    own = Versions()
    if (
        versions.state_format != own.state_format
        or versions.dictionary_sha256 != own.dictionary_sha256
        or versions.feature_level > own.feature_level
    ):
        raise BackupRefused(
            f"{what} has rows of another version (state format {versions.state_format}, feature"
            f" level {versions.feature_level}); run the command with that version."
        )


def _hash(version: int, body: bytes) -> str:
    return sha256(b"%d:%b" % (version, body)).hexdigest()
