"""The checks that a Raft command must pass before it is applied. They raise `ApiError`, and never
change state.

Size checks limit the content that compaction cannot remove from a window, such as system messages.
Without them, a window could grow until every access took seconds.

Staleness checks refuse a command if its context changed while the leader was preparing it. The
leader then prepares the command again.
"""

from collections.abc import Sequence

from msgspec.structs import replace

from context_node.state.api.errors import (
    ContextTombstoned,
    MessageNotFound,
    Stale,
    Unprocessable,
    VersionConflict,
)
from context_node.state.shard.commands import AppendMessages, Basis, SwitchBranch
from context_node.state.shard.context import ACTIVE, Config, Context, ContextMeta
from context_windows.compaction.plan import WINDOW_BYTES_MAX
from context_windows.messages.parts import CALL, CALL_AND_RESULT, RESULT
from context_windows.preparation.prepared_messages import PreparedMessage
from context_windows.window.items import SYSTEM_ROLES
from context_windows.window.window import Window

# Replicas must agree on this value, which is part of revision 1 of the state machine.
WAITING_CALLS_MAX = 1_000
"""The maximum number of unanswered tool calls in a context. A call stays in the window until its
result arrives, so they could otherwise pile up without bound."""


def check_active(context: Context) -> None:
    """Raise `ContextTombstoned` if the context is deleted."""
    if context.meta.status != ACTIVE:
        raise ContextTombstoned(
            "This context is deleted and takes no writes; PUT it to revive it.", id=context.id
        )


def check_seq(meta: ContextMeta, seq: int, lowest: int = 1) -> None:
    """Raise `MessageNotFound` if the context has no message with this seq. `lowest` is the smallest
    seq to accept."""
    if not lowest <= seq <= meta.last_seq:
        raise MessageNotFound(
            f"There is no message {seq}; the newest is {meta.last_seq}.",
            seq=seq,
            last_seq=meta.last_seq,
        )
    if meta.tree.omits(seq):
        raise MessageNotFound(
            f"Message {seq} was on another branch when this fork was made, so the fork lacks it.",
            seq=seq,
            last_seq=meta.last_seq,
        )


def check_guards(command: AppendMessages | SwitchBranch, version: int, last_seq: int) -> None:
    """Enforce a request's `if_version` and `if_seq` preconditions. Raise `VersionConflict` if they
    do not match the context's current `version` and `last_seq`."""
    if command.if_version is None and command.if_seq is None:
        return
    for name, wanted, present in (
        ("if_version", command.if_version, version),
        ("if_seq", command.if_seq, last_seq),
    ):
        if wanted is not None and wanted != present:
            raise VersionConflict(
                f"{name} is {wanted}, but the context is at {present}; read it again and retry.",
                version=version,
                last_seq=last_seq,
            )


def check_messages_to_append(messages: Sequence[PreparedMessage]) -> None:
    """Raise `Unprocessable` if an append has no messages, or has two with the same id."""
    if len(messages) == 1:
        return
    if not messages:
        raise Unprocessable(
            "There is nothing to append; give at least one message.", field="messages"
        )
    ids = [message.id for message in messages if message.id is not None]
    if len(set(ids)) != len(ids):
        raise Unprocessable(
            "The batch names the same message id twice; give each message its own.",
            field="messages",
        )


def check_version(context: Context, if_version: int | None) -> None:
    """Raise `VersionConflict` if `if_version` is given and differs from the context's current
    version."""
    version = context.meta.version
    if if_version is not None and if_version != version:
        raise conflict(
            context,
            f"The context is at version {version}, not {if_version}; read the window again and"
            " retry.",
        )


def conflict(context: Context, message: str) -> VersionConflict:
    """Build a `VersionConflict` error that reports the context's current version and newest seq."""
    return VersionConflict(message, version=context.meta.version, last_seq=context.meta.last_seq)


def check_unevictable(window: Window, command: AppendMessages, *, is_beginning: bool) -> None:
    """Raise `Unprocessable` if an append would overfill the window with content that compaction
    cannot drop: pinned messages, the system prompt, or tool calls without results.

    `is_beginning` means that the chat has only system messages so far, so further ones extend the
    system prompt.
    """
    messages = command.messages
    parts = 0
    for message in messages:
        parts += len(message.parts)
    # Most appends are far below the limits, even if every new part were a tool call.
    if (
        window.prefix_count + window.waiting + parts <= WAITING_CALLS_MAX
        and window.size_bytes <= WINDOW_BYTES_MAX
    ):
        return
    kinds = [part.kind for message in messages for part in message.parts]
    calls = sum(kind in (CALL, CALL_AND_RESULT) for kind in kinds)
    waiting = window.waiting + calls - kinds.count(RESULT)
    if calls and waiting > WAITING_CALLS_MAX:
        raise Unprocessable(
            f"{waiting} tool calls would wait for their results, more than {WAITING_CALLS_MAX};"
            " append results first.",
            waiting=window.waiting,
        )
    additions = sum(
        message.pinned or (is_beginning and message.role in SYSTEM_ROLES) for message in messages
    )
    is_full = (
        window.prefix_count + additions > command.rules.window_items_max
        or window.size_bytes > WINDOW_BYTES_MAX
    )
    if additions and is_full:
        raise Unprocessable(
            "The window holds too many system and pinned messages; unpin some, or replace the whole"
            " window with a compact.",
            field="messages",
        )


def model_basis(config: Config) -> Basis:
    """Return a record of the model and tokenizer that a context's settings (`config`) specify.

    A write carries this record along with its token counts. If the context changes its model or
    tokenizer before the write is applied, the write is rejected as stale.
    """
    return Basis(config.tokenizer, config.model)


def window_basis(context: Context) -> Basis:
    """Return a fingerprint of a context's window, used to reject updates that were computed from an
    outdated window.

    A change of model, a compaction, an erasure or any other rewrite of the window alters the
    fingerprint. Merely appending messages does not.
    """
    meta = context.meta
    return Basis(
        meta.config.tokenizer, meta.config.model, len(meta.history.erasures), context.epoch
    )


def version_basis(context: Context) -> Basis:
    """Return a precondition that makes a Raft command fail if the context's window changes at all
    before the command is applied. Even an appended message counts as a change."""
    return replace(window_basis(context), version=context.meta.version)


def check_no_detour(meta: ContextMeta) -> None:
    """Raise `Stale` during a detour, for a write that is meant for the user's branch."""
    if meta.is_on_detour:
        raise Stale("A turn has the window on another branch.")


def check_basis(context: Context, basis: Basis) -> None:
    """Raise `Stale` if a context has changed between the preparation of a write and its execution.
    `basis` holds the values that the write assumed, such as the model and tokenizer."""
    meta = context.meta
    if (
        basis.tokenizer != meta.config.tokenizer
        or basis.model != meta.config.model
        or (basis.erasures is not None and basis.erasures != len(meta.history.erasures))
        or (basis.epoch is not None and basis.epoch != context.epoch)
        or (basis.version is not None and basis.version != meta.version)
        or (basis.trimmed_seq is not None and basis.trimmed_seq < meta.archive.trimmed_seq)
    ):
        raise Stale("The context has changed since the command was prepared.")
