"""Reads and writes the archive, which is the copy of the chats in Postgres.

Invariants:

- A former Raft leader cannot write after its successor has. Each write records
  its Raft term in the table `fences` ("raises the fence"), and fails if a newer
  term is already there.
- Methods take a shard's own number. In Postgres it counts from the owner's first shard.
- An archived message changes only when a user erases it.
- A schema created by a newer release is never modified.
"""

import asyncio
import logging
import uuid
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from typing import Any

import asyncpg  # type: ignore[import-untyped]
import msgspec

from context_node import __version__
from context_node.jobs.archive import accounts, old_rows, owners, refills, view_comments, views
from context_node.jobs.archive import schema as sql
from context_node.jobs.archive.connections import Connector, open_pool, uri_errors
from context_node.jobs.archive.errors import (
    ArchiveError,
    Fenced,
    MessagesMissing,
    archive_errors,
    check_version,
)
from context_node.jobs.archive.rows import (
    ArchivedContext,
    ArchivedMessage,
    context_columns,
    erased_row,
    held_columns,
    joined_columns,
    listed_column,
    message_columns,
    patched_columns,
    read_erasures,
    read_messages,
    verified,
    with_digest,
)
from context_node.state.shard.accounts import ERASE_USAGE, UsageRow
from context_node.state.shard.audit import AuditEvent
from context_node.state.shard.commands import Archived, StoredMessage
from context_node.state.shard.erasures import erased_seqs
from context_node.state.shard.lineage import Lineage
from context_node.state.shard.old_rows import ERASE_OLD_ROWS, Shape, shape_of
from context_node.storage.databases.audit import NumberedEvent

logger = logging.getLogger("contextstore.archive")

CLOSE_S = 2.0

SILENT_S_MAX = 15.0
"""Seconds after which Postgres aborts an idle transaction. This frees the locks of a node that has
hung or lost power."""

ROWS_AT_ONCE = 100
"""Maximum number of messages per SQL statement when a large write is split up, so that other
asyncio tasks can run in between."""

ADVISORY_LOCK = 0x636F6E74
"""The key of the advisory lock that lets only one node at a time migrate the schema."""

_encode = msgspec.msgpack.Encoder().encode


@dataclass(frozen=True, slots=True)
class PostgresOptions:
    """How to reach Postgres."""

    dsn: str
    """A libpq connection URI. Its `sslmode` and `sslrootcert` decide how the server is verified."""
    schema: str = "contextstore"
    pool_max: int = 4
    """Maximum number of connections."""
    connect_timeout_s: float = 10.0
    command_timeout_s: float = 60.0


class Postgres:
    """Reads and writes one cluster's archive in Postgres. Call `open` first and `close` at the
    end."""

    def __init__(self, options: Callable[[], PostgresOptions]) -> None:
        """Create a client without connecting. The callback `options` supplies the connection
        settings on every `open`, so a new password needs no restart. The callback may raise
        `ArchiveError`."""
        self._options = options
        self._schema = self._cluster_id = ""
        self._first_shard = 0
        self._timeout_s = 0.0
        self._connector = Connector()
        self._pool: asyncpg.Pool[Any] | None = None
        self._likely_new: dict[int, tuple[int, str]] = {}
        """The shards whose last write to Postgres found no duplicate rows. Their next write tries a
        faster INSERT that assumes all rows are new.

        Each value is the last write's `(Raft term, Postgres transaction id)`, used to check that no
        other node has written since.
        """

    async def open(
        self,
        cluster_id: str,
        *,
        only_reads: bool = False,
        lineage: Lineage | None = None,
        now_ms: int = 0,
    ) -> str:
        """Connect to Postgres, check that the archive belongs to this cluster, and create or
        migrate its tables unless `only_reads` is set. With its `lineage` and the time, a cluster
        takes over the archive of the one that it replaces.

        Returns the archive's unique id. Raises `ArchiveError`, after which `open` may be called
        again.
        """
        await self.close()
        options = self._options()
        self._likely_new.clear()
        self._cluster_id = cluster_id
        self._schema = '"' + options.schema.replace('"', '""') + '"'
        self._timeout_s = options.command_timeout_s
        self._connector = Connector()
        with archive_errors(), uri_errors():
            self._pool = await open_pool(
                options.dsn,
                self._connector,
                options.pool_max,
                options.connect_timeout_s,
                self._timeout_s,
            )
            try:
                async with self._transaction() as connection:
                    if only_reads:
                        held = dict(await connection.fetch(self._sql(sql.META)))
                        if cluster_id not in owners.cluster_ids(held):
                            owners.check_claim(held, options.schema, cluster_id, None)
                        return str(held["archive_id"])
                    return await self._migrate(connection, options.schema, lineage, now_ms)
            except BaseException:
                await self.close()
                raise

    async def close(self) -> None:
        """Close all connections. Transactions that take longer than `CLOSE_S` are rolled back."""
        pool, self._pool = self._pool, None
        if pool is None:
            return
        try:
            async with asyncio.timeout(CLOSE_S):
                await pool.close()
        except TimeoutError, asyncpg.PostgresError, asyncpg.InterfaceError, OSError:
            pool.terminate()
            # The sockets are closed in the next turn of the loop.
            await asyncio.sleep(0)

    async def ping(self) -> None:
        """Check that Postgres responds and accepts the login. Raises `ArchiveError`."""
        with archive_errors():
            if self._pool is not None:
                # An open connection keeps working after a change of the password.
                await self._pool.expire_connections()
            async with self._connection() as connection:
                await connection.execute("SELECT 1")

    async def check_in(
        self,
        now_ms: int,
        shards: int,
        complete_ms: Mapping[int, int],
        lineage: Lineage | None = None,
    ) -> tuple[str, set[int]]:
        """Record that this cluster of `shards` shards runs, at which site, and up to which time
        some of them are archived.

        Returns the identity of the server, and the shards that were compared with it. The others
        may have lost commits. Raises `ArchiveError`.
        """
        async with self._statement() as connection:
            server = await connection.fetchval(self._sql(sql.SERVER))
            held = dict(await connection.fetch(self._sql(sql.META)))
            owner = held.get("cluster_id"), owners.first_shard(held)
            if owner != (self._cluster_id, self._first_shard):
                # The next `open` finds out what has happened.
                raise ArchiveError("foreign", "the schema is no longer this cluster's archive")
            compared = {
                int(key.removeprefix(owners.COMPARED))
                for key, value in held.items()
                if key.startswith(owners.COMPARED) and value == server
            }
            # Every node locks the same row first, so that two cannot deadlock.
            rows: dict[str, object] = {owners.SEEN: now_ms, owners.SHARDS: shards}
            if lineage is not None:
                rows |= owners.lineage_rows(lineage)
            for shard in compared & complete_ms.keys():
                rows[f"{owners.COMPLETE}{shard}"] = complete_ms[shard]
            values = [str(value) for value in rows.values()]
            await connection.execute(self._sql(sql.CHECK_IN), self._cluster_id, [*rows], values)
        return server, compared

    async def note_compared(self, shard: int, term: int, server: str) -> None:
        """Record that the server that `check_in` has named has all that a shard has confirmed."""
        async with self._fenced(shard, term) as (connection, _):
            await connection.execute(self._sql(sql.PUT_META), f"{owners.COMPARED}{shard}", server)

    async def behind(self, positions: Sequence[Archived]) -> dict[str, int]:
        """Return the contexts of which Postgres has less than these confirmed positions, each with
        the last seq that it has."""
        rows = [(one.context_id, one.incarnation, one.seq, one.revision) for one in positions]
        async with self._statement() as connection:
            return dict(await connection.fetch(self._sql(sql.BEHIND), *zip(*rows, strict=True)))

    async def purged(self, shard: int, purges: Sequence[tuple[str, int]]) -> list[tuple[str, int]]:
        """Return the contexts that Postgres has in spite of these purges, as (id, incarnation). A
        purge is (hash of the id, incarnation)."""
        columns = zip(*purges, strict=True)
        async with self._statement() as connection:
            rows = await connection.fetch(self._sql(sql.PURGED), self._number(shard), *columns)
        return [(context_id, incarnation) for context_id, incarnation in rows]

    async def refill(self, shard: int, term: int, trimmed: refills.Trimmed) -> bool:
        """Try to get a context's trimmed messages back from the rows of a cluster that had replaced
        this one, and return whether that has worked."""
        if not self._first_shard:
            return False
        async with self._fenced(shard, term) as (connection, _):
            numbers = self._number(shard), self._first_shard
            return await refills.refill(connection, self._schema, trimmed, *numbers)

    async def inherited_erasures(self, source_id: str, since_ms: int) -> list[AuditEvent]:
        """Return what the predecessors have erased since a time, for a cluster that was restored
        from `source_id`. Raises `ArchiveError`."""
        async with self._statement() as connection:
            held = dict(await connection.fetch(self._sql(sql.META)))
            whose = owners.SHARDS_PER_OWNER, owners.binding_turns(held, source_id)
            rows = await connection.fetch(self._sql(sql.INHERITED_ERASURES), *whose, since_ms)
        return read_erasures(rows)

    async def purge_inherited(self, shard: int, term: int, subjects: Sequence[str]) -> None:
        """Delete the predecessors' rows of purged contexts, given the hashes of their ids."""
        if not (self._first_shard and subjects):
            return
        async with self._statement() as connection:
            statement = self._sql(sql.PURGED_INHERITED)
            rows = await connection.fetch(statement, self._first_shard, subjects)
        await self.erase_old_rows(shard, term, [context_id for (context_id,) in rows])

    async def erase_old_rows(self, shard: int, term: int, context_ids: list[str]) -> None:
        """Delete the predecessors' rows of contexts. Raises `Fenced` or `ArchiveError`."""
        for first in range(0, len(context_ids), ROWS_AT_ONCE):
            some = context_ids[first : first + ROWS_AT_ONCE]
            async with self._fenced(shard, term) as (connection, _):
                await self._erase_inherited(connection, some, None)

    async def left_out(self, after: old_rows.RowKey) -> old_rows.LeftOutPage | None:
        """Return the next chats that only the predecessors have. Returns None if there are no
        predecessors, or if this cluster has yet to archive the chats that it has restored."""
        if not self._first_shard:
            return None
        async with self._statement() as connection:
            if not owners.complete_ms(dict(await connection.fetch(self._sql(sql.META)))):
                return None
            page = self._first_shard, *after, old_rows.EXPIRY_ROWS
            row = await connection.fetchrow(self._sql(old_rows.LEFT_OUT), *page)
            now_ms = await connection.fetchval(old_rows.NOW_MS)
        if row is None:
            return old_rows.LeftOutPage([], None, now_ms)
        last_id, last_incarnation, chats = row
        return old_rows.LeftOutPage(chats, (last_id, last_incarnation), now_ms)

    async def record(self, key: old_rows.RowKey) -> bytes | None:
        """Return a context's record, or None if it is gone or damaged."""
        async with self._statement() as connection:
            node_data = await connection.fetchval(self._sql(sql.RECORD), *key)
        return None if node_data is None else verified(node_data, *key)

    async def _erase_selected(self, shard: int, term: int, events: Sequence[AuditEvent]) -> None:
        """Delete the predecessors' rows that the `ERASE_OLD_ROWS` among these events select."""
        by_shape: dict[Shape, list[AuditEvent]] = {}
        for event in events:
            if self._first_shard and event.action == ERASE_OLD_ROWS:
                by_shape.setdefault(shape_of(event), []).append(event)
        for shape, alike in by_shape.items():
            async for context_ids in self._selected(shape, alike):
                await self.erase_old_rows(shard, term, context_ids)

    async def _selected(
        self, shape: Shape, events: Sequence[AuditEvent]
    ) -> AsyncIterator[list[str]]:
        subjects, times = [event.subject for event in events], [event.at_ms for event in events]
        wanted, after = (shape.prefix_length, shape.fields, subjects, times), old_rows.START
        while True:
            page = self._first_shard, *after, old_rows.SEARCHED_ROWS
            async with self._statement() as connection:
                row = await connection.fetchrow(self._sql(old_rows.SELECTED), *page, *wanted)
            if row is None:
                return
            last_id, last_incarnation, context_ids = row
            after = last_id, last_incarnation
            yield context_ids

    async def _migrate(
        self, connection: Any, schema: str, lineage: Lineage | None, now_ms: int
    ) -> str:
        """Create, migrate or take over the tables. Returns the archive's id."""
        cluster_id = self._cluster_id
        if (encoding := await connection.fetchval("SHOW server_encoding")) != "UTF8":
            raise ArchiveError(
                "encoding",
                f"the database has the encoding {encoding}, which cannot store every message:"
                " create one with ENCODING 'UTF8'",
            )
        await connection.execute("SELECT pg_advisory_xact_lock($1)", ADVISORY_LOCK)
        # Check first: `IF NOT EXISTS` needs the permission to create even for existing objects, and
        # the role may have lost it since.
        if not await connection.fetchval(sql.HAS_SCHEMA, schema):
            await connection.execute(self._sql(sql.MAKE_SCHEMA))
        if not await connection.fetchval(sql.HAS_META, schema):
            await connection.execute(self._sql(sql.MAKE_META))
        held = dict(await connection.fetch(self._sql(sql.META)))
        version = check_version(held, schema)
        if held.get("cluster_id", cluster_id) != cluster_id:
            held |= await self._take_over(connection, held, schema, lineage, now_ms)
        self._first_shard = owners.first_shard(held)
        for migration in sql.MIGRATIONS[version:]:
            await connection.execute(self._sql(migration))
        archive_id: str = held.get("archive_id") or uuid.uuid4().hex
        if version < len(sql.MIGRATIONS):
            meta = [
                ("cluster_id", cluster_id),
                ("version", str(len(sql.MIGRATIONS))),
                ("release", __version__),
                ("archive_id", archive_id),
            ]
            await connection.executemany(self._sql(sql.PUT_META), meta)
        if steps := views.STEPS[int(held.get("view_steps", 0)) :]:
            await connection.execute(self._sql("".join([*steps, *view_comments.statements()])))
            await connection.execute(self._sql(sql.PUT_META), "view_steps", str(len(views.STEPS)))
        return archive_id

    async def _take_over(
        self,
        connection: Any,
        held: Mapping[str, str],
        schema: str,
        lineage: Lineage | None,
        now_ms: int,
    ) -> dict[str, str]:
        """Make this cluster the archive's owner, and return the changed rows of `meta`. Raises
        `ArchiveError` if it may not be."""
        owners.check_claim(held, schema, self._cluster_id, lineage)
        assert lineage is not None
        written_ms = await connection.fetchval(self._sql(sql.NEWEST_WRITE_MS))
        owners.check_silence(held, schema, written_ms, now_ms)
        meta = owners.successor_rows(held, self._cluster_id, lineage, now_ms)
        await connection.execute(self._sql(sql.RETIRE_OWNER))
        await connection.executemany(self._sql(sql.PUT_META), meta.items())
        logger.info(
            "this cluster goes on with the archive of the lost cluster %s",
            held["cluster_id"],
            extra={"event": "archive_taken_over"},
        )
        return meta

    async def write(
        self,
        shard: int,
        term: int,
        messages: Sequence[ArchivedMessage],
        contexts: Sequence[ArchivedContext],
    ) -> None:
        """Write messages and the rows of their contexts in one transaction.

        Raises:
            Fenced: A leader with a newer Raft term than `term` has written for this shard.
            MessagesMissing: Postgres has lost earlier messages of these contexts.
            ArchiveError: Any other failure.
        """
        # Rows can exist already: from another leader, or from a batch whose commit was not
        # confirmed. Handling that costs Postgres an index look-up and a log record per row, and
        # each statement costs another round trip. So it is done only if rows are likely to exist.
        expected, raised_by = self._likely_new.pop(shard, (None, ""))
        if expected != term or not await self._add(shard, term, raised_by, messages, contexts):
            await self._put(shard, term, messages, contexts)

    async def _add(
        self,
        shard: int,
        term: int,
        raised_by: str,
        messages: Sequence[ArchivedMessage],
        contexts: Sequence[ArchivedContext],
    ) -> bool:
        """Try to archive new messages with a single SQL statement. Returns whether that worked. If
        not, nothing was written, and the caller must use the slower `_put`.

        `raised_by` is the Postgres transaction id of this node's previous write for the shard. It
        is used to check that no other node has written since.
        """
        joined = joined_columns(messages, contexts)
        # The single statement can only append messages in order. It cannot change older ones.
        if joined is None or any(one.patched or one.erasures for one in contexts):
            return False
        _, _, held, revisions = held_columns(contexts)
        own = context_columns(contexts, self._number(shard))
        columns = (*own, term, raised_by, held, *joined, revisions)
        async with self._statement() as connection:
            try:
                row = await connection.fetchrow(
                    self._sql(sql.ADD_BATCH), *columns, listed_column(contexts)
                )
            except asyncpg.UniqueViolationError:
                return False
        if row is None:
            return False
        if row["behind"]:
            raise MessagesMissing(dict(zip(row["behind"], row["has"], strict=True)))
        self._likely_new[shard] = term, row["raised_by"]
        return True

    async def _put(
        self,
        shard: int,
        term: int,
        messages: Sequence[ArchivedMessage],
        contexts: Sequence[ArchivedContext],
    ) -> None:
        """Write messages and their contexts to Postgres, even if some of the messages are already
        there. Used when the faster, single-statement insert (`_add`) is not possible."""
        found_existing = False
        async with self._fenced(shard, term) as (connection, raised_by):
            if behind := await connection.fetch(self._sql(sql.BEHIND), *held_columns(contexts)):
                raise MessagesMissing(dict(behind))
            # First, because rows that an earlier leader wrote must equal those of the batch.
            for context in contexts:
                await self._erase_messages(connection, context)
            for at in range(0, len(messages), ROWS_AT_ONCE):
                found_existing |= await self._put_messages(
                    connection, messages[at : at + ROWS_AT_ONCE]
                )
            if patched := patched_columns(contexts):
                await connection.execute(self._sql(sql.PUT_PATCHED), *patched)
            await connection.execute(
                self._sql(sql.PUT_CONTEXTS),
                *context_columns(contexts, self._number(shard)),
                listed_column(contexts),
            )
        if not found_existing:
            self._likely_new[shard] = term, raised_by

    async def _erase_messages(self, connection: Any, context: ArchivedContext) -> None:
        """Remove the content that users have erased from a context's messages in Postgres."""
        seqs = sorted({each.seq for each in context.erasures})
        if whole := erased_seqs(context.erasures):
            await self._erase_inherited(connection, [context.context_id], whole)
        for at in range(0, len(seqs), ROWS_AT_ONCE):
            # The messages are read back from Postgres, because the nodes may no longer store them.
            rows = await connection.fetch(
                self._sql(sql.SOME_MESSAGES),
                *(context.context_id, context.incarnation, seqs[at : at + ROWS_AT_ONCE]),
            )
            await connection.executemany(
                self._sql(sql.CHANGE_MESSAGE),
                [erased_row(context, seq, raw.encode(), data) for seq, raw, data in rows],
            )

    async def _put_messages(self, connection: Any, messages: Sequence[ArchivedMessage]) -> bool:
        """Insert the messages that the archive lacks, and return whether any were there already, as
        after a retry or a change of leader. Raises `ArchiveError` if an existing row has different
        content."""
        columns = message_columns(messages)
        done = await connection.execute(self._sql(sql.PUT_MESSAGES), *columns)
        if done == f"INSERT 0 {len(messages)}":
            return False
        # The context id, incarnation, seq and raw JSON of each message.
        asked = (columns[0], columns[1], columns[2], columns[6])
        if (seq := await connection.fetchval(self._sql(sql.DIFFERING), *asked)) is not None:
            raise ArchiveError(
                "differs",
                f"the archive and this cluster have different messages {seq} of a context: was the"
                " archive, or this node's data, restored from a copy? This shard is no longer"
                " archived or trimmed; set another archive_schema",
            )
        return True

    async def write_policies(
        self, shard: int, term: int, policies: Sequence[tuple[str, int, bytes]]
    ) -> None:
        """Write policies to the archive, each given as (name, version, encoded policy).

        Raises `Fenced` if a leader with a later Raft `term` has taken over, and `ArchiveError` on
        other failures.
        """
        async with self._fenced(shard, term) as (connection, _):
            rows = [(name, number, with_digest(data, name)) for name, number, data in policies]
            await connection.executemany(self._sql(sql.PUT_POLICY), rows)

    async def write_ledger(self, shard: int, term: int, rows: Sequence[Sequence[Any]]) -> None:
        """Write a shard's daily totals of token usage to Postgres. `rows` comes from the query
        `ledger.ROWS_OF_DAY`.

        Raises `Fenced` if the shard has a leader with a newer Raft `term`, and `ArchiveError` for
        other failures.
        """
        # Clients name the model, and Postgres cannot store U+0000.
        storable = [
            (self._number(shard), day, tenant, key_id, model.replace("\0", "\ufffd"), *rest)
            for day, tenant, key_id, model, *rest in rows
        ]
        async with self._fenced(shard, term) as (connection, _):
            await connection.executemany(self._sql(sql.PUT_LEDGER), storable)

    async def newest_usage(self, shard: int) -> int:
        """Return the last quarter of an hour for which a shard's accounts have rows, or 0."""
        async with self._statement() as connection:
            return int(await connection.fetchval(self._sql(accounts.NEWEST), self._number(shard)))

    async def write_usage(
        self, shard: int, term: int, rows: Sequence[UsageRow], whole: range | None = None
    ) -> None:
        """Write sums of accounts. If they are all rows of the quarters `whole`, any others of that
        time are deleted. Raises `Fenced` or `ArchiveError`."""
        number = self._number(shard)
        async with self._fenced(shard, term) as (connection, _):
            if whole is not None:
                kept = whole.start, whole.stop, [*map(accounts.key_hash, rows)]
                await connection.execute(self._sql(accounts.KEEP_ONLY), number, *kept)
            for first in range(0, len(rows), ROWS_AT_ONCE):
                some = accounts.columns(number, rows[first : first + ROWS_AT_ONCE])
                await connection.executemany(self._sql(accounts.PUT), some)

    async def last_erasure(self, shard: int) -> int:
        """Return how far a shard's audit log of erasures has been copied to Postgres: the number of
        the last copied entry, or 0. Raises `ArchiveError`."""
        async with self._statement() as connection:
            return int(await connection.fetchval(self._sql(sql.LAST_ERASURE), self._number(shard)))

    async def write_erasures(self, shard: int, term: int, events: Sequence[NumberedEvent]) -> None:
        """Record in the archive which contexts and messages were erased, so that a restore does not
        bring them back. This also deletes erased sums of accounts, and erased old rows.

        `term` is this leader's Raft term. Raises `Fenced` if a newer leader has taken over the
        shard, and `ArchiveError` for other failures.
        """
        # First, because an event is not repeated once the archive has it.
        await self._erase_selected(shard, term, [event for _, event in events])
        rows = [
            (number, one.at_ms, one.subject, one.seq, with_digest(_encode(one), one.subject))
            for number, one in events
        ]
        async with self._fenced(shard, term) as (connection, _):
            await connection.execute(
                self._sql(sql.PUT_ERASURES), self._number(shard), *zip(*rows, strict=True)
            )
            for event in [event for _, event in events if event.action == ERASE_USAGE]:
                named = self._number(shard), self._first_shard, event.target, event.subject
                for statement in accounts.ERASURES:
                    await connection.execute(self._sql(statement), *named)

    async def erase(self, shard: int, term: int, contexts: Sequence[tuple[str, int]]) -> None:
        """Delete contexts from the archive, with their messages and files.

        Each context is given as (id, incarnation), where the incarnation tells apart contexts that
        have reused an id. Raises `Fenced` if a leader with a later Raft `term` has taken over, and
        `ArchiveError` on other failures.
        """
        async with self._fenced(shard, term) as (connection, _):
            await self._delete(connection, self._number(shard), contexts)
            await self._erase_inherited(connection, [one[0] for one in contexts], None)

    async def _erase_inherited(
        self, connection: Any, context_ids: list[str], seqs: list[int] | None
    ) -> None:
        """Delete the predecessors' rows of purged contexts, or of one whose messages `seqs` were
        erased. Those rows go as a whole, because their windows may quote the messages."""
        if not self._first_shard:
            return
        rows = await connection.fetch(
            self._sql(sql.INHERITED), context_ids, self._first_shard, seqs
        )
        if rows:
            # Two shards could otherwise each leave a shared file for the other's context.
            await connection.execute(self._sql(sql.LOCK_INHERITED))
        for number in {number for number, _, _ in rows}:
            await self._delete(connection, number, [row[1:] for row in rows if row[0] == number])

    async def _delete(
        self, connection: Any, number: int, contexts: Sequence[tuple[str, int]]
    ) -> None:
        names, incarnations = [one[0] for one in contexts], [one[1] for one in contexts]
        for statement in (sql.ERASE_MESSAGES, sql.ERASE_PATCHED, sql.ERASE_CONTEXTS):
            await connection.execute(self._sql(statement), names, incarnations)
        await self._drop_files(connection, number, contexts, [])

    async def add_files(
        self, shard: int, term: int, context: tuple[str, int], sizes: Mapping[bytes, int]
    ) -> list[bytes]:
        """Record in Postgres which files are attached to a context. `sizes` maps each file's
        SHA-256 digest to its size in bytes.

        Returns the digests of the files whose content still has to be uploaded with `put_chunks`.
        Raises `Fenced` if a leader with a newer Raft term has taken over the shard, and
        `ArchiveError` for other failures.
        """
        async with self._fenced(shard, term) as (connection, _):
            statement = self._sql(sql.ADD_FILES)
            rows = await connection.fetch(
                statement, *context, [*sizes], [*sizes.values()], self._number(shard)
            )
        return [digest for (digest,) in rows]

    async def put_chunks(
        self, shard: int, term: int, chunks: Sequence[tuple[bytes, int, bytes]]
    ) -> None:
        """Upload chunks of attachments to Postgres, each as (file digest, chunk number, data).

        Raises `Fenced` if the shard has a leader with a newer Raft `term`, and `ArchiveError` for
        other failures.
        """
        async with self._fenced(shard, term) as (connection, _):
            rows = [(self._number(shard), *chunk) for chunk in chunks]
            await connection.executemany(self._sql(sql.PUT_CHUNK), rows)

    async def keep_files(
        self, shard: int, term: int, context: tuple[str, int], digests: Sequence[bytes]
    ) -> None:
        """Delete a context's attachments from Postgres, except those whose hashes are in `digests`.

        Raises `Fenced` if the shard has a leader with a newer Raft `term`, and `ArchiveError` for
        other failures.
        """
        async with self._fenced(shard, term) as (connection, _):
            await self._drop_files(connection, self._number(shard), [context], digests)

    async def _drop_files(
        self,
        connection: Any,
        number: int,
        contexts: Sequence[tuple[str, int]],
        kept: Sequence[bytes],
    ) -> None:
        names, incarnations = [one[0] for one in contexts], [one[1] for one in contexts]
        if rows := await connection.fetch(self._sql(sql.DROP_FILES), names, incarnations, kept):
            digests = [digest for (digest,) in rows]
            await connection.execute(self._sql(sql.DROP_CHUNKS), number, digests)

    async def read(
        self,
        context_id: str,
        incarnation: int,
        first: int,
        last: int,
        *,
        bytes_max: int,
        descending: bool = False,
    ) -> list[StoredMessage]:
        """Read a context's archived messages from seq `first` through `last`, stopping early once
        they add up to `bytes_max`. Raises `ArchiveError`."""
        statement = self._sql(sql.READ_DESCENDING if descending else sql.READ)
        async with self._statement() as connection:
            rows = await connection.fetch(
                statement, context_id, incarnation, first, last, bytes_max
            )
        found = read_messages(context_id, incarnation, rows)
        return [StoredMessage(seq, one.body, one.info) for seq, one in found.items()]

    def _number(self, shard: int) -> int:
        """Return a shard's number in Postgres."""
        return self._first_shard + shard

    def _sql(self, statement: str) -> str:
        """Insert the archive's schema name into an SQL statement."""
        return statement.format(schema=self._schema)

    @asynccontextmanager
    async def _fenced(self, shard: int, term: int) -> AsyncIterator[tuple[Any, str]]:
        """Begin a Postgres transaction for archiving a shard, and yield `(connection, transaction
        id)`.

        `term` is the caller's Raft term. Raises `Fenced` if a newer leader of the shard has already
        written to the archive, so that a former leader cannot overwrite its work.
        """
        with archive_errors():
            async with self._transaction() as connection:
                raised_by = await connection.fetchval(
                    self._sql(sql.RAISE_FENCE), self._number(shard), term
                )
                if raised_by is None:
                    raise Fenced(shard)
                yield connection, raised_by

    @asynccontextmanager
    async def _statement(self) -> AsyncIterator[Any]:
        """Yield a connection for running a single SQL statement with a timeout."""
        with archive_errors():
            async with self._connection() as connection:
                # A pooler shares sessions, so the timeout can only be set inside a transaction.
                if self._connector.has_pooler:
                    async with self._limited(connection):
                        yield connection
                else:
                    yield connection

    @asynccontextmanager
    async def _transaction(self) -> AsyncIterator[Any]:
        """Yield a connection inside a transaction, and commit when the block ends."""
        async with self._connection() as connection, self._limited(connection):
            yield connection

    @asynccontextmanager
    async def _limited(self, connection: Any) -> AsyncIterator[None]:
        """Run a transaction that Postgres aborts if it is too slow or stays idle.

        Without the idle limit, a node that lost power in a transaction would keep its locks until
        TCP gives up, by default for two hours.
        """
        silent_s = min(self._timeout_s, SILENT_S_MAX)
        await connection.execute(
            f"BEGIN; SET LOCAL statement_timeout = {round(1000 * self._timeout_s)};"
            f" SET LOCAL idle_in_transaction_session_timeout = {round(1000 * silent_s)}"
        )
        yield
        await connection.execute("COMMIT")

    @asynccontextmanager
    async def _connection(self) -> AsyncIterator[Any]:
        """Borrow a connection from the pool. If the block raises, the connection is closed at once,
        which rolls back its transaction without waiting for a server that may be down."""
        if self._pool is None:
            raise ArchiveError("closed", "the archive is not connected")
        async with self._pool.acquire(timeout=self._timeout_s) as connection:
            try:
                yield connection
            except BaseException:
                # If the connection has already ended, it is back in the pool and `terminate`
                # raises. That would hide the first error.
                with suppress(asyncpg.InterfaceError):
                    connection.terminate()
                raise
