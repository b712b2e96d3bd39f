"""Copies the sums of accounts into a backup, and prepares them for a restore.

A backup has the rows for quarters of an hour, in objects of one week each. The sums of a past week
change only with an erasure, so a later backup reuses their objects.
"""

from collections.abc import AsyncIterator, Iterable, Iterator, Sequence
from contextlib import closing
from hashlib import sha256
from itertools import batched
from typing import Final

import apsw
import msgspec
import zstandard

from context_node.control.placement.shard_ids import shard_for
from context_node.jobs.backup.destination import Destination
from context_node.jobs.backup.erasures import KnownErasures
from context_node.jobs.backup.format import Manifest, StoredObject
from context_node.jobs.backup.layers import Uploads, read_object
from context_node.jobs.backup.pages import ShardReader
from context_node.state.shard.accounts import DAY_QUARTERS, Counts, UsageRow
from context_node.storage.account_usage import decode_row, key_of

OBJECT_QUARTERS: Final = 7 * DAY_QUARTERS
OBJECT_ROWS_MAX: Final = 50_000

PART_ROWS: Final = 250
"""How many rows a restore sends in one request, which becomes one log entry."""

_decode = msgspec.msgpack.Decoder(list[UsageRow]).decode

_KEY: Final = "is_total, span, tenant, user, account, quarter, model"
_COUNTS: Final = ", ".join(Counts._fields)
_TABLE: Final = (
    f"CREATE TABLE sums(source, shard, {_KEY}, {_COUNTS}, PRIMARY KEY(shard, {_KEY}, source))"
    " WITHOUT ROWID"
)
_ADD: Final = (
    f"INSERT INTO sums VALUES({','.join('?' * (9 + len(Counts._fields)))})"
    f" ON CONFLICT DO UPDATE SET {', '.join(f'{n}={n}+excluded.{n}' for n in Counts._fields)}"
)
# With `max`, SQLite takes the other columns from the row that has the maximum.
_NEWEST: Final = f"SELECT {_KEY}, {_COUNTS}, max(source) FROM sums WHERE shard=? GROUP BY {_KEY}"


async def copy_usage(
    reader: ShardReader, uploads: Uploads, earlier: Sequence[StoredObject]
) -> list[StoredObject]:
    """Upload a shard's sums, except for the objects that an `earlier` backup has."""
    known, objects = {stored.sha256: stored for stored in earlier}, []
    async for rows in _weeks(reader):
        data = zstandard.compress(msgspec.msgpack.encode(rows))
        objects.append(known.get(sha256(data).hexdigest()) or await uploads.put(data))
    return objects


async def read_usage(destination: Destination, manifest: Manifest) -> AsyncIterator[list[UsageRow]]:
    """Yield a backup's sums, one object at a time. Raises `BackupError`."""
    for shard in manifest.shards:
        for stored in shard.usage:
            yield _decode(zstandard.decompress(await read_object(destination, stored)))


class RestoredUsage:
    """Gathers the sums for a restore in a temporary database. Call `close` at the end.

    Several old shards may have rows with the same key. They are added up here, so that a new shard
    gets each key once, and a request can be repeated.
    """

    def __init__(self, shards: int, known: KnownErasures) -> None:
        self.has_rows = False
        self._shards, self._known = shards, known
        self._database = apsw.Connection("")
        self._database.execute(_TABLE)

    def add(self, rows: Iterable[UsageRow], copied_at_ms: int, source: int = 0) -> None:
        """Add the rows that were not erased after their copy was made. Of the sources that have a
        key, only the one with the highest number counts."""
        values = []
        for row in rows:
            self.has_rows = True
            if not self._known.takes_usage(row, copied_at_ms):
                shard = shard_for(f"{row.tenant} {row.account} {row.user}", self._shards)
                values.append((source, shard, *key_of(row), *row.counts))
        with self._database:
            self._database.executemany(_ADD, values)

    async def add_backup(self, destination: Destination, manifest: Manifest) -> None:
        async for rows in read_usage(destination, manifest):
            self.add(rows, manifest.started_at_ms)

    def parts(self, *, clears: bool) -> Iterator[tuple[int, list[UsageRow], bool]]:
        """Yield the requests of the restore: (shard, rows, whether to clear the shard first)."""
        for shard in range(self._shards if self.has_rows else 0):
            if clears:
                yield shard, [], True
            with closing(self._database.execute(_NEWEST, (shard,))) as found:
                for rows in batched(found, PART_ROWS, strict=False):
                    yield shard, [decode_row(row[:-1]) for row in rows], False

    def close(self) -> None:
        self._database.close()


async def _weeks(reader: ShardReader) -> AsyncIterator[list[UsageRow]]:
    rows, first = list[UsageRow](), 0
    while page := await reader.usage(first):
        for row in page:
            is_next = rows and row.quarter // OBJECT_QUARTERS != rows[0].quarter // OBJECT_QUARTERS
            if is_next or len(rows) == OBJECT_ROWS_MAX:
                yield rows
                rows = []
            rows.append(row)
        first = page[-1].quarter + 1
    if rows:
        yield rows
