"""Converts a context's messages to database rows that a shard can bulk-load.

This is used to copy a chat, to repair one, or to restore one from the Postgres archive. Create one
`ContextCopy` per context, pass it the messages page by page, and then call its `end` method.
"""

from collections.abc import Iterable

from msgspec.structs import replace

from context_node.jobs.backup.row_checks import message_id
from context_node.state.shard.branches import Branch
from context_node.state.shard.context import (
    ArchivePosition,
    ContextMeta,
    CopiedMessage,
    KeyRange,
    Preview,
    WindowRecord,
    encode_record,
    read_record,
)
from context_node.state.shard.file_state import HeldFile, split_chunks
from context_node.state.shard.loads import ContextEnd, RowBatch
from context_node.state.window.stored_items import extents_upto, info_decoder
from context_node.storage.databases.packing import pack
from context_node.storage.databases.state_store import name_hash
from context_windows.window.extents import Extent, Summary
from context_windows.window.items import FileRef
from context_windows.window.window import Totals


class ContextCopy:
    """Converts a context's messages to database rows when the context is copied or restored. It
    also tallies the messages, their size and their attachments."""

    def __init__(self) -> None:
        self.last_seq = 0
        self.history_bytes = 0
        """The total size in bytes of the messages copied so far, as JSON."""
        self.files: dict[bytes, HeldFile] = {}
        self._new_files: list[FileRef] = []

    def messages(self, messages: Iterable[CopiedMessage]) -> RowBatch:
        """Convert a batch of messages to database rows for a new copy of a chat. Pass the batches
        in order, because this assigns consecutive seqs. Invalid data raises one of the exceptions
        in `MALFORMED`."""
        batch = RowBatch(self.last_seq + 1, [], [])
        for message in messages:
            body, info, row = message.body, message.info, message.id_row
            self.last_seq = seq = self.last_seq + 1
            self.history_bytes += len(body)
            batch.messages.append(pack(body, info))
            if row is not None:
                name = name_hash(message_id(body) or "")
                batch.ids.append((name, seq, row.version, row.estimate, row.digest))
            for file in info_decoder.decode(info).files:
                if (held := self.files.get(file.digest)) is None:
                    held = HeldFile(file.size_bytes, file.media_type, ())
                    self._new_files.append(file)
                self.files[file.digest] = replace(held, seqs=(*held.seqs, seq))
        return batch

    def take_new_files(self) -> list[FileRef]:
        """Return the attachments first seen since the previous call, so that the caller can copy
        their content along with the messages."""
        files, self._new_files = self._new_files, []
        return files

    def end(
        self, context_id: str, meta: ContextMeta, window: WindowRecord, preamble: bytes
    ) -> ContextEnd:
        """Build the last record of a context that is being restored or copied.

        It follows the messages, and holds the rest of the context: settings, window, list of
        attachments, and instructions and tools (`preamble`).
        """
        return ContextEnd(context_id, encode_record(meta, window), preamble, [*self.files.items()])

    def archived_end(
        self, context_id: str, meta: ContextMeta, window: WindowRecord, preamble: bytes
    ) -> ContextEnd:
        """Build the record that completes a context's restore from Postgres. It holds the settings,
        the window and the list of attachments.

        If Postgres lacks the newest messages, the restored context ends at the last archived one.
        """
        if meta.last_seq > (last_seq := self.last_seq):
            head, chosen = (
                Branch(branch.between(1, last_seq)).head
                for branch in (meta.branch, meta.chosen_branch)
            )
            meta = meta_upto(meta, last_seq, head)
            meta.tree = replace(meta.tree, chosen=None if chosen == head else chosen)
            window = new_window(
                extents_upto(window.extents, last_seq), meta.version, window.speakers
            )
        # The archive stores no idempotency keys, so the context begins without any.
        return self.end(context_id, replace(meta, keys=KeyRange()), window, preamble)


def chunks(digest: bytes, start: int, data: bytes) -> RowBatch:
    """Split a piece of an attached file into fixed-size database rows.

    `digest` is the file's hash. `start` is the offset of `data` in the file, and must be a multiple
    of `CHUNK_BYTES`.
    """
    return RowBatch(chunks=split_chunks(digest, start, data))


def as_loaded(end: ContextEnd, incarnation: int) -> ContextEnd:
    """Prepare a copied or restored context for storage as a new context that is not yet archived.

    `end` is the last record of the transfer, with the context's settings and window. `incarnation`
    is a number that tells the new context apart from deleted ones with the same id.
    """
    meta, window = read_record(end.record)
    meta.incarnation = incarnation
    if meta.turn is not None:
        meta.turn = meta.turn.as_copy()
    meta.rows.file_bytes = sum(file.size_bytes for file in dict(end.files).values())
    meta.rows.file_changes = max(meta.rows.file_changes, len(end.files))
    meta.archive = ArchivePosition()  # No archive of this cluster has the context yet.
    # The first load then computes the totals from the messages.
    window.closed = Totals()
    return replace(end, record=encode_record(meta, window))


def without_summaries(end: ContextEnd) -> ContextEnd:
    """Shrink a record that no request can carry. Before release 0.7, only the summaries had no
    limit of bytes, and the messages that they stand for are in the history."""
    meta, window = read_record(end.record)
    meta.window.tokens -= sum(each.tokens for each in window.extents if type(each) is Summary)
    extents = [extent for extent in window.extents if type(extent) is not Summary]
    window = new_window(extents, meta.version, window.speakers)
    return replace(end, record=encode_record(meta, window))


def meta_upto(meta: ContextMeta, last_seq: int, head: int) -> ContextMeta:
    """Return a copy of a context's state, cut off after message `last_seq`.

    `head` is the seq of the message that the next append will follow. It can differ from
    `last_seq`, for example if the user has undone an edit.
    """
    new = meta.copy()
    new.last_seq, new.opened, new.turn = last_seq, [], None
    new.prompts = ()  # The copy may lack the past windows that have them.
    new.tree = meta.tree.up_to(last_seq, head, meta.version)
    history = new.history
    history.prompt_seq = min(history.prompt_seq, head)
    history.recounted_seq = min(history.recounted_seq, last_seq)
    history.copied_seq = min(history.copied_seq, last_seq)
    history.grown_seq = min(history.grown_seq, last_seq)
    history.overlapped_seq = min(history.overlapped_seq, last_seq)
    history.questions = tuple(each for each in history.questions if each[0] <= last_seq)
    history.erasures = tuple(each for each in history.erasures if each.seq <= last_seq)
    history.erased_version = min(history.erased_version, meta.version + 1)
    history.hiding = history.hiding and history.hiding.up_to(last_seq, meta.version + 1)
    history.provider_summaries = tuple(seq for seq in history.provider_summaries if seq <= last_seq)
    history.origins = history.origins and history.origins.up_to(last_seq)
    history.marked = tuple(mark for mark in history.marked if mark.seq <= last_seq)
    history.screening = history.screening.up_to(last_seq)
    if history.preview.seq not in meta.tree.branch(head):
        history.preview = Preview()
    history.title = history.title.up_to(last_seq)
    new.readers = meta.readers.up_to(last_seq)
    return new


def new_window(extents: list[Extent], version: int, speakers: int) -> WindowRecord:
    """Create a minimal window record for a context that is being copied or restored.

    It holds only a list of the window's contents (`extents`), its `speakers` and the context's
    `version`. All counters start at zero. The shard rebuilds the window when the copy is complete.
    """
    return WindowRecord(extents, 0, 0, 0, False, [], version, Totals(), b"", speakers=speakers)
