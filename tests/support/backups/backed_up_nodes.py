"""Backs up a node of the test's process, and reads its rows and those of a backup in one form."""

import os
from collections import defaultdict
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Any

from obstore.store import MemoryStore

from context_node.cluster.replication.shards import SYSTEM_SHARD
from context_node.jobs.backup.creation import Creation
from context_node.jobs.backup.destination import Destination
from context_node.jobs.backup.format import Manifest
from context_node.jobs.backup.layers import read_batches
from context_node.jobs.backup.pages import Query
from context_node.service.service import Service
from context_node.state.shard.context import read_meta
from context_node.storage.databases.packing import unpack
from context_node.storage.databases.rows import ContextRow
from support.nodes.in_process import NodeLife

Hook = Callable[[Query], Awaitable[None]]


def in_memory() -> Destination:
    return Destination(MemoryStore(), "memory")


def noise(size: int) -> str:
    """Text that compresses only to half of its size."""
    return os.urandom(size // 2).hex()


@dataclass
class NodeSource:
    """A node as a source. `before` runs before each query."""

    service: Service
    before: Hook | None = None
    read_bytes: int = 0

    async def ask(self, shard: int, query: Query, index_min: int | None) -> bytes:
        if self.before is not None:
            await self.before(query)
        response = await self.service.backups.backup_page(shard, query, index_min)
        self.read_bytes += len(response)
        return response


async def back_up(
    service: Service, destination: Destination, before: Hook | None = None, **options: Any
) -> Manifest:
    origin = await service.backups.backup_origin()
    return await Creation(destination, NodeSource(service, before), origin, **options).run()


@dataclass
class Rows:
    """The own rows of a context. `context` is None for a purged one whose rows forks share."""

    context: ContextRow | None = None
    preamble: bytes | None = None
    messages: dict[int, bytes] = field(default_factory=dict)
    ids: dict[bytes, tuple[Any, ...]] = field(default_factory=dict)
    keys: dict[bytes, tuple[Any, ...]] = field(default_factory=dict)
    rewrites: dict[int, bytes] = field(default_factory=dict)


AllRows = dict[tuple[int, int], Rows]
"""By shard and ordinal."""


async def backup_rows(destination: Destination, manifest: Manifest) -> AllRows:
    """The rows of a backup. Checks the order that `read_batches` promises."""
    found: AllRows = {}
    for number, shard in enumerate(manifest.shards):
        async for part in read_batches(destination, shard):
            key = number, part.ordinal
            if part.header is not None:
                assert not found or key > next(reversed(found))
                found[key] = Rows(part.header.context, part.header.preamble)
            assert key == next(reversed(found))
            rows = found[key]
            for seq, packed in part.messages:
                assert seq > next(reversed(rows.messages), 0)
                rows.messages[seq] = packed
            rows.ids.update({row[0]: tuple(row[1:]) for row in part.message_ids})
            rows.keys.update({row[0]: tuple(row[1:]) for row in part.keys})
            rows.rewrites.update(part.rewrites)
    return found


async def backup_texts(destination: Destination, manifest: Manifest) -> bytes:
    """All that a backup has of its contexts, with the messages decompressed."""
    texts = []
    for shard in manifest.shards:
        async for part in read_batches(destination, shard):
            texts += [repr(part).encode(), *(unpack(packed)[0] for _, packed in part.messages)]
    return b"".join(texts)


async def node_rows(life: NodeLife) -> AllRows:
    """The rows of a node, without forgotten keys and those that wait for their deletion."""
    await life.flush_all()
    found: AllRows = defaultdict(Rows)
    for replica in life.replicas:
        if (shard := replica.shard) == SYSTEM_SHARD:
            continue
        execute = replica.store._database.execute
        for row in replica.store.list_contexts(limit=10**9):
            found[shard, row.ordinal].context = row
        for ordinal, record in execute("SELECT * FROM preambles"):
            found[shard, ordinal].preamble = record
        for row_id, packed in execute("SELECT * FROM messages"):
            found[shard, row_id >> 32].messages[row_id & 0xFFFFFFFF] = packed
        for ordinal, name, *rest in execute("SELECT * FROM message_ids"):
            found[shard, ordinal].ids[name] = tuple(rest)
        for ordinal, name, *rest in execute("SELECT * FROM keys"):
            rows = found[shard, ordinal]
            if rows.context is not None and rest[0] >= read_meta(rows.context.record).keys.first:
                rows.keys[name] = tuple(rest)
        for ordinal, version, record in execute("SELECT * FROM rewrites"):
            found[shard, ordinal].rewrites[version] = record
    return dict(found)


def whole_contexts(rows: AllRows) -> dict[str, Rows]:
    """The contexts by id."""
    found = {own.context.id: own for own in rows.values() if own.context is not None}
    assert len(found) == len(rows)
    return found
