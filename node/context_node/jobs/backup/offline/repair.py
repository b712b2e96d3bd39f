"""Salvages a shard's damaged or incomplete database, so that stopped nodes can be backed up.

Missing messages are fetched from the Postgres archive if possible. Messages and attachments that
cannot be recovered are replaced with placeholders, so that all seqs stay the same and reads do not
fail. Their contexts also lose their idempotency keys and past windows.
"""

from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable, Iterator
from contextlib import closing, suppress
from functools import partial
from hashlib import sha256
from typing import Any

import apsw
import msgspec
from msgspec.structs import replace

from context_node.cluster.replication.command_needs import (
    found_for,
    load_context,
    needs_stored_rows,
    resolve_references,
)
from context_node.jobs.backup.copies import ContextCopy, as_loaded, new_window
from context_node.jobs.backup.destination import Destination
from context_node.jobs.backup.errors import BackupRefused
from context_node.jobs.backup.file_objects import read_chunks
from context_node.jobs.backup.pages import FILE_PAGE_BYTES, FileQuery, encode_response
from context_node.jobs.backup.row_checks import message_id
from context_node.raft import EntryKind, LoggedEntry
from context_node.state.api.patched_metadata import PatchedRow
from context_node.state.api.results import CommandResult, ErrorResult
from context_node.state.shard.changes import Changes
from context_node.state.shard.commands import (
    NEWEST_RULES,
    Command,
    FinishLoad,
    NewerRevision,
    NoteArchived,
    OlderRevision,
    PreparedCommand,
    StoredMessage,
    check_rules,
    decode_command,
)
from context_node.state.shard.context import (
    SEQ_MASK,
    Context,
    ContextMeta,
    CopiedMessage,
    IdRow,
    read_meta,
    read_record,
    rowid,
)
from context_node.state.shard.erasures import all_redacted, redacted
from context_node.state.shard.file_state import CHUNK_BYTES, Upload, chunk_count
from context_node.state.shard.loads import Completion, LoadPart, LoadRows
from context_node.state.shard.preamble_changes import encode_preamble
from context_node.state.window.stored_items import encode_info, info_decoder
from context_node.storage.databases import tables
from context_node.storage.databases.files import CHUNK, OBJECT, decode_held
from context_node.storage.databases.packing import pack
from context_node.storage.databases.rows import (
    ContextRow,
    StateChanges,
    machine_record,
    read_machine,
    state_changes,
)
from context_node.storage.databases.state_store import StateStore
from context_node.storage.databases.tables import read_applied
from context_node.storage.disk import REAL_DISK
from context_node.storage.errors import StorageCorrupt
from context_node.storage.sqlite import connect
from context_windows.messages.file_stubs import find_stubs
from context_windows.messages.parts import TEXT, PartInfo, encode_json
from context_windows.window.extents import Extent, Unchanged, held_ranges
from context_windows.window.items import Info, timestamp
from context_windows.window.preambles import NO_PREAMBLE

ReadArchive = Callable[[str, int, int, int], Awaitable[list[StoredMessage]]]
"""A function that reads messages from Postgres: `await read(context_id, incarnation, first_seq,
last_seq)`. The incarnation number tells a context apart from deleted ones with the same id."""

LOST_TEXT = "[This message was lost.]"
LOST_FILE_TEXT = "[This file was lost.]"
LOST_TOKENS = 10

PAGE_MESSAGES = 100

_LOADED_TABLES = ("rewrites", "message_ids", "keys", "patched_metadata")

FLUSH_BYTES = 8 << 20
CONTEXTS_MAX = 1_000
"""Maximum number of contexts to keep in memory while a stopped node's Raft log is replayed. Beyond
it, all are written to the database and unloaded."""

NO_BUCKET = (
    "Files of this cluster are in object storage. Set CONTEXTSTORE_FILES_URL and its credentials"
    " as for the nodes."
)


class Replay:
    """Applies Raft log entries to a shard's database without a running node. Database failures
    raise `StorageError`."""

    def __init__(self, store: StateStore) -> None:
        self.machine = read_machine(store.applied(), store.policies())
        self._store = store
        self._index, self._term = store.applied().index, store.applied().term

    def run(self, entries: Iterable[LoggedEntry], *, rebuilt: Collection[str] = ()) -> None:
        """Replay Raft log entries on the shard's database.

        `rebuilt` holds the ids of contexts whose windows had to be rebuilt. Their logged writes are
        applied even if they expect the original window.

        Raises `BackupRefused` for an entry that needs another release, and `msgspec.DecodeError`
        for an unknown command.
        """
        for index, term, kind, data, _ in entries:
            self._index, self._term = index, term
            command = decode_command(data) if kind == EntryKind.NORMAL and data else None
            # Replaying the archiver's progress would only delete messages that the backup needs.
            if command is not None and not isinstance(command, NoteArchived):
                try:
                    check_rules(command)
                except (OlderRevision, NewerRevision) as error:
                    raise BackupRefused(
                        f"In shard {self._store.shard}, {error}. Run this command with the release"
                        " that wrote the data."
                    ) from None
                if isinstance(command, PreparedCommand) and command.context_id in rebuilt:
                    command = _for_any_window(command)
                self.apply(index, command)
        self.flush()

    def apply(self, index: int, command: Command) -> CommandResult:
        """Apply a command as if it were the log entry at `index`."""
        machine = self.machine
        if reads_rows := needs_stored_rows(command, machine):
            self.flush()
            command = resolve_references(command, self._context, self._store)
        found = found_for(command, machine, self._context, self._store)
        result, _ = machine.apply(index, command, found)
        is_full = (
            machine.changes.pending_bytes > FLUSH_BYTES or len(machine.contexts) > CONTEXTS_MAX
        )
        if is_full or reads_rows:
            self.flush()
        return result

    def flush(self) -> None:
        """Write all pending changes to the shard's database, and clear the in-memory cache of
        contexts."""
        conf_state = self._store.applied().conf_state
        self._store.flush(state_changes(self.machine, self._index, self._term, conf_state))
        self.machine.changes = Changes()
        self.machine.contexts.clear()

    def _context(self, context_id: str) -> Context | None:
        return self.machine.contexts.get(context_id) or load_context(
            context_id, self.machine, self._store, lambda at: partial(self._store.messages, at)
        )


class Repair:
    """Copies everything readable from a damaged shard database into a new one.

    Pass the digests of any attachments known to be lost as `lost_files`, then call `write`.
    Afterwards, `losses` has messages for the user about what could not be saved.
    """

    def __init__(
        self, old: StateStore, archive: ReadArchive | None, lost_files: Collection[bytes] = ()
    ) -> None:
        self.losses: list[str] = []
        self.rebuilt: list[str] = []
        """The ids of the contexts whose window had to be rebuilt, because it included a lost
        message or attachment."""
        self._old = old
        self._archive = archive
        self._lost_files = lost_files

    async def write(self, path: str) -> StateStore:
        """Create a shard database at `path` with everything that can be salvaged from the damaged
        one. Raises `StorageError` and `apsw.Error`."""
        with closing(StateStore(path, self._old.shard)) as new:
            new.flush(StateChanges(self._old.applied()))
        with (
            closing(connect(self._old.path, REAL_DISK)) as source,
            closing(connect(path, REAL_DISK)) as target,
            target,
        ):
            if not _copy_rows(source, target, "policies", "1"):
                self.losses.append(f"Shard {self._old.shard} has lost its copies of the policies.")
            if not _copy_rows(source, target, "audit", "1"):
                self.losses.append(f"Shard {self._old.shard} has lost records of erasures.")
            if not _copy_rows(source, target, "usage", "1"):
                self.losses.append(f"Shard {self._old.shard} has lost totals of token usage.")
            if not _copy_rows(source, target, "account_usage", "1"):
                self.losses.append(f"Shard {self._old.shard} has lost sums of accounts.")
            _copy_contents(source, target)
            uploads = machine_record(self._old.applied().machine).uploads
            lost_loads = [
                name for name, one in uploads.items() if not _copy_load(source, target, one.ordinal)
            ]
            broken = [
                row.ordinal
                for row in self._contexts()
                if not await self._copy_context(source, target, row)
            ]
            target.executemany(
                "DELETE FROM file_holders WHERE ordinal=?", [(ordinal,) for ordinal in broken]
            )
        new = StateStore(path, self._old.shard)
        replay = Replay(new)
        for name in lost_loads:
            load = replay.machine.uploads.pop(name)
            self.losses.append(f"{load.context_id} is missing: it was damaged while it was copied.")
        for ordinal in broken:
            row = self._old.context_by_ordinal(ordinal)
            assert row is not None
            await self._create_again(replay, row)
        replay.flush()
        return new

    def _contexts(self) -> Iterator[ContextRow]:
        unreadable = 0
        for ordinal in range(1, machine_record(self._old.applied().machine).next_ordinal):
            try:
                row = self._old.context_by_ordinal(ordinal)
            except StorageCorrupt:
                unreadable += 1
                continue
            if row is not None:
                yield row
        if unreadable:
            self.losses.append(
                f"Up to {unreadable:,} contexts of shard {self._old.shard} are missing: their"
                " records are damaged."
            )

    async def _copy_context(
        self, source: apsw.Connection, target: apsw.Connection, row: ContextRow
    ) -> bool:
        """Copy a context from a damaged database to `target`. Returns False if any of its rows or
        attached files cannot be recovered."""
        for table in (*_LOADED_TABLES, "preambles", "file_holders"):
            if not _copy_rows(source, target, table, f"ordinal={row.ordinal}"):
                return False
        async for seq, message in self._messages(row, read_meta(row.record)):
            if message is None or self._files_lost_by(message):
                return False
            packed = pack(message.body, message.info)
            target.execute(tables.PUT_MESSAGE, (rowid(row.ordinal, seq), packed))
        # The context's own row comes last, so that a context with losses does not exist yet.
        target.execute(tables.PUT_CONTEXT, row)
        return True

    async def _messages(
        self, row: ContextRow, meta: ContextMeta
    ) -> AsyncIterator[tuple[int, StoredMessage | None]]:
        """Yield each seq of a context with its message, from the database or else the archive. A
        lost message is None."""
        for low in range(1, meta.last_seq + 1, PAGE_MESSAGES):
            seqs = range(low, min(meta.last_seq + 1, low + PAGE_MESSAGES))
            found: dict[int, StoredMessage] = {}
            # One message at a time, so that a damaged row does not take its neighbours with it.
            for seq in seqs:
                with suppress(StorageCorrupt):
                    for one in self._old.messages(row.ordinal, [(seq, seq)]):
                        found[seq] = StoredMessage(*one)
            if len(found) < len(seqs) and self._archive is not None:
                archived = await self._archive(row.id, meta.incarnation, low, seqs[-1])
                # The archive may not have all erasures yet (H8).
                found = {
                    one.seq: one for one in all_redacted(archived, meta.history.erasures)
                } | found
            for seq in seqs:
                yield seq, found.get(seq)

    def _files_lost_by(self, message: StoredMessage) -> set[bytes]:
        files = info_decoder.decode(message.info).files if self._lost_files else ()
        return {file.digest for file in files if file.digest in self._lost_files}

    async def _create_again(self, replay: Replay, row: ContextRow) -> None:
        meta, window = read_record(row.record)
        held = {seq for low, high in held_ranges(window.extents) for seq in range(low, high + 1)}
        lost: set[int] = set()
        changed: set[int] = set()
        lost_files: set[bytes] = set()
        copy, page, parts = ContextCopy(), list[CopiedMessage](), 0
        # The later entries of the log name the context by its incarnation.
        apply = partial(replay.apply, meta.incarnation - replay.machine.restore.incarnation_base)

        def send() -> None:
            nonlocal parts
            parts += 1
            apply(LoadRows(0, LoadPart("repair", parts, [copy.messages(page)]), Upload(row.id)))
            page.clear()

        async for seq, message in self._messages(row, meta):
            if message is None:
                lost.add(seq)
            found = message or redacted(_placeholder(seq, meta), meta.history.erasures)
            if digests := self._files_lost_by(found):
                found = _without_files(found, digests)
                changed.add(seq)
                lost_files |= digests
            page.append(CopiedMessage(found.body, found.info, self._id_row(row, found)))
            if page[-1].id_row is None:
                meta.opened = [each for each in meta.opened if each.seq != seq]
            if len(page) == PAGE_MESSAGES:
                send()
        send()
        preamble, patched = NO_PREAMBLE, dict[int, PatchedRow]()
        with suppress(StorageCorrupt):
            preamble = self._old.preamble(row.ordinal)
        try:
            patched = self._old.patched_rows(row.ordinal, 1, meta.last_seq)
        except StorageCorrupt:
            self.losses.append(f"{row.id} has lost the patched metadata of its messages.")
        if gone := (lost | changed) & held:
            self.rebuilt.append(row.id)
            window = new_window(_without(window.extents, gone), meta.version, window.speakers)
            meta.opened = []
        # `find_lost` looks at the contents of its files later.
        end = as_loaded(copy.end(row.id, meta, window, encode_preamble(preamble)), 0)
        completion = Completion(end, tuple(patched.values()), is_rebuilt=bool(gone))
        result = apply(FinishLoad(row.id, 0, NEWEST_RULES, "repair", parts, completion))
        self.losses.append(_loss(row.id, lost, meta, result))
        self.losses += [f"{row.id} has lost the file {one.hex()}." for one in sorted(lost_files)]

    def _id_row(self, row: ContextRow, message: StoredMessage) -> IdRow | None:
        with suppress(StorageCorrupt):
            if (name := message_id(message.body)) is not None:
                return self._old.message_ids(row.ordinal, [name]).get(name)
        return None


async def read_file_page(
    connection: apsw.Connection, bucket: Destination | None, query: FileQuery
) -> bytes:
    """Read a piece of an attached file, to back up a node that is not running.

    Returns the encoded response that a running node would send for `query`. Raises `BackupError`.
    """
    statement = "SELECT record FROM file_holders WHERE ordinal=? AND digest=?"
    size = decode_held(connection.execute(statement, (query.ordinal, query.digest)).get).size_bytes
    stop = min(size, query.start + FILE_PAGE_BYTES)
    data = await _read_content(connection, bucket, query.digest, size, query.start, stop)
    return encode_response(read_applied(connection).index, data)


async def find_lost(connection: apsw.Connection, bucket: Destination | None) -> set[bytes]:
    """Verify every attachment in a shard's database, and return the digests of those that are
    damaged or missing. Raises `BackupError`."""
    lost = set()
    held: list[Any] = connection.execute(
        "SELECT digest, record FROM file_holders GROUP BY digest"
    ).fetchall()
    for digest, record in held:
        size = decode_held(record).size_bytes
        content = await _read_content(connection, bucket, digest, size, 0, size)
        if content is None or sha256(content).digest() != digest:
            lost.add(digest)
    return lost


def _copy_load(source: apsw.Connection, target: apsw.Connection, ordinal: int) -> bool:
    """Salvage a context whose fork or restore was unfinished when the node stopped. Replaying the
    Raft log may still complete it.

    Copies its rows from `source` to `target`, and returns False if any is damaged. `ordinal` is the
    context's database key.
    """
    span = f"row_id BETWEEN {rowid(ordinal, 0)} AND {rowid(ordinal, SEQ_MASK)}"
    return _copy_rows(source, target, "messages", span) and all(
        _copy_rows(source, target, table, f"ordinal={ordinal}") for table in _LOADED_TABLES
    )


def _copy_rows(source: apsw.Connection, target: apsw.Connection, table: str, where: str) -> bool:
    """Copy the matching rows of a table. Stops at the first damaged row, and then returns False."""
    try:
        row: tuple[Any, ...]
        for row in source.execute(f"SELECT * FROM {table} WHERE {where}"):
            target.execute(f"INSERT INTO {table} VALUES({','.join('?' * len(row))})", row)
    except apsw.CorruptError, apsw.IOError:
        return False
    return True


def _copy_contents(source: apsw.Connection, target: apsw.Connection) -> None:
    """Copy the message attachments that can still be read from a damaged database to `target`. For
    files kept in object storage, only the references are copied."""
    _copy_rows(source, target, "file_objects", "1")
    with suppress(apsw.CorruptError, apsw.IOError):
        for (number,) in source.execute("SELECT rowid FROM file_chunks"):
            _copy_rows(source, target, "file_chunks", f"rowid={number!r}")


def _placeholder(seq: int, meta: ContextMeta) -> StoredMessage:
    parent = meta.tree.parent(seq)
    body = {
        "seq": seq,
        **({} if parent == seq - 1 else {"parent": parent}),
        "role": "user",
        "parts": [{"type": "text", "text": LOST_TEXT}],
        "metadata": {"lost": True},
        "token_count": LOST_TOKENS,
        "inserted_at": timestamp(meta.created_at_ms),
    }
    info = Info("user", LOST_TOKENS, (PartInfo(TEXT, "text", LOST_TOKENS - 4),), 0)
    return StoredMessage(seq, encode_json(body), encode_info(info))


def _without_files(message: StoredMessage, digests: set[bytes]) -> StoredMessage:
    """Return a copy of a message in which the attachments with these digests are replaced by a note
    saying that the file was lost."""
    body, info = msgspec.json.decode(message.body), info_decoder.decode(message.info)
    parts, tokens = list(info.parts), info.tokens
    for position, part in enumerate(info.parts):
        stubs = find_stubs(encode_json(body["parts"][position]))
        if any(stub.digest in digests for _, stub in stubs):
            body["parts"][position] = {"type": "text", "text": LOST_FILE_TEXT}
            parts[position] = PartInfo(TEXT, "text", LOST_TOKENS)
            tokens += LOST_TOKENS - min(tokens, part.tokens)
    body.pop("source", None)  # It may have the files too, and no longer fits the parts.
    body["token_count"] = tokens
    files = tuple(file for file in info.files if file.digest not in digests)
    info = replace(info, parts=tuple(parts), tokens=tokens, files=files)
    return replace(message, body=encode_json(body), info=encode_info(info))


def _without(extents: list[Extent], lost: set[int]) -> list[Extent]:
    """Return a window's contents (`extents`) without the messages whose seqs are in `lost`."""
    kept: list[Extent] = []
    for extent in extents:
        if isinstance(extent, Unchanged):
            seqs = range(extent.first, extent.last + 1)
            kept += [Unchanged(seq, seq) for seq in seqs if seq not in lost]
        elif not any(first in lost for first, _ in held_ranges([extent])):
            kept.append(extent)
    return kept


def _loss(context_id: str, lost: set[int], meta: ContextMeta, result: object) -> str:
    if isinstance(result, ErrorResult):
        return f"{context_id} is missing: {result.message}"
    others = "its past windows and idempotency keys"
    if not lost:
        return f"{context_id} has lost {others}, and maybe message ids and instructions."
    why = "only in the archive" if max(lost) <= meta.archive.trimmed_seq else "damaged"
    return (
        f"{context_id} has lost {len(lost):,} of the messages {min(lost)} to {max(lost)} ({why}),"
        f" {others}."
    )


def _for_any_window(command: PreparedCommand) -> PreparedCommand:
    """Return a copy of a Raft command without its check that the context's window is unchanged.

    A repair may alter a damaged context's window. The check would then reject acknowledged writes
    when the Raft log is replayed.
    """
    if command.basis is None:
        return command
    return replace(command, basis=replace(command.basis, epoch=None, version=None))


async def _read_content(
    connection: apsw.Connection,
    bucket: Destination | None,
    digest: bytes,
    size: int,
    start: int,
    stop: int,
) -> bytes | None:
    """Read a byte range of a file from the database or object storage. None if any chunk is missing
    or corrupt."""
    numbers = range(start // CHUNK_BYTES, chunk_count(stop))
    chunks = [connection.execute(CHUNK, (digest, number)).get for number in numbers]
    if all(chunks):
        return b"".join(chunks)
    if (name := connection.execute(OBJECT, (digest,)).get) is None:
        return None
    if bucket is None:
        raise BackupRefused(NO_BUCKET)
    found = await read_chunks(bucket, name, digest, size, numbers)
    return None if found is None else b"".join(found)
