"""Works out what a Raft log command needs: how much storage it will use, and which data must be
read from the database before it can be applied."""

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any

from context_node.state.api.patched_metadata import PatchedRow
from context_node.state.api.results import CommandResult
from context_node.state.apply.rating_moves import replaces_owner
from context_node.state.apply.references import (
    Returning,
    has_references,
    referred,
    with_messages,
)
from context_node.state.apply.turns import with_draft
from context_node.state.shard.accounts import EraseUsage, RestoreUsage
from context_node.state.shard.audit import NoteCall, NoteSavedErasures, RestoreEvents
from context_node.state.shard.changes import NOTHING_FOUND, REWRITES_MAX, Changes, Found
from context_node.state.shard.cluster_state import ClusterCommand
from context_node.state.shard.commands import (
    AddMembers,
    AddSources,
    AppendMessages,
    BeginRun,
    BeginWithdrawal,
    CloseFork,
    Command,
    Compare,
    EndForkTasks,
    EndWithdrawals,
    EraseMember,
    EraseMessage,
    FailRun,
    FinishLoad,
    KeyUse,
    MergeUser,
    NoteArchived,
    PatchMessageMetadata,
    PatchOwn,
    PinMessage,
    PolicyCommand,
    Purge,
    PutConfig,
    RebuildWindow,
    RemoveMembers,
    ResetClock,
    ResetTimes,
    RewriteWindow,
    ShareContext,
    SwitchBranch,
    Tombstone,
    UseArchive,
    WithdrawQuotes,
    WithholdMessages,
    returning,
)
from context_node.state.shard.context import (
    BodyInfoRow,
    Context,
    IdRow,
    Rows,
    read_context,
    rowid,
)
from context_node.state.shard.file_state import EndUpload, FileCommand, MoveFile, StoreChunk
from context_node.state.shard.ledger import NoteUsage
from context_node.state.shard.loads import LoadCommand, LoadRows
from context_node.state.shard.message_ids import find_revision, known_rows
from context_node.state.shard.retention import ForgetKeys, WatchRetention
from context_node.state.shard.shard_state import ShardState
from context_node.storage.databases.rows import decode_result
from context_node.storage.databases.state_store import StateStore
from context_windows.window.ranges import Range

MakesRoom = (
    Tombstone
    | Purge
    | EraseMessage
    | NoteArchived
    | UseArchive
    | ClusterCommand
    | Compare
    | NoteCall
    | NoteUsage
    | EraseUsage
    | WatchRetention
    | ForgetKeys
    | ResetClock
    | ResetTimes
    | EndUpload
    | MoveFile
    | ShareContext
    | BeginWithdrawal
    | WithdrawQuotes
    | WithholdMessages
    | EndWithdrawals
    | CloseFork
    | AddSources
    | EndForkTasks
    | NoteSavedErasures
    | RemoveMembers
    | EraseMember
)
"""Commands that are accepted even on a full disk, because they free space or need almost none."""

WithoutContext = (
    PolicyCommand
    | ClusterCommand
    | LoadCommand
    | FileCommand
    | Compare
    | UseArchive
    | NoteCall
    | NoteUsage
    | EraseUsage
    | RestoreUsage
    | RestoreEvents
    | WatchRetention
    | ForgetKeys
    | ResetClock
    | BeginWithdrawal
    | EndWithdrawals
    | EndForkTasks
    | NoteSavedErasures
)
"""Log commands that do not target one existing context, such as changes to policies or to the
cluster."""

WithoutKey = (
    Tombstone
    | Purge
    | EraseMessage
    | PinMessage
    | BeginRun
    | FailRun
    | ResetTimes
    | ShareContext
    | WithdrawQuotes
    | WithholdMessages
    | CloseFork
    | AddSources
    | AddMembers
    | RemoveMembers
    | EraseMember
    | PatchOwn
    | MergeUser
)
"""The Raft log commands that act on one context and do not carry an idempotency key."""


WithText = (
    PatchMessageMetadata
    | SwitchBranch
    | AppendMessages
    | RewriteWindow
    | RebuildWindow
    | PinMessage
)
"""Commands that change a context and can carry message text. A late retry of one can put erased
text back into the Raft log, whose files must then be wiped again."""


def load_context(
    context_id: str, state: ShardState, store: StateStore, rows: Callable[[int], Rows]
) -> Context | None:
    """Load a context from the shard's database, and cache it in `state`. Returns None if it does
    not exist.

    `rows` takes the context's primary key, and returns a function that reads its messages.
    """
    row = store.context_by_id(context_id)
    if row is None or row.ordinal in state.changes.purged:
        return None
    context = read_context(context_id, row.ordinal, row.record, rows(row.ordinal))
    if context.meta.rows.preamble_revision:
        context.preamble = store.preamble(row.ordinal)
    if context.meta.rows.file_bytes:
        context.files = store.files.held(row.ordinal)
    state.contexts[context_id] = context
    return context


def needs_stored_rows(command: Command, state: ShardState) -> bool:
    """Return whether the shard's database must be fully up to date for this command to be applied.

    A replica normally buffers its changes in memory. Some commands, such as erasing an old message,
    work directly on database rows, so the buffer must be flushed before and after them.
    """
    # After a clock reset, a pending deletion of old idempotency keys would delete new ones too.
    if isinstance(command, EraseMessage | FinishLoad | ResetClock):
        return True
    if returning(command) and has_references(command):
        return True
    # The contexts of a backup are only in the database.
    is_closed = state.restore.is_running
    return is_closed and bool(state.changes.loaded) and not isinstance(command, LoadRows)


def resolve_references(
    command: Command, context_of: Callable[[str], Context | None], store: StateStore
) -> Command:
    """Load the stored messages that a Raft command refers to, and return the command with them
    filled in.

    Commands leave these messages out to keep the Raft log small. Raises `RowsGone` if one cannot be
    read.
    """
    if isinstance(command, Returning) and has_references(command):
        context = context_of(command.context_id)
        if context is not None:
            rows = partial(store.messages, context.ordinal)
            return with_messages(command, list(referred(command, context, rows)))
    return command


def found_for(
    command: Command,
    state: ShardState,
    context_of: Callable[[str], Context | None],
    store: StateStore,
) -> Found:
    """Fetch the stored data that is needed to apply `command`, such as an earlier result for its
    idempotency key.

    The affected contexts are also loaded into memory, by calling `context_of` with their ids.
    """
    key: KeyUse | None = None
    ids: list[str] = []
    if isinstance(command, AppendMessages):
        key = command.key
        ids = [message.id for message in with_draft(command) if message.id is not None]
    elif isinstance(command, EraseMessage):
        context_of(command.context_id)
        return Found(rows=AppliedRows(store, state.changes))
    elif isinstance(command, NoteArchived):
        for position in command.archived:
            context_of(position.context_id)
        return NOTHING_FOUND
    elif isinstance(command, EndUpload):
        context_of(command.context_id)
        return NOTHING_FOUND
    elif isinstance(command, LoadRows) and command.start is not None:
        context_of(command.start.context_id)
        return NOTHING_FOUND
    elif isinstance(command, WithoutContext):
        return NOTHING_FOUND
    elif not isinstance(command, WithoutKey):
        key = command.key
    context, known = context_of(command.context_id), None
    if context is not None and key is not None and key.key not in context.fresh_keys:
        known = store.key(context.ordinal, key.key)
    if isinstance(command, FinishLoad):
        return Found(known, rows=AppliedRows(store, state.changes))
    if context is not None and isinstance(command, PatchMessageMetadata):
        return Found(known, patched=store.patched_rows(context.ordinal, command.seq, command.seq))
    if context is not None and (
        isinstance(command, EraseMember | MergeUser) or replaces_owner(context.meta, command)
    ):
        return Found(known, patched=store.patched_rows(context.ordinal, 1, context.meta.last_seq))
    if context is None or (key is None and not ids):
        return NOTHING_FOUND
    return Found(known, store.message_ids(context.ordinal, ids) if ids else {})


def may_have_erased_text(command: Command, state: ShardState) -> bool:
    """Return whether a command that had no effect may still have put erased text into the Raft log.
    If so, the log's files must be wiped again.

    This happens, for example, when a client retries an append after the user has erased that
    message.
    """
    # `BeginWithdrawal` carries no text itself, but earlier appends may carry the erased text among
    # their candidates for recall.
    if isinstance(command, FinishLoad | BeginWithdrawal):
        return True
    if isinstance(command, AppendMessages) and command.recall and command.recall.shared:
        return True
    # The rows of a cancelled fork may contain erased text. So may a summary that arrives late
    # (below).
    if isinstance(command, LoadRows):
        return command.part.name.encode() not in state.uploads
    if not (isinstance(command, WithText) or (type(command) is PutConfig and command.head)):
        return False
    context = state.contexts.get(command.context_id)
    return context is not None and bool(context.meta.history.erasures)


def added_bytes(
    command: Command,
    command_bytes: int,
    state: ShardState,
    context_of: Callable[[str], Context | None],
    store: StateStore,
) -> int:
    """Estimate how many bytes a write would add to storage, so that storage limits can be enforced.
    `command_bytes` is the size of the encoded command.

    A retry of a completed write counts as 0, because it must succeed even when storage is full.
    Raises `IdempotencyConflict` if the idempotency key was used for a different request.
    """
    if isinstance(command, MakesRoom | LoadRows | FinishLoad):  # A fork counts its own rows.
        return 0
    if isinstance(command, StoreChunk):
        return command.size_bytes
    if not isinstance(command, WithoutContext | WithoutKey) and (
        context := context_of(command.context_id)
    ):
        found = found_for(command, state, context_of, store)
        if state.known_key(context, command.key, command.rules, found) is not None:
            return 0
        if isinstance(command, AppendMessages):
            rows = known_rows(context, command.messages, found)
            if all(
                (row := rows.get(message.id or "")) and find_revision(row, message.digest)
                for message in command.messages
            ):
                return 0
    if isinstance(command, AppendMessages):
        held = {} if (context := context_of(command.context_id)) is None else context.files
        sizes = {file.digest: file.size_bytes for one in command.messages for file in one.files}
        return command_bytes + sum(size for digest, size in sizes.items() if digest not in held)
    if isinstance(command, PutConfig):  # The history has the messages of a refill already.
        return command_bytes - sum([len(each.body + each.info) for each in returning(command)])
    return command_bytes


def id_rows(context: Context, ids: Sequence[str], store: StateStore) -> dict[str, IdRow]:
    """Find out which of these message ids exist in a context, and return what is stored about each,
    keyed by id. This includes recent messages that have not been written to the database yet."""
    fresh = {name: context.fresh_ids[name] for name in ids if name in context.fresh_ids}
    others = [name for name in ids if name not in fresh]
    return store.message_ids(context.ordinal, others) | fresh


class AppliedRows:
    """Reads a shard's database on behalf of the Raft command being applied. The results include
    that command's `changes`, which are not saved yet.

    The changes of all earlier commands must already be in the database. Methods raise
    `StorageError` if a read fails.
    """

    def __init__(self, store: StateStore, changes: Changes) -> None:
        self._store = store
        self._changes = changes

    def messages(self, ordinal: int, ranges: Iterable[Range]) -> list[BodyInfoRow]:
        changed = {at: (body, info) for at, body, info in self._changes.messages}
        return [
            (seq, *changed.get(rowid(ordinal, seq), (body, info)))
            for seq, body, info in self._store.messages(ordinal, ranges)
        ]

    def rewrites(self, ordinal: int, first: int, last: int) -> list[tuple[int, bytes]]:
        rows = self._store.query(
            "SELECT version, record FROM rewrites WHERE ordinal=? AND version BETWEEN ? AND ?"
            " ORDER BY version DESC LIMIT ?",
            (ordinal, first, last, REWRITES_MAX),
        )
        changed = [row[1:] for row in self._changes.rewrites if row[0] == ordinal]
        changed = [row for row in changed if first <= row[0] <= last]
        return sorted(dict(rows + changed).items())[-REWRITES_MAX:]

    def keys(self, ordinal: int) -> list[tuple[bytes, CommandResult]]:
        statement = "SELECT key, result FROM keys WHERE ordinal=? ORDER BY key"
        rows: list[Any] = self._store.query(statement, (ordinal,))
        return [(key, decode_result(result)) for key, result in rows]

    def patched(self, ordinal: int, seq: int) -> PatchedRow | None:
        changed = self._changes.patched.get(ordinal, {})
        return (self._store.patched_rows(ordinal, seq, seq) | changed).get(seq)
