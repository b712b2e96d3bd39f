"""Saves a cluster's audit log next to its backups.

A backup still contains the data that users erased after it was made. A restore reads the saved
erasures, and erases that data again. The other events only preserve the audit log.

    erasures/CLUSTER/RANDOM    a file of erasures, with a checksum; never changed or pruned
    erasures/CLUSTER/index     the names of these files, and the last saved event of each shard
    audit/CLUSTER/calls/       events of administrative calls, in the same layout
    audit/CLUSTER/restored/    events that the cluster took over when it was restored

Each save replaces the last file with a longer one, until that is full. Saves need no lock: each
index is self-contained, so a race only makes the next save send some events again.
"""

import secrets
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from functools import partial
from hashlib import sha256
from typing import Final, TypeVar

import msgspec

from context_node.cluster.replication.shards import SYSTEM_SHARD
from context_node.jobs.backup.destination import Destination
from context_node.jobs.backup.errors import BackupDamaged
from context_node.jobs.backup.pages import BackupInput, Origin, ShardReader
from context_node.state.shard.audit import EVENTS_MAX, AuditEvent, subject_hash
from context_node.state.shard.context import ContextMeta
from context_node.state.shard.erasures import erased_seqs
from context_node.storage.databases.audit import RESTORED, NumberedEvent

FOLDER: Final = "erasures"
FILE_EVENTS: Final = 10_000
"""Maximum number of audit events in one file."""

PART_EVENTS: Final = 250
"""Maximum number of audit events that a restore sends in one request, which becomes one log
entry."""

_READS_MAX: Final = 5
_UNKNOWN_CLUSTER: Final = "unknown"

T = TypeVar("T")


class _Index(msgspec.Struct):
    full: list[str] = []
    last: str = ""
    """The path of the newest file of audit events, to which the next save adds. Empty if all files
    are full."""
    positions: dict[int, NumberedEvent] = {}
    """The last audit event of each shard that was saved next to the backups. The next save
    continues after it."""


class KnownErasures:
    """A list of the contexts and messages that clusters have erased. A restore looks up each
    context here, so that data erased after the backup does not come back."""

    def __init__(self) -> None:
        self._by_subject: dict[str, set[tuple[str, int, int, int, int]]] = {}
        self.used_clusters: set[str] = set()
        """The ids of the clusters that had erased data from any context looked up so far. A restore
        also takes over their audit logs."""

    def add(self, cluster_id: str, events: Iterable[AuditEvent]) -> None:
        for one in events:
            at_ms = max(one.at_ms, one.reached_ms + 1)
            record = cluster_id, one.incarnation, one.created_at_ms, at_ms, one.seq
            self._by_subject.setdefault(one.subject, set()).add(record)

    def of(
        self, context_id: str, meta: ContextMeta, cluster_id: str, copied_at_ms: int = 0
    ) -> list[int]:
        """Return the sorted seqs of the messages that a restore must erase from a context, or `[0]`
        if the whole context must go.

        `meta` is the context's state in the backup or archive. `cluster_id` made that copy, at the
        time `copied_at_ms`.
        """
        if not self._by_subject:
            return []
        # The incarnation of a context from a backup is the time of its restore.
        since_ms = max(copied_at_ms, meta.updated_at_ms, meta.incarnation)
        records = self._by_subject.get(subject_hash(context_id), ())
        # Ids can be reused, so the creation time must match. An erasure in the very context that
        # was copied (same cluster and incarnation) always counts. One from before or after a
        # restore counts only if it is newer than the copy: that restore has already repeated the
        # older ones, or was told not to.
        found = [
            (cluster, seq)
            for cluster, incarnation, created_at_ms, at_ms, seq in records
            if created_at_ms == meta.created_at_ms
            and seq <= meta.last_seq
            and ((cluster, incarnation) == (cluster_id, meta.incarnation) or at_ms > since_ms)
        ]
        self.used_clusters.update(cluster for cluster, _ in found)
        seqs = {seq for _, seq in found}
        return [0] if 0 in seqs else sorted(seqs - set(erased_seqs(meta.history.erasures)))


async def group_events(
    backup_input: BackupInput,
    shard: int,
    known: NumberedEvent | None = None,
    *,
    is_restored: bool = False,
) -> AsyncIterator[NumberedEvent]:
    """Yield a shard's audit events after `known`. If the shard lacks that event, as after a
    rollback to a volume snapshot, yield all its events."""
    read = partial(ShardReader(backup_input, shard).events, is_restored=is_restored)
    events = await read(known.number if known else RESTORED.start)
    if known is not None and events[:1] != [known]:
        known, events = None, await read(RESTORED.start)
    while events:
        for one in events:
            if one != known:
                yield one
        events = await read(events[-1].number + 1) if events != [known] else []


async def save_erasures(
    destination: Destination,
    backup_input: BackupInput,
    origin: Origin,
    on_notice: Callable[[str], None],
) -> int:
    """Save the cluster's new audit events in the destination, erasures first. Returns the number of
    new erasures. `on_notice` gets messages for the user. Raises `BackupError`."""
    erasures, calls, restored = _folders(origin.cluster_id)
    save, shards = partial(_save, destination, backup_input, on_notice), range(origin.shards)
    count = await save(erasures, shards)
    await save(calls, [SYSTEM_SHARD])
    await save(restored, [*shards, SYSTEM_SHARD], is_restored=True)
    return count


async def _save(
    destination: Destination,
    backup_input: BackupInput,
    on_notice: Callable[[str], None],
    folder: str,
    groups: Iterable[int],
    *,
    is_restored: bool = False,
) -> int:
    index = await _read(destination, f"{folder}/index", _Index) or _Index()
    events = await _read(destination, index.last, list[AuditEvent]) if index.last else []
    # The last file is missing or damaged. Forgetting the positions saves its events again.
    if events is None:
        index, events = _Index(index.full), []
    count = saved = 0

    async def write() -> None:
        replaced, path = index.last, f"{folder}/{secrets.token_hex(12)}"
        await destination.put(path, _encode(events))
        index.last = path
        if len(events) >= FILE_EVENTS:
            index.full, index.last = [*index.full, path], ""
            events.clear()
        await destination.put(f"{folder}/index", _encode(index))
        # The old file goes last, so that the index never names a deleted file after a crash.
        if replaced:
            await destination.delete(replaced)

    for shard in groups:
        start = index.positions.get(shard)
        async for one in group_events(backup_input, shard, start, is_restored=is_restored):
            known = index.positions.get(shard)
            lost = one.number - (known.number if known else 0) - 1
            if lost > 0 and shard != SYSTEM_SHARD and not is_restored:
                on_notice(
                    f"Shard {shard} has dropped {lost:,} records of erasures before they were"
                    " saved."
                )
            index.positions[shard] = one
            events.append(one.event)
            count += 1
            if len(events) >= FILE_EVENTS:
                await write()
                saved = count
    if count > saved:
        await write()
    return count


async def load_erasures(
    destination: Destination, known: KnownErasures, cluster_ids: Iterable[str] = ()
) -> None:
    """Load the saved erasure records of all clusters into `known`. The folders of `cluster_ids` are
    read even if the store's listing omits them. Raises `BackupError`."""
    listed: dict[str, set[str]] = {name: set() for name in cluster_ids if name}
    async for file in destination.files(FOLDER):
        listed.setdefault(file.path.split("/")[1], set()).add(file.path)
    for cluster_id, paths in listed.items():
        async for events in _saved_events(destination, f"{FOLDER}/{cluster_id}", paths):
            known.add(cluster_id, events)


async def load_trail(
    destination: Destination,
    cluster_ids: Iterable[str],
    target: BackupInput,
    shards: int,
    on_notice: Callable[[str], None],
) -> dict[int, list[AuditEvent]]:
    """Load the audit events that the given clusters saved next to their backups, and assign them to
    the shards of `target`, the cluster being restored.

    Each shard gets at most the newest `EVENTS_MAX` events, oldest first. Events that `target`
    already has are left out. A damaged file is reported to `on_notice` and skipped. Raises
    `BackupError`.
    """
    found: dict[AuditEvent, None] = {}  # Files may overlap.
    for folder in [each for name in sorted(cluster_ids) for each in _folders(name)]:
        paths = {file.path async for file in destination.files(folder)}
        try:
            async for events in _saved_events(destination, folder, paths):
                found |= dict.fromkeys(events)
        except BackupDamaged:
            on_notice(f"Warning: a file in {folder} is damaged, so the audit trail is incomplete.")
    for shard in (*range(shards), SYSTEM_SHARD):
        async for own in group_events(target, shard):
            found.pop(own.event, None)
    ordered = sorted(found, key=lambda one: one.at_ms)
    # Only an erasure names an incarnation.
    erasures = [one for one in ordered if one.incarnation]
    groups = {shard: erasures[shard::shards] for shard in range(shards)}
    groups[SYSTEM_SHARD] = [one for one in ordered if not one.incarnation]
    return {shard: events[-EVENTS_MAX:] for shard, events in groups.items()}


def trail_parts(events: list[AuditEvent]) -> Iterator[tuple[int, int, list[AuditEvent]]]:
    """Split the audit events to restore into a shard into requests, each as (total count, offset,
    events)."""
    # Even without events, one request is needed to clear the events of an earlier restore.
    for skipped in range(0, len(events) or 1, PART_EVENTS):
        yield len(events), skipped, events[skipped : skipped + PART_EVENTS]


def _folders(cluster_id: str) -> tuple[str, str, str]:
    name = cluster_id or _UNKNOWN_CLUSTER
    return f"{FOLDER}/{name}", f"audit/{name}/calls", f"audit/{name}/restored"


async def _saved_events(
    destination: Destination, folder: str, listed: set[str]
) -> AsyncIterator[list[AuditEvent]]:
    """Read a folder of saved audit events, and yield each file's events. `listed` has the paths
    that a listing found, and the folder's index may name more.

    Raises `BackupDamaged` at the end if a file that the index names is unreadable. Without an
    index, every listed file must be readable.
    """
    index_path, read = f"{folder}/index", set[str]()
    for _ in range(_READS_MAX):  # A save may replace the last file in between.
        index = await _read(destination, index_path, _Index)
        named = {*index.full, index.last} - {""} if index else listed - {index_path}
        for path in sorted((listed | named) - read - {index_path}):
            if (events := await _read(destination, path, list[AuditEvent])) is not None:
                yield events
                read.add(path)
        if named <= read:
            return
    raise BackupDamaged(
        f"{min(named - read)} is missing or damaged, so erased data could return. To restore"
        f" without its records, delete it and {index_path}."
    )


def _encode(value: object) -> bytes:
    data = msgspec.msgpack.encode(value)
    return sha256(data).digest() + data


async def _read(destination: Destination, path: str, kind: type[T]) -> T | None:
    """Read and decode a file that begins with its SHA-256. None if it is missing or damaged."""
    data = await destination.get(path) or b""
    if sha256(data[32:]).digest() != data[:32]:
        return None
    return msgspec.msgpack.decode(data[32:], type=kind)
