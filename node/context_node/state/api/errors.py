"""The expected errors of the state machine and of the services around it.

An error has a stable code, a sentence that says what to do, and details.
`http/responses.py` maps each code to an HTTP status.
"""

from collections.abc import Mapping

from context_node.state.api.results import CommandResult, ErrorResult
from context_windows.errors import InvalidInputError, InvalidPolicyError, WindowError

# The library's errors reach clients as they are. These are the node's names for them.
ApiError = WindowError
InvalidRequest = InvalidInputError
InvalidPolicy = InvalidPolicyError


class Unprocessable(ApiError):
    """The request is well-formed but cannot be carried out, such as pinning a hidden message."""

    # The library's `BudgetTooSmallError` has the same code, but is a separate class.
    code = "unprocessable"


class ContextNotFound(ApiError):
    """There is no context with this id."""

    code = "context_not_found"


class MessageNotFound(ApiError):
    """The context has no message with this seq or id."""

    code = "message_not_found"


class FileNotFound(ApiError):
    """No message of the context has a file with this digest."""

    code = "file_not_found"


class PolicyNotFound(ApiError):
    """There is no named policy with this name."""

    code = "policy_not_found"


class ContextTombstoned(ApiError):
    """A write was refused because the context has been soft-deleted. It can still be read, and a
    PUT restores it."""

    code = "context_tombstoned"


class VersionConflict(ApiError):
    """The context has changed since the client read it, so a conditional request (`if_version`,
    `if_seq`) was refused. `details` holds the current `version` and `last_seq`."""

    code = "version_conflict"


class NotYours(ApiError):
    """The user may use the chat, but this is up to its owner, or to a question's sender."""

    code = "not_yours"


class TurnEnded(ApiError):
    """A writer's turn takes no more messages. `details["state"]` says why, such as `stopped`."""

    code = "turn_ended"


class SettingsNeeded(ApiError):
    """To save bandwidth, a client may send a hash in place of its settings (model, budget and so
    on). This error means that the server does not recognize the hash. Nothing was done, and the
    client should retry with the full settings."""

    code = "settings_needed"


class VersionGone(ApiError):
    """A client asked for an earlier version of a window that can no longer be reconstructed. If the
    cause is a restore from the archive or a fork, `details["oldest_version"]` is the next version
    that is available."""

    code = "version_gone"


class ContextExists(ApiError):
    """A context cannot be copied or restored, because the target id is already in use."""

    code = "context_exists"


class IdempotencyConflict(ApiError):
    """The request reuses an idempotency key or a message id, but with different content."""

    code = "idempotency_conflict"


class PolicyDeleted(ApiError):
    """The request refers to a named policy that has been deleted. Only contexts that already used
    the policy may keep it."""

    code = "policy_deleted"


class CursorAhead(ApiError):
    """A client asked to resume an event stream from a seq that the context has not reached."""

    code = "cursor_ahead"


class TooLarge(ApiError):
    """A body, batch, message, id or metadata exceeds its limit."""

    code = "too_large"


class Overloaded(ApiError):
    """The node is too busy and has refused the request without doing anything.
    `details["retry_after_s"]` says how many seconds to wait before retrying."""

    code = "overloaded"


class RateLimited(ApiError):
    """The client has sent too many requests, or has too many open streams. Nothing was done.
    `details["retry_after_s"]` is the delay before a retry."""

    code = "rate_limited"


class StorageLimitExceeded(ApiError):
    """The write was refused because it would exceed the API key's storage limit. Retrying helps
    only after contexts have been permanently deleted to free space."""

    code = "storage_limit_exceeded"


class LimitReached(ApiError):
    """A question was refused, because its sender or its account has used up a limit of the request.
    Nothing was stored. `details["limits"]` says how much of each limit is used."""

    code = "limit_reached"


class Unavailable(ApiError):
    """The node cannot serve the request now (starting, draining, storage failed). Nothing was
    done."""

    code = "unavailable"


class ArchiveUnavailable(ApiError):
    """Part of the history is only in the archive, which cannot be read now. Other requests work."""

    code = "archive_unavailable"


class OutcomeUnknown(ApiError):
    """The write may or may not have been applied. A retry with the same idempotency key is safe and
    returns the outcome."""

    code = "outcome_unknown"


BY_CODE: Mapping[str, type[ApiError]] = {
    **{kind.code: kind for kind in ApiError.__subclasses__()},
    Unprocessable.code: Unprocessable,  # not `BudgetTooSmallError`, which is only one of its causes
}
"""The errors that a client can get, by code."""


class Stale(Unavailable):
    """A write was not applied, because it was prepared from outdated or incomplete data about the
    context.

    For example, another write may have changed the context first. The leader normally prepares the
    write again. If it gives up, the client sees `Unavailable`.

    `details["calls"]` may list tool calls that the write must bring back into the window.
    """


class TurnOutdated(Stale):
    """The state machine's `Stale` for an entry that changes a turn. It has a code of its own,
    because the logs of release 0.4 must give the same results."""

    code = "turn_outdated"


_STALE = "stale"
"""The internal error code for a write that was rejected because its context changed while the write
was passing through the Raft log. Clients see `unavailable` instead."""

BY_RESULT_CODE: Mapping[str, type[ApiError]] = {
    **BY_CODE,
    _STALE: Stale,
    TurnOutdated.code: TurnOutdated,
}


def to_result(error: ApiError) -> ErrorResult:
    """Convert an exception to an `ErrorResult` value. The state machine returns errors as values,
    because applying a Raft log entry must never raise."""
    code = _STALE if type(error) is Stale else error.code
    return ErrorResult(code, error.message, dict(error.details))


def drop_tracebacks(error: BaseException | None) -> None:
    """Clear the tracebacks of a handled error to free memory. Their frames hold the request body,
    often in a reference cycle, and the garbage collector rarely runs."""
    while error is not None:
        error.__traceback__, error = None, error.__context__


def accepted(result: CommandResult) -> CommandResult:
    """Return `result`. If it is an error, raise it as the matching `ApiError` instead."""
    if type(result) is ErrorResult:
        error = BY_RESULT_CODE.get(result.code, ApiError)(result.message)
        error.details = result.details
        raise error
    return result
