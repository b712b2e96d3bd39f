"""Copies a damaged or trimmed state database to a new one in which every history is complete.

Lost messages come from the archive if it has them. A context that still lacks a row is created
again as by a restore from an archive: with a placeholder for each lost message, so that all seqs
stay, and without its past windows and idempotency keys. So is a context with a lost file, which
would fail every read: a note takes the place of the part that had it.
"""

from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterator
from contextlib import closing, suppress
from typing import Any

import apsw
import msgspec
from msgspec.structs import replace

from context_node.backup.offline.replay import Replay
from context_node.contexts.api.requests import RestoredMessage, RestoreEnd
from context_node.contexts.api.results import ErrorResult
from context_node.contexts.apply.restore_checks import message_id
from context_node.contexts.shard.changes import rowid
from context_node.contexts.shard.commands import RestoreContext, Rules, StoredMessage
from context_node.contexts.shard.context import (
    RESTORING,
    ContextMeta,
    encode_record,
    read_meta,
    read_record,
)
from context_node.contexts.shard.erasures import all_left, left
from context_node.contexts.shard.file_state import Upload, chunk_count
from context_node.contexts.shard.sources import message_ranges
from context_node.contexts.window.extents import Extent, Unchanged, held_ranges
from context_node.contexts.window.items import Info, info_decoder, info_encoder, timestamp
from context_node.contexts.window.preambles import NO_PREAMBLE, encode_preamble
from context_node.messages.file_stubs import find_stubs
from context_node.messages.parts import TEXT, Mark, encode_json
from context_node.storage.disk import REAL_DISK
from context_node.storage.errors import StorageCorrupt
from context_node.storage.sqlite import connect
from context_node.storage.state import tables
from context_node.storage.state.mapping import machine_record
from context_node.storage.state.packing import pack
from context_node.storage.state.rows import ContextRow, StateChanges
from context_node.storage.state.state_store import StateStore

ReadArchive = Callable[[str, int, int, int], Awaitable[list[StoredMessage]]]
"""(id, incarnation, first, last): those of the messages [first, last] that the archive has."""

LOST_TEXT = "[This message was lost.]"
LOST_FILE_TEXT = "[This file was lost.]"
LOST_TOKENS = 10

PAGE_MESSAGES = 100
REBUILT_MESSAGES = 1_000
"""A window that has lost a message is rebuilt from this many of the newest."""


class Repair:
    """`losses` has a sentence for each context that is not as it was. `lost_files` are digests."""

    def __init__(
        self, old: StateStore, archive: ReadArchive | None, lost_files: Collection[bytes] = ()
    ) -> None:
        self.losses: list[str] = []
        self.rebuilt: list[str] = []
        """The ids of the contexts that have got a new window."""
        self._old = old
        self._archive = archive
        self._lost_files = lost_files
        self._copied: dict[int, int] = {}
        """By ordinal of a source: its messages up to here are in the new database."""
        self._owners: dict[int, bool] = {}
        """By ordinal: whether all its rows other than messages were copied."""

    async def write(self, path: str) -> StateStore:
        """Create the new database. Raises `StorageError` and `apsw.Error`."""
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
            _copy_contents(source, target)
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
            if row is not None and row.status != RESTORING:
                yield row
        if unreadable:
            self.losses.append(
                f"Up to {unreadable:,} contexts of shard {self._old.shard} are missing: their"
                " records are damaged."
            )

    async def _copy_context(
        self, source: apsw.Connection, target: apsw.Connection, row: ContextRow
    ) -> bool:
        """Returns False if a row is lost. Its other rows stay for its forks."""
        meta = read_meta(row.record)
        owners = [*(one.ordinal for one in meta.sources), row.ordinal]
        for owner in owners:
            if owner not in self._owners:
                self._owners[owner] = all(
                    _copy_rows(source, target, table, f"ordinal={owner}")
                    for table in ("rewrites", "message_ids")
                )
        is_whole = all(self._owners[owner] for owner in owners) and all(
            _copy_rows(source, target, table, f"ordinal={row.ordinal}")
            for table in ("preambles", "keys", "patched_metadata", "file_holders")
        )
        for owner, first, last in message_ranges(row.ordinal, meta.sources, 1, meta.last_seq):
            first = max(first, self._copied.get(owner, 0) + 1)
            async for seq, message in self._messages(row, meta, first, last):
                if message is None or self._files_lost_by(message):
                    return False
                packed = pack(message.body, message.info)
                target.execute(tables.PUT_MESSAGE, (rowid(owner, seq), packed))
                self._copied[owner] = seq
        if is_whole:
            target.execute(tables.PUT_CONTEXT, row)
            shares = [
                (at.ordinal, row.ordinal, at.last_seq, at.last_version) for at in meta.sources
            ]
            target.executemany(tables.PUT_SHARE, shares)
        return is_whole

    async def _messages(
        self, row: ContextRow, meta: ContextMeta, first: int, last: int
    ) -> AsyncIterator[tuple[int, StoredMessage | None]]:
        """The messages [first, last] of a context by seq; None for a lost one."""
        for low in range(first, last + 1, PAGE_MESSAGES):
            seqs = range(low, min(last + 1, low + PAGE_MESSAGES))
            found: dict[int, StoredMessage] = {}
            for seq in seqs:
                with suppress(StorageCorrupt):
                    for one in self._old.messages(row.ordinal, [(seq, seq)], meta.sources):
                        found[seq] = StoredMessage(*one)
            if len(found) < len(seqs) and self._archive is not None:
                archived = await self._archive(row.id, meta.incarnation, low, seqs[-1])
                # The archive may not have all erasures yet (H8).
                found = {one.seq: one for one in all_left(archived, meta.erasures)} | found
            for seq in seqs:
                yield seq, found.get(seq)

    def _files_lost_by(self, message: StoredMessage) -> set[bytes]:
        files = info_decoder.decode(message.info).files if self._lost_files else ()
        return {file.digest for file in files if file.digest in self._lost_files}

    async def _create_again(self, replay: Replay, row: ContextRow) -> None:
        meta, window = read_record(row.record)
        held = {seq for low, high in held_ranges(window.extents) for seq in range(low, high + 1)}
        newest = max(1, meta.last_seq - REBUILT_MESSAGES + 1)
        lost: set[int] = set()
        changed: set[int] = set()
        lost_files: set[bytes] = set()
        batch: list[RestoredMessage] = []

        def send(upto: int, end: RestoreEnd | None = None) -> object:
            first = upto - len(batch) + 1
            command = RestoreContext(row.id, 0, Rules(), "repair", first, tuple(batch), end)
            files = [file for one in batch for file in info_decoder.decode(one.info).files]
            # `files.find_lost` looks at their contents later.
            chunks = {file.digest: chunk_count(file.size_bytes) for file in files}
            replay.machine.uploads[b"repair"] = Upload(row.id, chunks)
            batch.clear()
            # The later entries of the log name the context by its incarnation.
            return replay.apply(meta.incarnation - replay.machine.restore.incarnation_base, command)

        async for seq, message in self._messages(row, meta, 1, meta.last_seq):
            if message is None:
                lost.add(seq)
            found = message or left(_placeholder(seq, meta), meta.erasures)
            if digests := self._files_lost_by(found):
                found = _without_files(found, digests)
                changed.add(seq)
                lost_files |= digests
            name = self._id_row(row, meta, found)
            if seq == meta.open_seq and name is None:
                meta.open_revision = None
            batch.append(
                RestoredMessage(found.body, found.info, name, seq in held or seq >= newest)
            )
            if len(batch) == PAGE_MESSAGES:
                send(seq)
        preamble = NO_PREAMBLE
        with suppress(StorageCorrupt):
            preamble = self._old.preamble(row.ordinal)
        end = RestoreEnd(b"", meta.last_seq, preamble=encode_preamble(preamble))
        try:
            patched = self._old.patched_rows(row.ordinal, 1, meta.last_seq)
            end = replace(end, patched=tuple(patched.values()))
        except StorageCorrupt:
            self.losses.append(f"{row.id} has lost the patched metadata of its messages.")
        if gone := (lost | changed) & held:
            self.rebuilt.append(row.id)
            # A restore rebuilds the window of a record that is ahead of its messages.
            end, meta.last_seq = replace(end, rebuild_from=newest), meta.last_seq + 1
            window.extents, window.stable_count = _without(window.extents, gone), 0
        result = send(end.last_seq, replace(end, record=encode_record(meta, window)))
        self.losses.append(_loss(row.id, lost, meta, result))
        self.losses += [f"{row.id} has lost the file {one.hex()}." for one in sorted(lost_files)]

    def _id_row(
        self, row: ContextRow, meta: ContextMeta, message: StoredMessage
    ) -> tuple[str, int, int, bytes] | None:
        with suppress(StorageCorrupt, KeyError):
            if (name := message_id(message.body)) is not None:
                found = self._old.message_ids(row.ordinal, [name], meta.sources)[name]
                return name, found.version, found.estimate, found.digest
        return None


def _copy_rows(source: apsw.Connection, target: apsw.Connection, table: str, where: str) -> bool:
    """Returns False if some rows are damaged."""
    try:
        row: tuple[Any, ...]
        for row in source.execute(f"SELECT * FROM {table} WHERE {where}"):
            target.execute(f"INSERT INTO {table} VALUES({','.join('?' * len(row))})", row)
    except (apsw.CorruptError, apsw.IOError):
        return False
    return True


def _copy_contents(source: apsw.Connection, target: apsw.Connection) -> None:
    """Copy all chunks and names of objects that can be read."""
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
    info = Info("user", LOST_TOKENS, (Mark(TEXT, "text", LOST_TOKENS - 4),), 0)
    return StoredMessage(seq, encode_json(body), info_encoder.encode(info))


def _without_files(message: StoredMessage, digests: set[bytes]) -> StoredMessage:
    """The message with a note in place of each part that has one of these files."""
    body, info = msgspec.json.decode(message.body), info_decoder.decode(message.info)
    marks, tokens = list(info.marks), info.tokens
    for position, mark in enumerate(info.marks):
        stubs = find_stubs(encode_json(body["parts"][position]))
        if any(stub.digest in digests for _, stub in stubs):
            body["parts"][position] = {"type": "text", "text": LOST_FILE_TEXT}
            marks[position] = Mark(TEXT, "text", LOST_TOKENS)
            tokens += LOST_TOKENS - min(tokens, mark.tokens)
    body.pop("source", None)  # It may have the files too, and no longer fits the parts.
    body["token_count"] = tokens
    files = tuple(file for file in info.files if file.digest not in digests)
    info = replace(info, marks=tuple(marks), tokens=tokens, files=files)
    return replace(message, body=encode_json(body), info=info_encoder.encode(info))


def _without(extents: list[Extent], lost: set[int]) -> list[Extent]:
    """The extents without those messages."""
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
    why = "only in the archive" if max(lost) <= meta.trimmed_seq else "damaged"
    return (
        f"{context_id} has lost {len(lost):,} of the messages {min(lost)} to {max(lost)} ({why}),"
        f" {others}."
    )
