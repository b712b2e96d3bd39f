"""Brings the backup of one shard up to date: adds a layer with what has changed since its base."""

from collections import deque
from collections.abc import AsyncIterator
from hashlib import sha256
from typing import Final

from context_node.backup.errors import BackupFailed
from context_node.backup.layers import with_few_layers, without_contexts
from context_node.backup.manifest import ShardBackup
from context_node.backup.objects import LayerWriter, Uploads
from context_node.backup.pages import FILE_PAGE_BYTES, WANTS_MAX, Listing, RowsResponse, Want
from context_node.backup.parts import BackupBatch, BackupCursor
from context_node.backup.reader import merged_cursors
from context_node.backup.sources import ShardReader
from context_node.contexts.shard.file_state import HeldFile, split_chunks
from context_node.storage.state.rows import PolicyRow

RESTARTS_MAX: Final = 10
"""How often a context is read again because it has lost a file during the read."""

ROUNDS_MAX: Final = 3
"""How often a shard is copied while messages are erased. After that, a restore repeats the last of
these erasures from their records."""


class ShardCopy:
    """One shard during a backup. `base` is the shard in an earlier backup, finished or not."""

    def __init__(self, reader: ShardReader, base: ShardBackup, uploads: Uploads) -> None:
        self.contexts = self.messages = 0
        """Of the contexts that are done."""
        self.share = 0.0
        """How much is done, in [0, 1]."""
        self.missing = 0
        """The number of trimmed messages that the input could not provide."""
        self.policies: list[PolicyRow] = []
        """Its copies of the named policies, after `run`."""
        self._reader = reader
        self._uploads = uploads
        self._base = base
        self._writer = LayerWriter(uploads)
        self._gone: list[int] = []
        """Ordinals whose rows in the base are no longer valid."""
        self._replaced: list[int] = []
        """Those of them that have other rows in the new layer."""
        self._restarts = 0
        self._result: ShardBackup | None = None

    def state(self) -> ShardBackup:
        """The result after `run`. Before, what another backup can build on if this one stops."""
        if self._result is not None:
            return self._result
        layers = [*self._base.layers, list(self._writer.layer)]
        void = [*self._base.void, *self._replaced, *self._writer.cut]
        return ShardBackup([layer for layer in layers if layer], void=void)

    async def run(self) -> None:
        """Copy the shard. Raises `BackupDamaged` if the base is, and other `BackupError`s."""
        # An erasure changes rows that were read already. The next round reads only what changed.
        for _ in range(ROUNDS_MAX):
            if await self._round():
                return

    async def _round(self) -> bool:
        """Add one layer. Returns False if a message was erased during that time."""
        uploads = self._uploads
        if self._result is not None:
            self._base, self._result = self._result, None
            self._writer, self._gone, self._replaced = LayerWriter(uploads), [], []
            self.contexts = self.messages = 0
        self._base = ShardBackup(
            await without_contexts(uploads, self._base.layers, self._base.void)
        )
        start = await self._reader.state()
        # Later contexts are left out. So no id is there twice.
        below, after = start.next_ordinal, 0
        known = _KnownCursors(merged_cursors(uploads.destination, self._base.layers), self._gone)
        while listing := await self._reader.listing(after, below):
            await self._copy(listing, [await known.take(ordinal) for ordinal, _ in listing], below)
            after = listing[-1][0]
        await known.take(None)
        await self._writer.flush()
        layers = await without_contexts(uploads, self._base.layers, self._gone)
        layers = await with_few_layers(uploads, [*layers, self._writer.layer])
        end = await self._reader.state()
        self._result = ShardBackup(
            layers, self.contexts, self.messages, start.applied_index, end.clock_ms, end.archive_id
        )
        self.policies, self.share = end.policies, 1.0
        return end.erased_messages == start.erased_messages

    async def _copy(self, listing: Listing, cursors: list[BackupCursor | None], below: int) -> None:
        """Copy those of the listed contexts that differ from their cursors."""
        digests = dict(listing)
        pending = deque(
            Want(ordinal, cursor) for ordinal, cursor in zip(digests, cursors, strict=True)
        )
        changed = deque(
            want
            for want in pending
            if want.known is None or want.known.digest != digests[want.ordinal]
        )
        while changed:
            wants = [changed[position] for position in range(min(len(changed), WANTS_MAX))]
            responses = await self._reader.rows(wants)
            restarts = self._restarts
            for response in responses:
                want = changed.popleft()
                while (unchanged := pending.popleft()) is not want:
                    self._count(unchanged.known)
                self._count(await self._copy_context(want, response))
                self.share = want.ordinal / below
                if self._restarts != restarts:
                    break  # The other responses are older than the rows of this one.
        for unchanged in pending:
            self._count(unchanged.known)
        self.share = listing[-1][0] / below

    async def _copy_context(self, want: Want, response: RowsResponse) -> BackupCursor | None:
        """Write all batches of a context, from its first response. Returns None if it is gone."""
        ordinal, known = want.ordinal, want.known
        for _ in range(RESTARTS_MAX):
            cursor = None if response.batch is None else response.batch.cursor
            if cursor is not None and known is not None and cursor.digest == known.digest:
                return cursor
            if known is not None and not response.is_continuation:
                self._gone.append(ordinal)
                self._replaced += [] if cursor is None else [ordinal]
                known = None
            if cursor is None or await self._write(response, known):
                return cursor
            self._restarts += 1
            await self._discard(ordinal)
            (response,) = await self._reader.rows([Want(ordinal)])
        raise BackupFailed("A context keeps losing files; try again.")

    async def _write(self, response: RowsResponse, known: BackupCursor | None) -> bool:
        """Write this batch, the following ones, and the files that came after `known`. Returns
        False if their rows are gone."""
        header = None if response.batch is None else response.batch.header
        after = 0 if known is None else known.sealed_seq
        files = [one for one in (header.files if header else ()) if one[1].seqs[0] > after]
        while (batch := response.batch) is not None:
            if batch.missing and not await self._add_archived(batch):
                return False
            await self._writer.add(batch, is_last=response.remainder is None and not files)
            if response.remainder is None:
                return await self._add_files(batch.ordinal, files)
            (response,) = await self._reader.rows(
                [Want(batch.ordinal, remainder=response.remainder)]
            )
        return False

    async def _add_files(self, ordinal: int, files: list[tuple[bytes, HeldFile]]) -> bool:
        """Write the contents of files. Returns False if the context has lost one."""
        for digest, file in files:
            hashed = sha256()
            for start in range(0, file.size_bytes, FILE_PAGE_BYTES):
                data = await self._reader.file(ordinal, digest, start)
                if data is None:
                    return False
                hashed.update(data)
                is_end = start + FILE_PAGE_BYTES >= file.size_bytes
                if is_end and hashed.digest() != digest:
                    raise BackupFailed(f"The file {digest.hex()} does not match its hash.")
                batch = BackupBatch(ordinal, chunks=split_chunks(digest, start, data))
                await self._writer.add(batch, is_last=is_end and digest == files[-1][0])
        return True

    async def _add_archived(self, batch: BackupBatch) -> bool:
        """Write the messages of a batch, with those from the archive in between. Its other rows
        remain in it. Returns False if the context is gone."""
        hot, gaps, batch.messages, batch.missing = deque(batch.messages), batch.missing, [], []
        for first, last in gaps:
            while hot and hot[0][0] < first:
                batch.messages.append(hot.popleft())
            while first <= last:
                found = await self._reader.archived(batch.ordinal, first, last)
                if found is None:
                    return False
                if not found:
                    batch.missing.append((first, last))
                    self.missing += last - first + 1
                    break
                rows = [*batch.messages, *found]
                await self._writer.add(
                    BackupBatch(batch.ordinal, batch.header, rows, cursor=batch.cursor)
                )
                batch.header, batch.cursor, batch.messages = None, None, []
                first = found[-1][0] + 1
        batch.messages += hot
        return True

    async def _discard(self, ordinal: int) -> None:
        """Remove the batches of the newest context from the new layer."""
        await self._writer.flush(is_whole=False)
        layers = await without_contexts(self._uploads, [self._writer.layer], [ordinal])
        self._writer = LayerWriter(self._uploads, layers[0] if layers else [])

    def _count(self, cursor: BackupCursor | None) -> None:
        if cursor is not None:
            self.contexts += 1
            self.messages += cursor.messages


class _KnownCursors:
    """The cursors of a base, by ascending ordinal. It adds those that are passed over to `gone`."""

    def __init__(self, cursors: AsyncIterator[BackupCursor], gone: list[int]) -> None:
        self._cursors = cursors
        self._gone = gone
        self._next: BackupCursor | None = None

    async def take(self, ordinal: int | None) -> BackupCursor | None:
        """The cursor of a context, if there is one. None passes over all that are left."""
        while (cursor := self._next or await anext(self._cursors, None)) is not None:
            if ordinal is not None and cursor.ordinal > ordinal:
                self._next = cursor
                return None
            self._next = None
            if cursor.ordinal == ordinal:
                return cursor
            self._gone.append(cursor.ordinal)
        return None
