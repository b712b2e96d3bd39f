"""Splits a backup into parts to send to each shard during a restore. The target cluster may have a
different number of shards than the original.

    plan = await plan_restore(destination, manifest, shards=8)
    async for shard, part in plan.parts(): ...

The split must be deterministic, because a resumed restore skips the parts that it has already sent.
If you change the algorithm, change `SPLIT_VERSION` too.
"""

from collections.abc import AsyncGenerator, AsyncIterator, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

import msgspec
import zstandard
from msgspec.structs import replace

from context_node.base.config.settings import HttpLimits
from context_node.control.placement.shard_ids import shard_for
from context_node.jobs.backup.copies import without_summaries
from context_node.jobs.backup.destination import Destination
from context_node.jobs.backup.erasures import KnownErasures
from context_node.jobs.backup.errors import BackupRefused
from context_node.jobs.backup.format import BackupBatch, Manifest
from context_node.jobs.backup.layers import read_batches, read_policies
from context_node.jobs.backup.usage_rows import read_usage
from context_node.state.shard.clock_resets import SKEW_MS
from context_node.state.shard.commands import PolicyRecord
from context_node.state.shard.context import read_meta
from context_node.state.shard.loads import (
    PART_MESSAGES_BYTES_MAX,
    ContextEnd,
    LoadPart,
    RowBatch,
)
from context_node.state.shard.policies import policy_decoder
from context_node.storage.databases.packing import unpacked_bytes

SPLIT_VERSION: Final = 2
"""The version of the algorithm that splits a backup into parts to upload during a restore. Increase
it whenever the split changes, or a resumed restore would skip the wrong parts."""

ARCHIVE_ALONE: Final = "archive"
"""Stands for the backup's id in the id of a restore that has no backup."""

PART_BYTES: Final = 512 << 10
"""How many bytes of backup data a restore collects before sending them to a shard in one request.
This is a threshold, so requests can be somewhat larger."""

WAITING_BYTES_MAX: Final = 32 << 20
"""Maximum bytes that a restore buffers while it collects rows into one request per shard. With many
shards, requests are made smaller to stay within it."""


REQUEST_BYTES_MAX: Final = HttpLimits().restore_bytes_max

DELETION: Final = -1
"""Stands in the place of a seq for a deletion whose public forks must be closed again."""

KEEPS_FORKS: Final = -2
"""Stands there for a purge that leaves the public forks public, from feature level 7 on."""

type Repeats = dict[int, list[tuple[str, int | str]]]


@dataclass(slots=True)
class RestorePlan:
    """A fully verified backup, ready to be restored into a cluster with `shards` shards."""

    destination: Destination
    manifest: Manifest
    shards: int
    policies: list[PolicyRecord]
    erasures: Repeats = field(default_factory=dict)
    """The data that users erased after the backup was made, which the restore must erase again.
    Maps each target shard to (context id, seq) pairs, where seq 0 means the whole context."""
    kept_forks: set[str] = field(default_factory=set)
    """The contexts among `erasures` whose purge has left their public forks public."""
    deletions: Repeats = field(default_factory=dict)
    """The contexts that were deleted during the backup, each with `DELETION`. The backup may have
    read their public forks before those were closed."""
    too_large: list[str] = field(default_factory=list)
    """The contexts that `parts` has yielded without their summaries."""
    read_messages: int = 0
    """Number of messages read from the backup so far, for the progress bar."""

    async def parts(
        self, part_bytes: int = PART_BYTES, target_ms: int | None = None
    ) -> AsyncGenerator[tuple[int, LoadPart]]:
        """Yield the requests that load the backup into the cluster, as (target shard, request).
        Each shard's last request is empty, which signals the end. Raises `BackupError`."""
        backup = restore_id(self.manifest, target_ms)
        size = min(part_bytes, WAITING_BYTES_MAX // self.shards)
        outboxes = [_Outbox(backup) for _ in range(self.shards)]
        async for shard, batch in self._batches():
            outbox = outboxes[shard]
            while (rest := outbox.add(batch)) is not None:
                yield shard, outbox.take()
                batch = rest
            if outbox.bytes >= size:
                yield shard, self._fitted(shard, outbox.take())
        for shard, outbox in enumerate(outboxes):
            if outbox.batches:
                yield shard, outbox.take()
        for shard, outbox in enumerate(outboxes):
            yield shard, outbox.take()

    def _fitted(self, shard: int, part: LoadPart) -> LoadPart:
        """Return a part that a request can carry. A large record is always the last in its part."""
        *others, last = part.batches
        if last.end is None or len(last.end.record) < REQUEST_BYTES_MAX // 2:
            return part
        if len(msgspec.msgpack.encode((shard, part))) <= REQUEST_BYTES_MAX:
            return part
        self.too_large.append(last.end.id)
        return replace(part, batches=[*others, replace(last, end=without_summaries(last.end))])

    async def _batches(self) -> AsyncIterator[tuple[int, RowBatch]]:
        """Yield the rows of all contexts in batches, each with its shard in the target cluster."""
        for old in self.manifest.shards:
            shard, end, batch = 0, None, None
            lost: dict[str, list[bytes]] = {}
            for file in old.corrupt_files:
                lost.setdefault(file.context_id, []).append(bytes.fromhex(file.sha256))
            async for rows in read_batches(self.destination, old):
                # Each batch is held back, because only the next header shows that it was its
                # context's last.
                if batch is not None:
                    yield shard, batch if rows.header is None else replace(batch, end=end)
                if (header := rows.header) is not None:
                    row, shard = header.context, shard_for(header.context.id, self.shards)
                    preamble, lost_files = header.preamble or b"", lost.get(row.id, [])
                    end = ContextEnd(row.id, row.record, preamble, header.files, lost_files)
                if end is not None and end.lost_files:
                    rows.chunks = [one for one in rows.chunks if one[0] not in end.lost_files]
                batch = _batch(rows)
                self.read_messages += len(batch.messages)
            if batch is not None:
                yield shard, replace(batch, end=end)


def restore_id(manifest: Manifest, target_ms: int | None = None) -> str:
    """Return the id for a restore of this backup. It is the same for every attempt, so that an
    interrupted restore can be resumed."""
    return restore_name(manifest.id, manifest.cluster_id, target_ms)


def restore_name(backup_id: str, cluster_id: str, target_ms: int | None) -> str:
    """The target time is part of the id, so that no restore is resumed with another."""
    target = "" if target_ms is None else f"@{target_ms}"
    return f"{backup_id}/{cluster_id}/{SPLIT_VERSION}{target}"


def backup_id_in(restored: str) -> str:
    """Extract the backup's id from the id of a restore, which has the form
    `BACKUP/CLUSTER/VERSION`."""
    return restored.partition("/")[0]


def cluster_id_in(restored: str) -> str:
    """Return the id of the cluster that a restored backup came from. `restored` has the form
    `BACKUP/CLUSTER/VERSION`."""
    return restored.partition("/")[2].partition("/")[0]


async def plan_restore(
    destination: Destination,
    manifest: Manifest,
    shards: int,
    on_progress: Callable[[int], None] = lambda _messages: None,
    known: KnownErasures | None = None,
    on_rows: Callable[[BackupBatch], None] = lambda _rows: None,
) -> RestorePlan:
    """Read and verify a whole backup, and plan its restore into a cluster with `shards` shards.

    `known` lists erased contexts and messages, which the restore must not bring back. `on_progress`
    receives the number of messages read so far, and `on_rows` each batch. Raises
    `BackupError`.
    """
    plan = RestorePlan(destination, manifest, shards, await _newest_policies(destination, manifest))
    messages = 0
    for old in manifest.shards:
        async for rows in read_batches(destination, old):
            if rows.missing:
                raise BackupRefused(f"Backup {manifest.name} lacks messages that were archived.")
            on_rows(rows)
            if rows.header is None:
                continue
            row = rows.header.context
            meta = read_meta(row.record)
            if known is not None:
                copy = row.id, meta, manifest.cluster_id, manifest.started_at_ms
                repeated: list[int | str] = [*known.of(*copy), *known.members_of(*copy)]
                if 0 in repeated and known.keeps_forks(*copy):
                    plan.kept_forks.add(row.id)
                for erased in repeated:
                    plan.erasures.setdefault(shard_for(row.id, shards), []).append((row.id, erased))
            is_recent = (meta.tombstoned_at_ms or 0) >= manifest.started_at_ms - SKEW_MS
            if is_recent and meta.ancestry.closed_forks:
                plan.deletions.setdefault(shard_for(row.id, shards), []).append((row.id, DELETION))
            messages += meta.last_seq
            on_progress(messages)
    async for _ in read_usage(destination, manifest):
        pass  # Reading checks the hashes.
    return plan


async def _newest_policies(destination: Destination, manifest: Manifest) -> list[PolicyRecord]:
    """Return the newest version of each named policy in a backup."""
    policies = await read_policies(destination, manifest)
    # A shard's copy can be newer than the original, if the shard was read later or the cluster's
    # metadata was lost.
    rows = [row for group in (*policies.shards, policies.system) for row in group]
    newest = {row.name: row for row in sorted(rows, key=lambda row: row.generation)}
    return [policy_decoder.decode(row.record).record for _, row in sorted(newest.items())]


class _Outbox:
    """A buffer for the rows that a restore will send to one shard in its next request."""

    def __init__(self, backup: str) -> None:
        self.batches: list[RowBatch] = []
        self.bytes = 0
        self._backup = backup
        self._parts = 0
        self._messages_bytes = 0

    def add(self, batch: RowBatch) -> RowBatch | None:
        """Buffer as many of the batch's rows as fit in one restore request. Returns the rows that
        did not fit, or None if all did."""
        for count, packed in enumerate(batch.messages):
            if self._messages_bytes > PART_MESSAGES_BYTES_MAX:
                self.batches.append(RowBatch(batch.first_seq, batch.messages[:count]))
                rest = batch.messages[count:]
                return replace(batch, first_seq=batch.first_seq + count, messages=rest)
            with suppress(zstandard.ZstdError):  # The node reports a damaged message.
                self._messages_bytes += unpacked_bytes(packed)
        self.batches.append(batch)
        self.bytes += batch.size_bytes()
        return None

    def take(self) -> LoadPart:
        self._parts += 1
        part = LoadPart(self._backup, self._parts, self.batches)
        self.batches, self.bytes, self._messages_bytes = [], 0, 0
        return part


def _batch(rows: BackupBatch) -> RowBatch:
    return RowBatch(
        first_seq=rows.messages[0][0] if rows.messages else 0,
        messages=[packed for _, packed in rows.messages],
        ids=rows.message_ids,
        keys=rows.keys,
        rewrites=[*rows.rewrites],
        patched=rows.patched,
        chunks=rows.chunks,
    )
