"""Saves a cluster's audit log next to its backups, so that erased data stays erased.

A backup may contain data that a user later erased. A restore reads the saved log, and erases that
data again.

The log is saved in three folders:

    erasures/CLUSTER/          erasures, which are kept forever
    audit/CLUSTER/calls/       administrative API calls
    audit/CLUSTER/restored/    events that were themselves restored from a backup

Two processes may save at once. At worst, some events are uploaded twice.
"""

import secrets
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from functools import partial
from hashlib import sha256
from typing import Final, NamedTuple

import msgspec

from context_node.cluster.replication.shards import SYSTEM_SHARD
from context_node.jobs.backup import clusters
from context_node.jobs.backup.destination import Destination
from context_node.jobs.backup.errors import BackupDamaged
from context_node.jobs.backup.pages import BackupInput, Origin, ShardReader
from context_node.state.shard.accounts import ERASE_USAGE, QUARTER_MS, Erased, UsageRow
from context_node.state.shard.audit import (
    ERASE_MEMBER,
    EVENTS_MAX,
    AuditEvent,
    member_hash,
    subject_hash,
)
from context_node.state.shard.context import ContextMeta
from context_node.state.shard.erasures import erased_seqs
from context_node.state.shard.lineage import Lineage
from context_node.state.shard.member_records import known_users
from context_node.storage.databases.audit import RESTORED, NumberedEvent

FOLDER: Final = "erasures"
FILE_EVENTS: Final = 10_000
"""The maximum number of events per file in the copy of the audit log that is kept next to the
backups."""

PART_EVENTS: Final = 250
"""Maximum number of audit events that a restore sends to the cluster in one request. Each request
becomes a single Raft log entry."""

_READS_MAX: Final = 5
_UNKNOWN_CLUSTER: Final = "unknown"


class _Index(msgspec.Struct):
    full: list[str] = []
    last: str = ""
    """The audit log is backed up as a series of files. This is the path of the one still being
    filled, or empty if there is none."""
    positions: dict[int, NumberedEvent] = {}
    """For each shard, the newest audit event already uploaded to the backup storage. The next
    upload continues after it."""


class ErasureRecord(NamedTuple):
    """One erasure of a context, a message or a member. The fields are those of `AuditEvent`."""

    cluster_id: str
    incarnation: int
    created_at_ms: int
    at_ms: int
    seq: int
    revision: int
    is_expiry: bool
    keeps_forks: bool


class KnownErasures:
    """A list of the contexts and messages that clusters have erased. A restore looks up each
    context here, so that data erased after the backup does not come back."""

    def __init__(self, until_ms: int | None = None) -> None:
        """With `until_ms`, later erasures are ignored."""
        self._until_ms = until_ms
        self._by_subject: dict[str, set[ErasureRecord]] = {}
        self._has_members = False
        self._usage: dict[str, set[tuple[str, int]]] = {}
        """For each subject whose sums were erased: under which prefix, and when."""
        self.used_clusters: set[str] = set()
        """The ids of the clusters whose audit logs show that some of the data being restored was
        erased. Those audit logs must be restored too."""

    def add(self, cluster_id: str, events: Iterable[AuditEvent]) -> None:
        for one in events:
            at_ms = max(one.at_ms, one.reached_ms + 1)
            if self._until_ms is not None and at_ms > self._until_ms:
                continue
            if one.action == ERASE_USAGE:
                self._usage.setdefault(one.subject, set()).add((one.target, at_ms))
                continue
            life = one.incarnation, one.created_at_ms
            is_expiry = one.actor.cause == "retention"
            record = ErasureRecord(
                cluster_id, *life, at_ms, one.seq, one.revision, is_expiry, one.keeps_forks
            )
            self._has_members |= one.action == ERASE_MEMBER
            self._by_subject.setdefault(one.subject, set()).add(record)

    def of(
        self, context_id: str, meta: ContextMeta, cluster_id: str, copied_at_ms: int = 0
    ) -> list[int]:
        """Return the sorted seqs of the messages to erase again when a context is restored. These
        were erased in the cluster, but are still in the backup or archive. `[0]` means the whole
        context.

        Args:
            meta: The context's state in the copy being restored.
            cluster_id: The cluster that made the copy.
            copied_at_ms: When the copy was made.
        """
        if not self._by_subject:
            return []
        found = self._repeated(subject_hash(context_id), meta, cluster_id, copied_at_ms)
        seqs = {record.seq for record in found}
        return [0] if 0 in seqs else sorted(seqs - set(erased_seqs(meta.history.erasures)))

    def keeps_forks(
        self, context_id: str, meta: ContextMeta, cluster_id: str, copied_at_ms: int = 0
    ) -> bool:
        """For a context that `of` finds purged: whether that has left its public forks public."""
        found = self._repeated(subject_hash(context_id), meta, cluster_id, copied_at_ms)
        return all(record.keeps_forks for record in found if not record.seq)

    def members_of(
        self, context_id: str, meta: ContextMeta, cluster_id: str, copied_at_ms: int = 0
    ) -> list[str]:
        """As `of`, for the present and former members whom the copy must lose."""
        return [
            user
            for user in (known_users(meta) if self._has_members else ())
            if self._repeated(member_hash(context_id, user), meta, cluster_id, copied_at_ms)
        ]

    def records_of(self, subject: str, meta: ContextMeta) -> list[ErasureRecord]:
        """Return the erasures of a subject that can concern this context, whatever their time."""
        # Ids can be reused, so the creation time must match.
        return [
            record
            for record in self._by_subject.get(subject, ())
            if record.created_at_ms == meta.created_at_ms and record.seq <= meta.last_seq
        ]

    def takes_usage(self, row: UsageRow, copied_at_ms: int) -> bool:
        """Whether a sum of an account or a user was erased after its copy was made."""
        if not self._usage:
            return False
        since_ms = max(copied_at_ms, row.quarter * QUARTER_MS)
        found = self.usage_erasures(row.tenant, None if row.is_total else row.user, row.account)
        return any(at_ms >= since_ms for _, at_ms in found)

    def usage_erasures(
        self, tenant: str, user: str | None, account: str
    ) -> Iterator[tuple[Erased, int]]:
        """Yield the erasures that concern a user's sums in an account, each with its time. A `user`
        of None means the account's total."""
        of_account = Erased(tenant, account=account)
        for prefix, at_ms in self._usage.get(of_account.subject, ()):
            if prefix == tenant:
                yield of_account, at_ms
        for named in () if user is None else (user, None):
            for prefix, at_ms in self._usage.get(Erased("", user=named).subject, ()):
                if tenant.startswith(prefix):
                    yield Erased(prefix, user=named), at_ms

    def _repeated(
        self, subject: str, meta: ContextMeta, cluster_id: str, copied_at_ms: int
    ) -> list[ErasureRecord]:
        """Return the erasures of a subject that the restore of this copy must repeat."""
        # The incarnation of a context from a backup is the time of its restore.
        since_ms = max(copied_at_ms, meta.updated_at_ms, meta.incarnation)

        def is_due(record: ErasureRecord) -> bool:
            # An erasure in the very context that was copied counts, unless a member is back since.
            if (record.cluster_id, record.incarnation) == (cluster_id, meta.incarnation):
                return not 0 < record.revision <= meta.revision
            # One from before or after a restore counts only if it is newer than the copy: that
            # restore has already repeated the older ones, or was told not to.
            return record.at_ms > since_ms

        found = [*filter(is_due, self.records_of(subject, meta))]
        self.used_clusters.update(record.cluster_id for record in found)
        return found


async def group_events(
    backup_input: BackupInput,
    shard: int,
    known: NumberedEvent | None = None,
    *,
    is_restored: bool = False,
) -> AsyncIterator[NumberedEvent]:
    """Yield the events in a shard's audit log, in order.

    Args:
        known: Resume after this event. If the shard no longer has it, start from the
            beginning.
        is_restored: Read the events that were restored from a backup, instead of those
            recorded by this cluster.
    """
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
    """Back up the new entries of the cluster's audit log, and return how many of them are erasures.

    A restore reads these entries to avoid bringing erased data back. `on_notice` receives messages
    for the user. Every backup begins with this, so it is also what keeps a copy out of its
    original's destination. Raises `BackupError`.
    """
    await clusters.enter(destination, origin.cluster_id, origin.lineage or Lineage())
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
    destination: Destination, known: KnownErasures, source_id: str, cluster_ids: Iterable[str] = ()
) -> None:
    """Read from backup storage which contexts and messages have been erased, and add them to
    `known`. A restore of the cluster `source_id` must not bring them back.

    Each cluster has its own folder. The folders of `cluster_ids` are read even if the storage's
    listing omits them. Raises `BackupError`.
    """
    listed: dict[str, set[str]] = {name: set() for name in cluster_ids if name}
    async for file in destination.files(FOLDER):
        listed.setdefault(file.path.split("/")[1], set()).add(file.path)
    # A copy cannot recognize its original's destination while that is empty.
    for cluster_id, lineage in (await clusters.read_lineages(destination)).items():
        if lineage.is_copy_of(source_id):
            listed.pop(cluster_id, None)
    for cluster_id, paths in listed.items():
        async for events in _saved_events(destination, f"{FOLDER}/{cluster_id}", paths):
            known.add(cluster_id, events)


async def missed_erasures(
    destination: Destination, origin: Origin
) -> AsyncIterator[list[AuditEvent]]:
    """Yield the erasures that a cluster's original has saved since the cluster's restore, if the
    cluster has replaced the original only later, and has not used the destination since.

    Raises `BackupError`.
    """
    lineage = origin.lineage or Lineage()
    restored = lineage.restored
    if restored is None or lineage.is_restoring or lineage.replaced_at_ms <= restored.at_ms:
        return
    recorded = (await clusters.read_lineages(destination)).get(origin.cluster_id, Lineage())
    if restored.cluster_id not in set(lineage.replaces).difference(recorded.replaces):
        return
    for cluster_id in lineage.replaces:
        folder = _folders(cluster_id)[0]
        paths = {file.path async for file in destination.files(folder)}
        async for events in _saved_events(destination, folder, paths):
            if later := [event for event in events if event.at_ms >= lineage.missed_since_ms]:
                yield later


async def load_trail(
    destination: Destination,
    cluster_ids: Iterable[str],
    target: BackupInput,
    shards: int,
    on_notice: Callable[[str], None],
) -> dict[int, list[AuditEvent]]:
    """Read the audit logs of the clusters `cluster_ids` from backup storage, in order to restore
    them into the cluster `target`.

    Returns `{shard: events to add}`, in chronological order, without the events that `target`
    recorded itself. Each list is cut to its last `EVENTS_MAX` events.

    A damaged file is reported to `on_notice` and skipped. Other failures raise `BackupError`.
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
    """Split audit events into chunks small enough for one restore request each. Yields (total
    number of events, offset of the chunk, chunk)."""
    # Even without events, one request is needed to clear the events of an earlier restore.
    for skipped in range(0, len(events) or 1, PART_EVENTS):
        yield len(events), skipped, events[skipped : skipped + PART_EVENTS]


def _folders(cluster_id: str) -> tuple[str, str, str]:
    name = cluster_id or _UNKNOWN_CLUSTER
    return f"{FOLDER}/{name}", f"audit/{name}/calls", f"audit/{name}/restored"


async def _saved_events(
    destination: Destination, folder: str, listed: set[str]
) -> AsyncIterator[list[AuditEvent]]:
    """Yield the audit events saved in a backup folder, one list per file. `listed` holds the paths
    that the caller has found in the folder, and the folder's index may name more.

    If a file that the index names is missing or damaged, `BackupDamaged` is raised after the others
    have been read. Without an index, every listed file must be readable.
    """
    index_path, read = f"{folder}/index", set[str]()
    for _ in range(_READS_MAX):  # A save may replace the last file in between.
        index = await _read(destination, index_path, _Index)
        # The index says which files are required. Without an index, all listed files are.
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


async def _read[T](destination: Destination, path: str, kind: type[T]) -> T | None:
    """Read and decode a file that begins with its SHA-256. None if it is missing or damaged."""
    data = await destination.get(path) or b""
    if sha256(data[32:]).digest() != data[:32]:
        return None
    return msgspec.msgpack.decode(data[32:], type=kind)
