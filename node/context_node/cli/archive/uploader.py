"""Uploads a context from the Postgres archive to a cluster.

The messages go in batches to limit memory use, and the settings and the window come last. The
cluster validates everything that it receives.
"""

import os
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Container, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from context_node.base.config.settings import HttpLimits
from context_node.cli.remote.client import context_path
from context_node.jobs.archive.reader import ArchivedContextRow, ArchiveReader
from context_node.jobs.backup.copies import ContextCopy, chunks, without_summaries
from context_node.jobs.backup.row_checks import MALFORMED
from context_node.state.api.patched_metadata import PatchedRow
from context_node.state.shard.context import (
    ContextMeta,
    CopiedMessage,
    WindowRecord,
    read_record,
    read_unsealed,
)
from context_node.state.shard.loads import Completion, LoadPart, RowBatch, name_within
from context_node.state.shard.member_records import known_users
from context_node.state.shard.rating_rows import only_of_members
from contextstore import AsyncStore

PART_BYTES = 512 * 1024
REQUEST_BYTES_MAX = HttpLimits().restore_bytes_max
MSGPACK = "application/msgpack"
_REPAIR = "Restore its rows from a backup, and run `contextstore archive restore --resume`."
_pack = msgspec.msgpack.Encoder().encode


class ContextFailed(Exception):
    """A context could not be restored. The message has the reason."""


class ArchivedRecord(NamedTuple):
    meta: ContextMeta
    window: WindowRecord
    unsealed: Sequence[CopiedMessage]


@dataclass(frozen=True, slots=True)
class Restorable:
    """An archived context that is ready to be restored. `last_seq` is the seq of the newest message
    that can be recovered."""

    row: ArchivedContextRow
    meta: ContextMeta
    window: WindowRecord
    last_seq: int
    unsealed: Mapping[int, CopiedMessage]
    """The unfinished end of an archived chat, by seq: an answer that was still streaming, and all
    messages after it. Postgres keeps these in the context's own row, because the messages table
    holds only final messages."""
    preamble: bytes = b""
    """The context's own instructions and tool definitions, serialized as the nodes store them."""
    replaced: Mapping[int, CopiedMessage] = field(default_factory=dict)
    """Messages that take the place of the archive's. This and the next fields are set for a context
    that was wound back to an earlier time."""
    patched: Sequence[PatchedRow] | None = None
    is_rebuilt: bool = False
    """Whether the cluster must rebuild the window from the newest messages."""

    @property
    def final_seq(self) -> int | None:
        """The seq after which the new cluster changes the history by itself, because it ends an
        answer that was under way. None if it changes nothing."""
        meta, turn = self.meta, self.meta.turn
        if turn is not None and turn.needs_worker:
            return min(self.last_seq, meta.sealed_seq, turn.first.seq)
        return min(self.last_seq, meta.sealed_seq) if meta.seals_at_ms else None


async def archived_record(archive: ArchiveReader, row: ArchivedContextRow) -> ArchivedRecord:
    """Decode a context's row. Raises `ContextFailed` if it is damaged, and `ArchiveError`."""
    record = await archive.record(row)
    if record is None:
        raise ContextFailed("Its row in the archive is damaged. Restore it from a backup.")
    try:
        return ArchivedRecord(*read_record(record), read_unsealed(record))
    except MALFORMED as error:
        raise ContextFailed(
            "Its record in the archive cannot be read; it may be of a newer version."
        ) from error


async def restorable(archive: ArchiveReader, row: ArchivedContextRow) -> Restorable:
    """Load an archived context's settings and window, and find the last message that can be
    restored. Raises `ContextFailed` if its data is damaged, and `ArchiveError` if Postgres cannot
    be read."""
    meta, window, unsealed = await archived_record(archive, row)
    preamble = await archive.preamble(row) if meta.rows.preamble_revision else b""
    if preamble is None:
        raise ContextFailed(
            "Its instructions and tools in the archive are damaged. Restore its row from a backup."
        )
    last_seq = row.archived_seq
    # An unfinished batch may have written messages beyond the recorded position.
    if meta.last_seq > last_seq:
        last_seq = await archive.last_contiguous_seq(row, meta.last_seq)
    # The messages in the record are usable only if no message before them is missing.
    if unsealed and last_seq >= meta.sealed_seq:
        rows = dict(enumerate(unsealed, meta.sealed_seq + 1))
        return Restorable(row, meta, window, meta.last_seq, rows, preamble)
    return Restorable(row, meta, window, last_seq, {}, preamble)


async def newest(
    rows: AsyncIterator[ArchivedContextRow], on_older: Callable[[], None] = lambda: None
) -> AsyncIterator[ArchivedContextRow]:
    """Yield only the newest archived context for each id. An id occurs twice if a context was
    deleted and created again, and the deletion never reached the archive."""
    last_id = ""
    async for row in rows:
        if row.id == last_id:
            on_older()
        else:
            last_id = row.id
            yield row


async def history_pages(
    archive: ArchiveReader, context: Restorable
) -> AsyncGenerator[tuple[int, list[CopiedMessage]]]:
    """Yield a context's messages in pages, each with its first seq. Raises `ContextFailed` if a
    message is missing or damaged, and `ArchiveError`."""
    first = 1
    while first <= context.last_seq:
        page = await _page(archive, context, first)
        yield first, [context.replaced.get(seq, one) for seq, one in enumerate(page, first)]
        first += len(page)


async def patched_rows(archive: ArchiveReader, context: Restorable) -> Sequence[PatchedRow]:
    """Return the patched metadata of a context's messages. Raises `ContextFailed` if it is damaged,
    and `ArchiveError`."""
    if context.patched is not None or not context.meta.rows.patched_revision:
        return context.patched or ()
    if (patched := await archive.patched(context.row.id, context.row.incarnation)) is None:
        raise ContextFailed(
            "The patched metadata of a message is damaged in the archive. Restore its row from a"
            " backup, or delete the row."
        )
    return patched


class Uploader:
    """Uploads archived contexts.

    Args:
        count: Receives the progress: messages that are done, messages that were sent, and bytes.
        say: Receives the warnings for the user.
        backup: The id of the running restore of a backup that the uploads are part of, if any.
    """

    def __init__(
        self,
        client: AsyncStore,
        archive: ArchiveReader,
        count: Callable[[int, int, int], None],
        say: Callable[[str], None],
        backup: str = "",
    ) -> None:
        self._client, self._archive, self._count, self._backup = client, archive, count, backup
        self._say = say

    async def upload(
        self, context: Restorable, erasures: list[int], policies: Container[str]
    ) -> bool:
        """Upload a context, and return whether the archive lacks its newest messages.

        `erasures` are the seqs to erase again, and `policies` the names of the restored policies.
        Raises `ContextFailed`, `ArchiveError` or `ContextStoreError`.
        """
        name = os.urandom(12).hex()
        part = LoadPart(name_within(self._backup, name) if self._backup else name, 1, [])
        copy = ContextCopy()
        try:
            async for batch in self._batches(context, copy):
                if part.batches:  # The last batch goes with the record.
                    await self._send(context.row.id, part, None)
                    part = LoadPart(part.name, part.number + 1, [])
                part.batches.append(batch)
            completion = await self._completion(context, copy, erasures, policies)
            is_cut = completion.is_rebuilt
            if is_too_large := len(_pack((part, completion))) > REQUEST_BYTES_MAX:
                end = without_summaries(completion.end)
                completion = replace(completion, end=end, is_rebuilt=True)
        except MALFORMED as error:
            raise ContextFailed("It cannot be read; it may be of a newer version.") from error
        await self._send(context.row.id, part, completion)
        if is_too_large:
            self._say(
                f"Warning: the summaries of {context.row.id} are too large to restore. Its window"
                " was rebuilt from its newest messages."
            )
        return is_cut

    async def _batches(self, context: Restorable, copy: ContextCopy) -> AsyncIterator[RowBatch]:
        """Yield a context's archived messages and files, in batches for upload to the cluster.

        `copy` converts the messages to the nodes' database rows. Raises `ContextFailed` if data is
        missing or damaged.
        """
        row = context.row
        if not context.last_seq:
            yield RowBatch()
        async for _, page in history_pages(self._archive, context):
            yield copy.messages(page)
            self._count(len(page), len(page), sum(len(message.body) for message in page))
            for file in copy.take_new_files():
                content = await self._archive.file(row.id, row.incarnation, file.digest)
                if content is None:
                    raise ContextFailed(
                        f"The file {file.digest.hex()} is missing or damaged in the archive."
                        f" {_REPAIR}"
                    )
                for start in range(0, len(content), PART_BYTES):
                    yield chunks(file.digest, start, content[start : start + PART_BYTES])
                self._count(0, 0, len(content))

    async def _completion(
        self, context: Restorable, copy: ContextCopy, erasures: list[int], policies: Container[str]
    ) -> Completion:
        row, meta = context.row, context.meta
        patched = await patched_rows(self._archive, context)
        if meta.config.policy.ref not in policies:
            meta.window.policy_generation = 0  # It matches no policy that was created since.
        end = copy.archived_end(row.id, meta, context.window, context.preamble)
        known = set(known_users(meta))  # The archive may have the ratings of an erased member.
        rows = tuple(only_of_members(row, known) for row in patched)
        is_rebuilt = context.is_rebuilt or meta.last_seq > copy.last_seq
        return Completion(end, rows, is_rebuilt, tuple(erasures))

    async def _send(self, context_id: str, part: LoadPart, completion: Completion | None) -> None:
        path = context_path(context_id) + "/restore"
        await self._client.request("POST", path, _pack((part, completion)), content_type=MSGPACK)


async def _page(archive: ArchiveReader, context: Restorable, first: int) -> list[CopiedMessage]:
    """Read a page of a context's messages from the archive, starting at seq `first`.

    Raises `ContextFailed` if a message is missing or damaged, and `ArchiveError` if the read
    fails.
    """
    row, last = context.row, context.last_seq - len(context.unsealed)
    if first > last:
        return [context.unsealed[first]]
    page = await archive.messages(row.id, row.incarnation, first, last, bytes_max=PART_BYTES)
    if damaged := [seq for seq, message in page.items() if not message.body]:
        raise ContextFailed(f"Message {damaged[0]} is damaged in the archive. {_REPAIR}")
    # The page ends at its first gap, which the next call then reports.
    whole = [page[seq] for expected, seq in enumerate(page, first) if seq == expected]
    if not whole:
        raise ContextFailed(
            f"The archive lacks message {first}, although it had confirmed it. {_REPAIR}"
        )
    return whole
