"""Keeps the records of erasures in a destination, and finds those that a restore must repeat.

    erasures/CLUSTER/RANDOM    events with their SHA-256; never changed, and never pruned
    erasures/CLUSTER/index     the names of these files, and how far they go in each shard

A save replaces the last file by a longer one until that is full. Saves need no lock: each index is
complete in itself, so the loser of a race only makes the next save send some events again.
"""

import secrets
from collections.abc import AsyncIterator, Callable, Iterable
from hashlib import sha256
from typing import Final, TypeVar

import msgspec

from context_node.backup.destination import Destination
from context_node.backup.errors import BackupDamaged
from context_node.backup.pages import BackupInput, Origin, ShardReader
from context_node.contexts.shard.audit import AuditEvent, subject_hash
from context_node.contexts.shard.context import ContextMeta
from context_node.contexts.shard.erasures import erased_seqs
from context_node.storage.state.audit import NumberedEvent

FOLDER: Final = "erasures"
FILE_EVENTS: Final = 10_000
"""Number of events with which a file is full."""

_READS_MAX: Final = 5
_UNKNOWN_CLUSTER: Final = "unknown"

T = TypeVar("T")


class _Index(msgspec.Struct):
    full: list[str] = []
    last: str = ""
    """The file that is not full."""
    positions: dict[int, NumberedEvent] = {}
    """By shard: the newest event in the files."""


class KnownErasures:
    """Records from any number of sources and clusters."""

    def __init__(self) -> None:
        self._by_subject: dict[str, set[tuple[str, int, int, int, int]]] = {}

    def add(self, cluster_id: str, events: Iterable[AuditEvent]) -> None:
        for one in events:
            at_ms = max(one.at_ms, one.reached_ms + 1)
            record = cluster_id, one.incarnation, one.created_at_ms, at_ms, one.seq
            self._by_subject.setdefault(one.subject, set()).add(record)

    def of(
        self, context_id: str, meta: ContextMeta, cluster_id: str, copied_at_ms: int = 0
    ) -> list[int]:
        """The seqs to erase in a copy of a context, ascending; [0] if it is to be purged.

        Within the cluster of the copy, the incarnation distinguishes contexts with one id.
        Across a restore, the time of creation does. An erasure from before the copy does not count
        then: the restore in between has repeated it, or was told not to.
        """
        if not self._by_subject:
            return []
        # The incarnation of a context from a backup is the time of its restore.
        since_ms = max(copied_at_ms, meta.updated_at_ms, meta.incarnation)
        records = self._by_subject.get(subject_hash(context_id), ())
        seqs = {
            seq
            for cluster, incarnation, created_at_ms, at_ms, seq in records
            if created_at_ms == meta.created_at_ms
            and seq <= meta.last_seq
            and ((cluster, incarnation) == (cluster_id, meta.incarnation) or at_ms > since_ms)
        }
        return [0] if 0 in seqs else sorted(seqs - set(erased_seqs(meta.history.erasures)))


async def shard_erasures(
    backup_input: BackupInput, shard: int, known: NumberedEvent | None = None
) -> AsyncIterator[NumberedEvent]:
    """The records of a shard after `known`. All, if the shard does not have that one: it may have
    come from a volume snapshot."""
    reader = ShardReader(backup_input, shard)
    events = await reader.erasures(known.number if known else 1)
    if known is not None and events[:1] != [known]:
        known, events = None, await reader.erasures(1)
    while events:
        for one in events:
            if one != known:
                yield one
        events = await reader.erasures(events[-1].number + 1) if events != [known] else []


async def save_erasures(
    destination: Destination,
    backup_input: BackupInput,
    origin: Origin,
    on_notice: Callable[[str], None],
) -> int:
    """Add the cluster's new records to the destination. Returns their number. `on_notice` gets
    sentences for the user. Raises `BackupError`."""
    folder = f"{FOLDER}/{origin.cluster_id or _UNKNOWN_CLUSTER}"
    index = await _read(destination, f"{folder}/index", _Index) or _Index()
    events = await _read(destination, index.last, list[AuditEvent]) if index.last else []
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
        if replaced:
            await destination.delete(replaced)

    for shard in range(origin.shards):
        async for one in shard_erasures(backup_input, shard, index.positions.get(shard)):
            known = index.positions.get(shard)
            if (lost := one.number - (known.number if known else 0) - 1) > 0:
                on_notice(f"Shard {shard} has dropped {lost:,} records of erasures, unsaved.")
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
    """Add the records of all clusters in a destination to `known`. `cluster_ids` are also asked for
    by name, in case a listing omits them. Raises `BackupError`."""
    listed: dict[str, set[str]] = {name: set() for name in cluster_ids if name}
    async for file in destination.files(FOLDER):
        listed.setdefault(file.path.split("/")[1], set()).add(file.path)
    for cluster_id, paths in listed.items():
        index_path, read = f"{FOLDER}/{cluster_id}/index", set[str]()
        for _ in range(_READS_MAX):  # A save may replace the last file in between.
            index = await _read(destination, index_path, _Index)
            named = {*index.full, index.last} - {""} if index else paths - {index_path}
            for path in (paths | named) - read - {index_path}:
                if (events := await _read(destination, path, list[AuditEvent])) is not None:
                    known.add(cluster_id, events)
                    read.add(path)
            if named <= read:
                break
        else:
            raise BackupDamaged(
                f"{min(named - read)} is missing or damaged, so erased data could return. To"
                f" restore without its records, delete it and {index_path}."
            )


def _encode(value: object) -> bytes:
    data = msgspec.msgpack.encode(value)
    return sha256(data).digest() + data


async def _read(destination: Destination, path: str, kind: type[T]) -> T | None:
    """The value in a file; None if that is missing or damaged."""
    data = await destination.get(path) or b""
    if sha256(data[32:]).digest() != data[:32]:
        return None
    return msgspec.msgpack.decode(data[32:], type=kind)
