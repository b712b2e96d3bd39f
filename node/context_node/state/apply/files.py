"""Applies the commands that upload files, and tracks which files are attached to which messages.

A file can be attached only after all of its content has been replicated through the Raft log.
"""

from collections.abc import Iterable, Sequence, Set

from context_node.state.api.errors import Unavailable
from context_node.state.api.results import Done
from context_node.state.shard.context import Context
from context_node.state.shard.file_state import (
    EndUpload,
    FileCommand,
    HeldFile,
    MoveFile,
    StoreChunk,
    Upload,
    chunk_count,
)
from context_node.state.shard.shard_state import CommandOutcome, Event, ShardState
from context_windows.window.items import FileRef

INTERRUPTED = "The upload of a file was interrupted, and nothing was written; retry."


def apply_file_command(state: ShardState, command: FileCommand) -> CommandOutcome:
    """Apply a command that stores a chunk of a file, ends an upload, or records a file's move to
    object storage. Raises `Unavailable` if a chunk belongs to an interrupted upload."""
    match command:
        case StoreChunk():
            _store_chunk(state, command)
        case EndUpload():
            return Done(), end_upload(state, command.upload)
        case MoveFile():
            state.changes.files.objects.append((command.digest, command.name))
            state.changes.files.released.add(command.digest)
    return Done(), None


def end_upload(state: ShardState, name: bytes) -> Event | None:
    """End the upload called `name`, and delete any of its data that no context uses. Returns a
    `discarded` event if anything was deleted, otherwise None."""
    upload = state.uploads.pop(name, None)
    if upload is None:
        return None
    context = state.contexts.get(upload.context_id)
    unused = upload.chunks.keys() - (() if context is None else context.files.keys())
    state.changes.files.released |= unused
    if upload.ordinal:
        state.changes.purged.append(upload.ordinal)
    return Event("discarded", "") if unused or upload.ordinal else None


def check_files(state: ShardState, context_id: str, files: Iterable[FileRef]) -> None:
    """Raise `Unavailable` if a file attached to a new message is missing. Each file must either be
    stored in the context already, or have been fully uploaded for it."""
    context = state.contexts.get(context_id)
    for file in files:
        if context is not None and file.digest in context.files:
            continue
        count = chunk_count(file.size_bytes)
        if not any(
            upload.context_id == context_id and upload.chunks.get(file.digest) == count
            for upload in state.uploads.values()
        ):
            raise Unavailable(INTERRUPTED, retry_after_s=1)


def add_files(state: ShardState, context: Context, seq: int, files: Iterable[FileRef]) -> None:
    """Record that message `seq` contains these files, which must have passed `check_files`."""
    for file in files:
        held = context.files.get(file.digest) or HeldFile(file.size_bytes, file.media_type, ())
        if seq not in held.seqs[-1:]:
            _hold(state, context, file.digest, held, (*held.seqs, seq))


def drop_files(
    state: ShardState, context: Context, seqs: Set[int], kept: Sequence[FileRef] = ()
) -> None:
    """Detach all files except `kept` from these messages. A file that is no longer attached to any
    message becomes eligible for deletion."""
    digests = {file.digest for file in kept}
    for digest, held in list(context.files.items()):
        if not seqs.isdisjoint(held.seqs) and digest not in digests:
            _hold(state, context, digest, held, tuple(seq for seq in held.seqs if seq not in seqs))


def _store_chunk(state: ShardState, command: StoreChunk) -> None:
    upload = state.uploads.get(command.upload) or Upload(command.context_id)
    arrived = upload.chunks.get(command.digest, 0)
    if command.number > arrived:
        raise Unavailable(INTERRUPTED, retry_after_s=1)
    state.uploads[command.upload] = upload
    # This chunk has arrived before.
    if command.number < arrived:
        return
    upload.chunks[command.digest] = arrived + 1
    state.changes.add_chunk(command.digest, command.number, command.data)
    if arrived + 1 == chunk_count(command.size_bytes):
        # Another replica may have deleted the object, if nothing held the file for a while.
        state.changes.files.objects.append((command.digest, None))


def _hold(
    state: ShardState, context: Context, digest: bytes, held: HeldFile, seqs: tuple[int, ...]
) -> None:
    """Record that a file is attached to exactly the messages in `seqs`. An empty `seqs` removes the
    file from the context.

    `digest` is the file's hash, and `held` gives its size and media type.
    """
    changes, key = state.changes.files, (context.ordinal, digest)
    context.meta.rows.file_changes += bool(seqs) != (digest in context.files)
    if seqs:
        context.meta.rows.file_bytes += 0 if digest in context.files else held.size_bytes
        context.files[digest] = changes.held[key] = HeldFile(held.size_bytes, held.media_type, seqs)
    else:
        context.meta.rows.file_bytes -= held.size_bytes
        del context.files[digest]
        changes.held[key] = None
        changes.released.add(digest)
