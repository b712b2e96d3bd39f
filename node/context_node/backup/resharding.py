"""Divides the contexts of a backup among the shards of another cluster.

    plan = await plan_restore(destination, manifest, shards=8)
    async for shard, part in plan.parts(): ...

A fork shares rows with its sources, and only within a shard. So a shard that gets a fork, but not
its source, gets one copy of the shared rows for all such forks.

Invariant: the parts depend only on the backup, the number of shards and `SPLIT_VERSION`. So a
repeated restore skips those that a shard has.
"""

from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator
from dataclasses import dataclass, field
from typing import Final

from msgspec.structs import replace

from context_node.backup.destination import Destination
from context_node.backup.erasures import KnownErasures
from context_node.backup.errors import BackupRefused
from context_node.backup.manifest import Manifest, ShardBackup
from context_node.backup.parts import Header, Part
from context_node.backup.reader import read_parts, read_policies
from context_node.contexts.api.backup_parts import BackupPart, Piece, PieceEnd
from context_node.contexts.shard.commands import PolicyRecord
from context_node.contexts.shard.context import RESTORING, read_meta
from context_node.contexts.shard.policies import policy_decoder
from context_node.replication.shards import shard_for

SPLIT_VERSION: Final = 1
"""Raise it when a change gives other parts for the same backup."""

PART_BYTES: Final = 512 << 10
"""A part ends with the piece that brings it to this size."""

WAITING_BYTES_MAX: Final = 32 << 20
"""Limit for the incomplete parts of all shards. With many shards, parts are smaller."""


@dataclass(slots=True)
class _Shared:
    """What the forks in one new shard need of a source: messages [first, last], and rewrites up to
    `version`."""

    first: int
    last: int
    version: int
    position: int = -1
    """See `PieceEnd.sources`. Known once the shard has the rows."""


_Sources = dict[int, dict[int, _Shared]]
"""Of one shard of the backup: by the ordinal of the source, and by new shard."""


@dataclass(slots=True)
class RestorePlan:
    """A backup that was read completely and found intact. Its memory grows only with the number of
    contexts that have forks."""

    destination: Destination
    manifest: Manifest
    shards: int
    policies: list[PolicyRecord]
    sources: list[_Sources] = field(default_factory=list)
    left_out: list[str] = field(default_factory=list)
    """Contexts that the backup has only in part: a restore from an archive was creating them."""
    erasures: dict[int, list[tuple[str, int]]] = field(default_factory=dict)
    """By new shard: (id, seq) of what was erased since the backup; seq 0 is the whole context."""
    copied_messages: int = 0
    """The number of messages that `parts` has given to a further shard, for forks."""
    read_messages: int = 0
    """The sum of the lengths of the histories that `parts` has read."""

    async def parts(
        self, part_bytes: int = PART_BYTES
    ) -> AsyncGenerator[tuple[int, BackupPart], None]:
        """The parts with their shards. The empty parts that end the restore come last. Raises
        `BackupError`."""
        backup, size = restore_id(self.manifest), min(part_bytes, WAITING_BYTES_MAX // self.shards)
        outboxes = [_Outbox(backup) for _ in range(self.shards)]
        for old, sources in zip(self.manifest.shards, self.sources, strict=True):
            async for shard in self._divide(old, sources, outboxes):
                if outboxes[shard].bytes >= size:
                    yield shard, outboxes[shard].take()
        for shard, outbox in enumerate(outboxes):
            if outbox.pieces:
                yield shard, outbox.take()
        for shard, outbox in enumerate(outboxes):
            yield shard, outbox.take()

    async def _divide(
        self, old: ShardBackup, sources: _Sources, outboxes: list["_Outbox"]
    ) -> AsyncIterator[int]:
        """Add the rows of one old shard to the outboxes. Yields the shard of each that has
        grown."""
        route: _Route | None = None
        async for part in read_parts(self.destination, old):
            if part.header is not None:
                for shard in route.end(outboxes) if route else ():
                    yield shard
                route = _Route(part.ordinal, part.header, sources, self.shards)
            assert route is not None, "the first part of a context has its header"
            self.read_messages += route.count_read(part)
            for shard, piece in route.pieces(part):
                outboxes[shard].add(piece)
                self.copied_messages += len(piece.messages) if route.is_copy(shard) else 0
                yield shard
        for shard in route.end(outboxes) if route else ():
            yield shard


def restore_id(manifest: Manifest) -> str:
    """What the shards remember of the backup that they restore."""
    return f"{manifest.id}/{SPLIT_VERSION}"


def backup_id_in(restored: str) -> str:
    """The id of the backup in a `restore_id`."""
    return restored.partition("/")[0]


async def plan_restore(
    destination: Destination,
    manifest: Manifest,
    shards: int,
    on_progress: Callable[[int], None] = lambda _messages: None,
    known: KnownErasures | None = None,
) -> RestorePlan:
    """Read a whole backup, with all its hashes, and find the forks and what `known` erases. Raises
    `BackupError`."""
    plan = RestorePlan(destination, manifest, shards, await _newest_policies(destination, manifest))
    messages = 0
    for old in manifest.shards:
        sources: _Sources = {}
        plan.sources.append(sources)
        async for part in read_parts(destination, old):
            if part.missing:
                raise BackupRefused(f"Backup {manifest.name} lacks messages that were archived.")
            if part.header is None or (row := part.header.context) is None:
                continue
            meta, first = read_meta(row.record), 1
            if meta.status == RESTORING:
                plan.left_out.append(row.id)
            elif known is not None:
                for seq in known.of(row.id, meta, manifest.cluster_id, manifest.started_at_ms):
                    plan.erasures.setdefault(shard_for(row.id, shards), []).append((row.id, seq))
            for source in meta.sources:
                by_shard = sources.setdefault(source.ordinal, {})
                shared = by_shard.setdefault(shard_for(row.id, shards), _Shared(first, 0, 0))
                shared.first = max(shared.first, first)
                shared.last = max(shared.last, source.last_seq)
                shared.version = max(shared.version, source.last_version)
                first = source.last_seq + 1
            messages += meta.last_seq
            on_progress(messages)
    return plan


async def _newest_policies(destination: Destination, manifest: Manifest) -> list[PolicyRecord]:
    """A shard's copy is newer than the original if the shard was read later, or if the system
    group did not survive."""
    policies = await read_policies(destination, manifest)
    rows = [row for group in (*policies.shards, policies.system) for row in group]
    newest = {row.name: row for row in sorted(rows, key=lambda row: row.generation)}
    return [policy_decoder.decode(row.record).record for _, row in sorted(newest.items())]


class _Outbox:
    """The next part of one shard."""

    def __init__(self, backup: str) -> None:
        self.pieces: list[Piece] = []
        self.bytes = 0
        self._backup = backup
        self._parts = self._ends = 0

    def add(self, piece: Piece) -> None:
        self.pieces.append(piece)
        self.bytes += piece.size_bytes()

    def end(self, end: PieceEnd) -> int:
        """Complete the present context. Returns its position in the shard."""
        if not self.pieces or self.pieces[-1].end is not None:
            self.add(Piece())
        self.pieces[-1] = replace(self.pieces[-1], end=end)
        self.bytes += len(end.record) + len(end.preamble)
        self._ends += 1
        return self._ends - 1

    def take(self) -> BackupPart:
        self._parts += 1
        part = BackupPart(self._backup, self._parts, self.pieces)
        self.pieces, self.bytes = [], 0
        return part


class _Route:
    """Where the rows of one context go: all to its own shard, and shared ones to those of its
    forks."""

    def __init__(self, ordinal: int, header: Header, sources: _Sources, shards: int) -> None:
        row = header.context
        self._header = header
        self._sources = sources
        self._forks = sources.get(ordinal, {})
        is_restored = row is not None and row.status != RESTORING
        self._own = shard_for(row.id, shards) if row is not None and is_restored else None
        self._read_seq = 0

    def is_copy(self, shard: int) -> bool:
        """Whether another shard has the rows that this one gets."""
        return shard != (next(iter(self._forks), None) if self._own is None else self._own)

    def count_read(self, part: Part) -> int:
        """By how many messages the part advances the context's history."""
        before = self._read_seq
        if self._own is not None and part.messages:
            self._read_seq = part.messages[-1][0]
        return self._read_seq - before

    def pieces(self, part: Part) -> Iterator[tuple[int, Piece]]:
        if self._own is not None:
            yield self._own, _piece(part)
        for shard, shared in self._forks.items():
            if shard != self._own:
                yield shard, _piece(_shared_rows(part, shared))

    def end(self, outboxes: list[_Outbox]) -> Iterator[int]:
        """Complete the context in its shards, and yield them."""
        for shard, shared in self._forks.items():
            if shard != self._own:
                shared.position = outboxes[shard].end(PieceEnd())
                yield shard
        if self._own is None or (row := self._header.context) is None:
            return
        forks = self._forks.get(self._own, _Shared(0, 0, 0))
        sources = read_meta(row.record).sources
        positions = tuple(self._sources[one.ordinal][self._own].position for one in sources)
        end = PieceEnd(
            row.id,
            row.record,
            self._header.preamble or b"",
            positions,
            forks.last,
            self._header.files,
        )
        forks.position = outboxes[self._own].end(end)
        yield self._own


def _piece(part: Part) -> Piece:
    first_seq = part.messages[0][0] if part.messages else 0
    messages = [packed for _, packed in part.messages]
    return Piece(
        first_seq,
        messages,
        part.message_ids,
        part.keys,
        [*part.rewrites],
        patched=part.patched,
        chunks=part.chunks,
    )


def _shared_rows(part: Part, shared: _Shared) -> Part:
    return Part(
        part.ordinal,
        messages=[row for row in part.messages if shared.first <= row[0] <= shared.last],
        message_ids=[row for row in part.message_ids if row[1] <= shared.last],
        rewrites=[row for row in part.rewrites if row.version <= shared.version],
    )
